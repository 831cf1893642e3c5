"""Asks Linux for what Python does not always offer: memory files, pidfds, orphans and priority."""

import ctypes
import os
import sys
from contextlib import suppress
from pathlib import Path

_MFD_CLOEXEC = 1
"""From <linux/memfd.h>."""

NICENESS = 10
"""At this niceness, a child gets a tenth of a core that another program wants all of."""

_AUTOGROUP = Path("/proc/self/autogroup")
"""The file with the niceness of this process's session. Where Linux schedules by session, only that
value counts, because each child has a session of its own."""

_PR_SET_CHILD_SUBREAPER = 36
"""The option of `prctl`, from <linux/prctl.h>."""

_SYS_PIDFD_OPEN = 434
"""The number of pidfd_open(2), which is the same on all architectures that torch supports."""


def memfd_create(name: str) -> int:
    """Returns the descriptor of a new empty file in memory, on Linux only. Raises OSError.

    It calls libc, because a Python that was built for an old glibc, such as conda's, lacks
    `os.memfd_create`. `/dev/shm` is no substitute: in a container it holds only 64 MB.
    """
    return _checked(ctypes.CDLL(None, use_errno=True).memfd_create(name.encode(), _MFD_CLOEXEC))


def work_in_background() -> None:
    """Lowers the priority of this process and of its future children."""
    os.nice(NICENESS)
    with suppress(OSError):
        _AUTOGROUP.write_text(str(NICENESS))


def adopt_orphans() -> None:
    """Makes this process the subreaper of its descendants."""
    ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)


def pidfd_open(pid: int) -> int:
    """Opens a descriptor that becomes readable when the process ends, on Linux only.

    It makes the system call directly, because a Python that was built for old kernels, such as
    conda's, lacks `os.pidfd_open`. Raises ProcessLookupError if there is no such process.
    """
    syscall = ctypes.CDLL(None, use_errno=True).syscall
    return _checked(syscall(*map(ctypes.c_long, (_SYS_PIDFD_OPEN, pid, 0))))


def has_pidfds() -> bool:
    """Returns whether pidfds work. They need Linux 5.3 or newer, and some sandboxes lack them."""
    if sys.platform != "linux":
        return False
    try:
        os.close(pidfd_open(os.getpid()))
    except OSError:
        return False
    return True


def _checked(fd: int) -> int:
    """Returns the descriptor that a call of libc has returned, or raises its OSError."""
    if fd < 0:
        error = ctypes.get_errno()
        raise OSError(error, os.strerror(error))
    return fd
