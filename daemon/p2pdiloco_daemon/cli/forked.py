"""The entry point of a forked command: ORDER_FD OUTPUT_FD [SUPERVISOR_FD]."""

import sys

from setproctitle import setproctitle

from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.system.output import finish_output
from p2pdiloco_daemon.system.processes.forked_command import receive_order

if __name__ == "__main__":
    arguments = receive_order(*map(int, sys.argv[1:]))
    setproctitle(" ".join([sys.executable, "-m", main.__module__, *arguments]))
    try:
        sys.exit(main(arguments))
    finally:
        finish_output()  # a forked process runs no `atexit`
