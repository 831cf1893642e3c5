"""Runs a module in a bound child with a session of its own, and waits for its output."""

import os
import runpy
import signal
import subprocess
import sys
import tempfile
from functools import partial

from p2pdiloco_daemon.system.processes.bound import bind_to, bound_command
from p2pdiloco_daemon.system.processes.forkserver import run_and_exit


def run_executed(module: str, given: bytes) -> tuple[int, bytes]:
    """Returns the exit status and stdout. Ctrl-C reaches only this process, which kills it."""
    child = subprocess.run(
        bound_command(module),
        input=given,
        stdout=subprocess.PIPE,
        check=False,
        start_new_session=True,
    )
    return child.returncode, child.stdout


def run_forked(module: str, given: bytes) -> tuple[int, bytes]:
    """The same without the seconds of imports, for a process that has yet to start a thread."""
    with tempfile.TemporaryFile() as source, tempfile.TemporaryFile() as output:
        source.write(given)
        source.seek(0)
        sys.stdout.flush()  # or the child would write it again
        parent = os.getpid()
        if (pid := os.fork()) == 0:
            run_and_exit(partial(_run_child, parent, module, source.fileno(), output.fileno()))
        try:
            os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
        finally:
            os.kill(pid, signal.SIGKILL)
            status = os.waitpid(pid, 0)[1]
        output.seek(0)
        return os.waitstatus_to_exitcode(status), output.read()


def run_as_main(module: str, source_fd: int, output_fd: int) -> None:
    """What `python -m` does with these as stdin and stdout."""
    os.dup2(source_fd, 0)
    os.dup2(output_fd, 1)
    sys.stdin = open(0, closefd=False)  # noqa: SIM115  # until the process ends
    sys.argv = [module]
    sys.modules.pop(module, None)  # it may have been imported, not run
    runpy.run_module(module, run_name="__main__", alter_sys=True)


def _run_child(parent: int, module: str, source_fd: int, output_fd: int) -> None:
    os.setsid()
    if bind_to(parent):
        run_as_main(module, source_fd, output_fd)
