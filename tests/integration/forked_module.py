"""`piped.run_executed` without its imports: the module runs in a fork of the shared forkserver."""

import os
import sys
import tempfile

from benchmarks.harness.launchers import Forked
from p2pdiloco_daemon.system.processes.piped import run_as_main, run_executed


def run_from_forkserver(module: str, given: bytes) -> tuple[int, bytes]:
    if sys.platform != "linux":
        return run_executed(module, given)
    with tempfile.TemporaryFile() as source, tempfile.TemporaryFile() as output:
        source.write(os.fsencode(f"{module}\n{os.getcwd()}\n") + given)
        source.seek(0)
        child = Forked().fork(__name__, [2, source.fileno(), output.fileno()])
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
