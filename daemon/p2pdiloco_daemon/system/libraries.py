"""Settings of the Hugging Face libraries, for the processes that load models."""

import os
import sys
from logging import ERROR, getLogger
from pathlib import Path
from typing import NoReturn

KERNELS_NAME = "compiled-kernels"
"""The cache of `--compile` and of vLLM in the node's directory."""
_KERNELS_VARIABLE = "TORCHINDUCTOR_CACHE_DIR"


def quiet_libraries() -> None:
    """Leaves errors, and on a terminal progress bars. What they warn of, we check ourselves.
    Also keeps them from downloading kernels."""
    from transformers.utils import logging  # imported late: it takes seconds

    logging.set_verbosity_error()
    getLogger("bitsandbytes").setLevel(ERROR)  # peft imports it, also in runs without 4 bits
    if not sys.stderr.isatty():
        logging.disable_progress_bar()
    _refuse_hub_kernels()


def keep_kernels_in(directory: Path) -> None:
    """Has compiled code cached in a node's directory, unless the user has named another place."""
    if os.environ.get(_KERNELS_VARIABLE, os.sep) == os.sep:  # the command's stand-in for none
        os.environ[_KERNELS_VARIABLE] = str(directory / KERNELS_NAME)
    os.environ.setdefault("VLLM_CACHE_ROOT", str(directory / KERNELS_NAME / "vllm"))


def _refuse_hub_kernels() -> None:
    """Covers what `load_model` cannot: bitsandbytes fetches a kernel on a Mac and, once imported,
    on a CPU with AVX-512 BF16, and RWKV on NVIDIA cards. If that fails, they use their own code."""
    import kernels  # comes with transformers
    from transformers.integrations import hub_kernels

    def refuse(name: str, *_: object, **__: object) -> NoReturn:
        raise ImportError(f"p2pdiloco runs no code from the hub, such as the kernel {name}")

    kernels.get_kernel = hub_kernels.get_kernel_hub = refuse
