"""The learner process, which hangs once where a file in its directory says."""

import ctypes
import pkgutil
import runpy
import signal
import sys
import threading
from pathlib import Path

import torch.distributed as dist

from p2pdiloco_daemon.system import libraries


def hang_here(how: str) -> None:
    if how == "stopped":
        signal.raise_signal(signal.SIGSTOP)
    while True:
        if how == "holding_the_gil":
            ctypes.PyDLL(None).sleep(1000)
        elif how != "spinning":
            threading.Event().wait()


def arm(directory: Path) -> None:
    if not (order := directory / "hang").exists():
        return
    owner, name, how = order.read_text().split()
    real = getattr(pkgutil.resolve_name(owner), name)

    def hang(*args: object, **kwargs: object) -> object:
        if how != "rank" or dist.get_rank():
            order.unlink()
            hang_here(how)
        return real(*args, **kwargs)

    setattr(pkgutil.resolve_name(owner), name, hang)


if __name__ == "__main__":
    libraries.keep_kernels_in = arm
    sys.modules.pop(module := "p2pdiloco_daemon.training.learner.child.process", None)
    runpy.run_module(module, run_name="__main__", alter_sys=True)
