"""Opens pidfds, the descriptors that become readable when a process ends; see pidfd_open(2).

The system call is made directly, because a Python that was built for old kernels, such as conda's,
lacks `os.pidfd_open` on any kernel.
"""

import ctypes
import os
import sys

_SYS_PIDFD_OPEN = 434
"""The number of the system call, which is the same on all architectures that torch supports."""


def pidfd_open(pid: int) -> int:
    """Opens a pidfd, on Linux only. Raises ProcessLookupError if there is no such process."""
    syscall = ctypes.CDLL(None, use_errno=True).syscall
    fd: int = syscall(*map(ctypes.c_long, (_SYS_PIDFD_OPEN, pid, 0)))
    if fd < 0:
        error = ctypes.get_errno()
        raise OSError(error, os.strerror(error))
    return fd


def has_pidfds() -> bool:
    """Returns whether pidfds work. They need Linux 5.3 or newer, and some sandboxes lack them."""
    if sys.platform != "linux":
        return False
    try:
        os.close(pidfd_open(os.getpid()))
    except OSError:
        return False
    return True
