"""Settings of the Hugging Face libraries, for the processes that load models."""

import sys
from logging import ERROR, getLogger


def quiet_libraries() -> None:
    """Leaves errors, and on a terminal progress bars. What they warn of, we check ourselves."""
    from transformers.utils import logging  # imported late: it takes seconds

    logging.set_verbosity_error()
    getLogger("bitsandbytes").setLevel(ERROR)  # peft imports it, also in runs without 4 bits
    if not sys.stderr.isatty():
        logging.disable_progress_bar()
