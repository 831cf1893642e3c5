"""`piped.run_executed` without its imports: the module runs in a fork of the shared forkserver."""

import os
import select
import sys
import tempfile

from forked import FORK_S, ForkedDaemon, _server

from p2pdiloco_daemon.system.processes.forkserver import order
from p2pdiloco_daemon.system.processes.piped import run_as_main, run_executed


def fork_module(module: str, fds: list[int]) -> ForkedDaemon:
    """The first of `fds` is its stderr, and the others are its arguments."""
    told, pid_fd = os.pipe()
    with open(told, "rb") as answer:
        order(_server()[1], module, [pid_fd, *fds])
        os.close(pid_fd)
        assert select.select([answer], [], [], FORK_S)[0], f"{module} was not forked"
        return ForkedDaemon(int(answer.read()))


def run_from_forkserver(module: str, given: bytes) -> tuple[int, bytes]:
    if sys.platform != "linux":
        return run_executed(module, given)
    with tempfile.TemporaryFile() as source, tempfile.TemporaryFile() as output:
        source.write(os.fsencode(f"{module}\n{os.getcwd()}\n") + given)
        source.seek(0)
        child = fork_module(__name__, [2, source.fileno(), output.fileno()])
        try:
            code = child.wait()
        finally:
            child.kill()
        output.seek(0)
        return code, output.read()


if __name__ == "__main__":
    source_fd, output_fd = map(int, sys.argv[1:])
    with open(source_fd, "rb", buffering=0, closefd=False) as header:
        name, directory = (os.fsdecode(header.readline()[:-1]) for _ in range(2))
    os.chdir(directory)
    run_as_main(name, source_fd, output_fd)
