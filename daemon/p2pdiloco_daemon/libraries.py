"""Settings of the Hugging Face libraries, for the processes that load models."""

import sys


def quiet_libraries() -> None:
    """Leaves errors, and on a terminal progress bars. What they warn of, we check ourselves."""
    from transformers.utils import logging  # imported late: it takes seconds

    logging.set_verbosity_error()
    if not sys.stderr.isatty():
        logging.disable_progress_bar()
