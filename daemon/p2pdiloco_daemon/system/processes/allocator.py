"""Keeps glibc's heap and torch's caches from holding memory that no tensor needs."""

import ctypes
import os
import platform

_M_TRIM_THRESHOLD = -1
_M_MMAP_THRESHOLD = -3
_LARGE_BYTES = 1 << 20
_WORKING_BYTES = 8 << 20
"""The most that the arithmetic on one piece of a vector allocates."""

_KERNELS_MAX = 64
"""The most kernels that each cache keeps. A transformer's forward and backward pass multiplies
matrices of about 30 shapes."""


def limit_kernel_caches() -> None:
    """Limits the CPU kernels that this process and its children cache.

    Call it before the first matrix product. A CPU multiplies in bf16 with a kernel of about 1 MB
    for each shape. oneDNN and torch's wrapper of it each keep 1,024 of them by default, and every
    new sequence length brings new shapes.
    """
    for name in ("ONEDNN_PRIMITIVE_CACHE_CAPACITY", "LRU_CACHE_CAPACITY"):
        os.environ.setdefault(name, str(_KERNELS_MAX))


def unmap_large_blocks() -> None:
    """Makes glibc return large freed blocks to the system at once, at the price of page faults."""
    if platform.libc_ver()[0] == "glibc":
        ctypes.CDLL(None).mallopt(_M_MMAP_THRESHOLD, _LARGE_BYTES)


def unmap_whole_vectors() -> None:
    """Makes glibc return freed vectors to the system, but reuse the memory of their pieces.

    By default, vectors of up to 32 MB leave holes in the heap.
    """
    if platform.libc_ver()[0] == "glibc":
        ctypes.CDLL(None).mallopt(_M_MMAP_THRESHOLD, _WORKING_BYTES)
        ctypes.CDLL(None).mallopt(_M_TRIM_THRESHOLD, 2 * _WORKING_BYTES)


def trim_heap() -> None:
    """Gives freed blocks back to the system now."""
    if platform.libc_ver()[0] == "glibc":
        ctypes.CDLL(None).malloc_trim(0)
