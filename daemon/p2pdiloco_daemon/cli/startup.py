"""Makes a command's process the same, whichever shell, service or container has started it."""

import codecs
import io
import os
import signal
import sys
from pathlib import Path

from p2pdiloco.errors import UserError
from p2pdiloco_daemon.system.libraries import (
    erase_finished_bars,
    keep_no_kernels,
    limit_kernel_caches,
    prefer_fork,
)

_OUTPUT_ERRORS = "p2pdiloco-output"
"""The name under which `_escape` is registered as a handler of encoding errors."""


def prepare_process() -> None:
    """Call this before any library is imported. Raises UserError if no command could work here."""
    _configure_libraries()
    _open_standard_streams()
    escape_unencodable_output()
    _reset_signals()
    _require_working_directory()


def escape_unencodable_output() -> None:
    """Keeps stdout from failing in a locale that is not UTF-8."""
    codecs.register_error(_OUTPUT_ERRORS, _escape)
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors=_OUTPUT_ERRORS)


def _configure_libraries() -> None:
    keep_no_kernels()
    limit_kernel_caches()
    erase_finished_bars()
    prefer_fork()
    os.environ.setdefault("GOMP_SPINCOUNT", "0")  # Spinning threads would starve a local learner.


def _open_standard_streams() -> None:
    """Opens a closed standard stream on the null device.

    The next file or socket would otherwise get its descriptor.
    """
    while (fd := os.open(os.devnull, os.O_RDWR)) <= 2:
        pass
    os.close(fd)
    for name, fd, mode in (("stdin", 0, "r"), ("stdout", 1, "w"), ("stderr", 2, "w")):
        if getattr(sys, name) is None:
            setattr(sys, name, os.fdopen(fd, mode))


def _escape(
    error: UnicodeEncodeError | UnicodeDecodeError | UnicodeTranslateError,
) -> tuple[str | bytes, int]:
    """Keeps the bytes of a path, so that it can be pasted, and escapes other text."""
    try:
        return codecs.lookup_error("surrogateescape")(error)
    except UnicodeError:
        return codecs.backslashreplace_errors(error)


def _reset_signals() -> None:
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # If it is ignored, no child can be waited for.
    if os.getpid() == 1:  # The kernel drops the signals for which process 1 has no handler.
        signal.signal(signal.SIGTERM, lambda number, _frame: os._exit(128 + number))


def _require_working_directory() -> None:
    """Raises UserError if the working directory was deleted, which makes torch fail obscurely."""
    try:
        Path.cwd()
    except FileNotFoundError:
        raise UserError(
            "the directory in which this was started has been deleted; cd to one that exists"
        ) from None
