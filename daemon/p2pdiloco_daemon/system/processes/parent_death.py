"""Binds a child to its parent, so that the child is killed when the parent dies.

    python -P -m p2pdiloco_daemon.system.processes.parent_death PARENT_PID MODULE ARGUMENTS...

This command runs a module as `python -m` does. It binds itself first, because the parent may be
killed during the import of torch, which takes minutes on a busy machine. Only Linux can kill a
process with its parent. On other systems, the module itself must check for the parent's death.

That does not reach what the child starts in turn. A child that is not our code therefore runs in a
`guarded_group`.
"""

import ctypes
import os
import signal
import sys

from p2pdiloco_daemon.system.imports import run_child_module
from p2pdiloco_daemon.system.libraries import prefer_fork
from p2pdiloco_daemon.system.processes.diagnostics import enable_stack_dumps

_PR_SET_PDEATHSIG = 1


def bound_command(module: str, *arguments: str) -> list[str]:
    """Returns the command that runs `module` in a child that does not outlive this process.

    The starting thread must live as long as the child, because the kernel tracks the thread.
    """
    return [
        sys.executable,
        "-P",  # With -P, a torch.py in the working directory cannot shadow the real one.
        *("-m", "p2pdiloco_daemon.system.processes.parent_death", str(os.getpid())),
        *(module, *arguments),
    ]


def bind_to(parent: int) -> bool:
    """Makes this process die with its parent. Returns False if the parent is already gone."""
    _set_death_signal(signal.SIGKILL)
    return os.getppid() == parent


def unbind() -> None:
    """Undoes `bind_to`, for a process that detects its parent's exit and then cleans up."""
    _set_death_signal(0)


def _set_death_signal(number: int) -> None:
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, number, 0, 0, 0)


def main() -> None:
    parent, module, *arguments = sys.argv[1:]
    if bind_to(int(parent)):
        enable_stack_dumps()  # An import may hang too.
        prefer_fork()
        sys.argv = [module, *arguments]
        run_child_module(module)


if __name__ == "__main__":
    main()
