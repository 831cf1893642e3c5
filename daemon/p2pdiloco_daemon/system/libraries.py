"""Configures the libraries of a process: Hugging Face's, torch, multiprocessing and glibc.

By default they print much, download and compile kernels, and hold memory that no tensor needs.
"""

import ctypes
import multiprocessing
import os
import platform
import shutil
import sys
import warnings
from collections.abc import Callable
from logging import ERROR, getLogger
from pathlib import Path
from typing import NoReturn

from p2pdiloco.patching import patch

KERNELS_NAME = "compiled-kernels"
"""The folder in a node's directory that caches the kernels of `--compile`, bitsandbytes and
vLLM."""
NO_CACHE = os.sep
"""The cache directory that stands for none. torch creates that directory on import, so it must be
one that already exists."""
_KERNELS_VARIABLE = "TORCHINDUCTOR_CACHE_DIR"

_M_TRIM_THRESHOLD = -1
_M_MMAP_THRESHOLD = -3
_LARGE_BYTES = 1 << 20
_WORKING_BYTES = 8 << 20
"""The most that the arithmetic on a fragment's vector allocates for one piece. It works through
such a vector in pieces."""

_CPU_KERNELS_MAX = 64
"""The most kernels that each cache keeps. A transformer's forward and backward pass multiplies
matrices of about 30 shapes."""


def erase_finished_bars() -> None:
    """Makes tqdm erase the libraries' progress bars when they end. Call it before importing tqdm.

    Each bar would otherwise leave a line above the invite.
    """
    os.environ.setdefault("TQDM_LEAVE", "")  # Older versions take any other text for true.


def keep_no_kernels() -> None:
    """Turns off the kernel cache of this process and its children, unless the user has set one."""
    os.environ.setdefault(_KERNELS_VARIABLE, NO_CACHE)


def quiet_libraries() -> None:
    """Silences the libraries, except for errors, and for progress bars on a terminal.

    p2pdiloco itself checks the things that they warn of. This also keeps them from downloading
    kernels, and from compiling any while there is no cache or no compiler.
    """
    import torch  # Both are imported late, because they take seconds.
    from transformers.utils import logging

    logging.set_verbosity_error()
    getLogger("bitsandbytes").setLevel(ERROR)  # peft imports it, also in runs without QLoRA
    warnings.filterwarnings("ignore", r"Image size \(\d+ pixels\) exceeds limit")  # of Pillow
    if not sys.stderr.isatty():
        logging.disable_progress_bar()
    logging.set_tqdm_hook(_without_loading_bar)
    _refuse_hub_kernels()
    _hide_kernels_without_compiler()
    if os.environ.get(_KERNELS_VARIABLE) == NO_CACHE:
        # bitsandbytes would try to compile at each call, fail, and hide that.
        torch.compiler.set_stance("force_eager")


def keep_kernels_in(directory: Path) -> None:
    """Caches compiled kernels in a node's directory, unless the user has named another place."""
    import torch

    if os.environ.get(_KERNELS_VARIABLE, NO_CACHE) == NO_CACHE:
        os.environ[_KERNELS_VARIABLE] = str(directory / KERNELS_NAME)
        torch.compiler.set_stance("default")
    os.environ.setdefault("VLLM_CACHE_ROOT", str(directory / KERNELS_NAME / "vllm"))


def prefer_fork() -> None:
    """Makes `fork` the start method of `multiprocessing` on Linux.

    Call it before hivemind or tqdm makes a lock. Under Python's default, each lock is a file in
    /dev/shm, and the first starts a process that tracks them. That process warns of leaks, and
    stays as a zombie of a paused node.
    """
    if sys.platform == "linux":
        multiprocessing.set_start_method("fork", force=True)


def limit_kernel_caches() -> None:
    """Limits the CPU kernels that this process and its children cache.

    Call it before the first matrix product. A CPU multiplies in bf16 with a kernel of about 1 MB
    for each shape. oneDNN and torch's wrapper of it each keep 1,024 of them by default, and every
    new sequence length brings new shapes.
    """
    for name in ("ONEDNN_PRIMITIVE_CACHE_CAPACITY", "LRU_CACHE_CAPACITY"):
        os.environ.setdefault(name, str(_CPU_KERNELS_MAX))


def unmap_large_blocks() -> None:
    """Makes glibc return large freed blocks to the system at once, at the price of page faults."""
    if _has_glibc():
        ctypes.CDLL(None).mallopt(_M_MMAP_THRESHOLD, _LARGE_BYTES)


def unmap_whole_vectors() -> None:
    """Makes glibc return freed vectors to the system, but reuse the memory of their pieces.

    By default, vectors of up to 32 MB leave holes in the heap.
    """
    if _has_glibc():
        ctypes.CDLL(None).mallopt(_M_MMAP_THRESHOLD, _WORKING_BYTES)
        ctypes.CDLL(None).mallopt(_M_TRIM_THRESHOLD, 2 * _WORKING_BYTES)


def trim_heap() -> None:
    """Gives freed blocks back to the system now."""
    if _has_glibc():
        ctypes.CDLL(None).malloc_trim(0)


def _without_loading_bar(
    make_bar: Callable[..., object], arguments: tuple[object, ...], options: dict[str, object]
) -> object:
    """Hides transformers' own bars, which garble ours.

    Download bars belong to the hub client, and so they stay.
    """
    return make_bar(*arguments, **(options | {"disable": True}))


def _hide_kernels_without_compiler() -> None:
    """Hides flash-linear-attention if Triton would find no C compiler, and so fail in each pass.

    transformers then takes its own loop, and the learner says how to speed that up.
    """
    if not (os.environ.get("CC") or shutil.which("gcc") or shutil.which("clang")):
        sys.modules.setdefault("fla", None)  # type: ignore[arg-type]  # None fails its import


def _refuse_hub_kernels() -> None:
    """Blocks the downloads of kernels that `load_model` cannot switch off.

    bitsandbytes fetches a kernel on a Mac and, as soon as it is imported, on a CPU with AVX-512
    BF16. RWKV fetches one on NVIDIA GPUs. If the download fails, both use their own code.
    """
    import kernels  # comes with transformers
    from transformers.integrations import hub_kernels

    def refuse(name: str, *_: object, **__: object) -> NoReturn:
        raise ImportError(f"p2pdiloco runs no code from the hub, such as the kernel {name}")

    patch(kernels, "get_kernel", refuse)
    patch(hub_kernels, "get_kernel_hub", refuse)


def _has_glibc() -> bool:
    return platform.libc_ver()[0] == "glibc"
