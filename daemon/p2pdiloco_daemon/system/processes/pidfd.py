"""Descriptors that become readable when a process ends; see pidfd_open(2).

A Python that was built for old kernels, such as conda's, lacks `os.pidfd_open` on any kernel.
"""

import ctypes
import os
import sys

_SYS_PIDFD_OPEN = 434
"""The same on all architectures for which torch is built."""


def pidfd_open(pid: int) -> int:
    """Opens one, on Linux only. Raises ProcessLookupError if there is no such process."""
    syscall = ctypes.CDLL(None, use_errno=True).syscall
    fd: int = syscall(*map(ctypes.c_long, (_SYS_PIDFD_OPEN, pid, 0)))
    if fd < 0:
        raise OSError(error := ctypes.get_errno(), os.strerror(error))
    return fd


def has_pidfds() -> bool:
    """Returns False outside Linux, before its version 5.3, and in some sandboxes."""
    if sys.platform != "linux":
        return False
    try:
        os.close(pidfd_open(os.getpid()))
    except OSError:
        return False
    return True
