"""Keeps glibc's heap and torch's caches from holding memory that no tensor needs."""

import ctypes
import os
import platform

_M_MMAP_THRESHOLD = -3
_LARGE_BYTES = 1 << 20

_KERNELS_MAX = 64
"""A pass through a transformer and back multiplies about 30 shapes."""


def limit_kernel_caches() -> None:
    """Bounds the kernels that this process and its children keep. Call it before the first product.

    A CPU multiplies in bf16 with a kernel of about 1 MB for each shape. oneDNN and torch's wrapper
    of it each keep 1,024, and every new length of a sequence brings new shapes.
    """
    for name in ("ONEDNN_PRIMITIVE_CACHE_CAPACITY", "LRU_CACHE_CAPACITY"):
        os.environ.setdefault(name, str(_KERNELS_MAX))


def unmap_large_blocks() -> None:
    """Makes freed large blocks go back to the system, at the price of page faults."""
    if platform.libc_ver()[0] == "glibc":
        ctypes.CDLL(None).mallopt(_M_MMAP_THRESHOLD, _LARGE_BYTES)


def trim_heap() -> None:
    """Gives freed blocks back to the system now."""
    if platform.libc_ver()[0] == "glibc":
        ctypes.CDLL(None).malloc_trim(0)
