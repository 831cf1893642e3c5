"""The entry point of a command that another command starts, such as a `join` of `demo`.

Its arguments are the file descriptors INVOCATION_FD OUTPUT_FD [SUPERVISOR_FD]. It reads the actual
command line from INVOCATION_FD, and writes its output to OUTPUT_FD.
"""

import sys

from setproctitle import setproctitle

from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.system.output import finish_output
from p2pdiloco_daemon.system.processes.child_command import receive_invocation

if __name__ == "__main__":
    arguments = receive_invocation(*map(int, sys.argv[1:]))
    setproctitle(" ".join([sys.executable, "-m", main.__module__, *arguments]))
    try:
        sys.exit(main(arguments))
    finally:
        finish_output()  # A forked process runs no `atexit` handlers.
