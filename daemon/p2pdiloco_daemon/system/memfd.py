"""Makes anonymous files in memory, on Linux only."""

import ctypes
import os

_MFD_CLOEXEC = 1
"""From <linux/memfd.h>."""


def memfd_create(name: str) -> int:
    """Returns the descriptor of a new empty file, or raises OSError.

    It calls libc, because a Python that was built for an old glibc, such as conda's, lacks
    `os.memfd_create`. `/dev/shm` is no substitute: in a container it holds only 64 MB.
    """
    fd: int = ctypes.CDLL(None, use_errno=True).memfd_create(name.encode(), _MFD_CLOEXEC)
    if fd < 0:
        error = ctypes.get_errno()
        raise OSError(error, os.strerror(error))
    return fd
