"""Settings of the Hugging Face libraries, for the processes that load models."""

import os
import sys
from logging import ERROR, getLogger
from pathlib import Path

KERNELS_NAME = "compiled-kernels"
"""The cache of `--compile` and of vLLM in the node's directory."""
_KERNELS_VARIABLE = "TORCHINDUCTOR_CACHE_DIR"


def quiet_libraries() -> None:
    """Leaves errors, and on a terminal progress bars. What they warn of, we check ourselves."""
    from transformers.utils import logging  # imported late: it takes seconds

    logging.set_verbosity_error()
    getLogger("bitsandbytes").setLevel(ERROR)  # peft imports it, also in runs without 4 bits
    if not sys.stderr.isatty():
        logging.disable_progress_bar()


def keep_kernels_in(directory: Path) -> None:
    """Has compiled code cached in a node's directory, unless the user has named another place."""
    if os.environ.get(_KERNELS_VARIABLE, os.sep) == os.sep:  # the command's stand-in for none
        os.environ[_KERNELS_VARIABLE] = str(directory / KERNELS_NAME)
    os.environ.setdefault("VLLM_CACHE_ROOT", str(directory / KERNELS_NAME / "vllm"))
