"""Adapts a command to a locale that is not UTF-8, and to being a container's first process."""

import codecs
import io
import os
import signal
import sys

_ERRORS = "p2pdiloco-output"


def adapt_to_surroundings() -> None:
    codecs.register_error(_ERRORS, _as_it_came_or_escaped)
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors=_ERRORS)
    if os.getpid() == 1:  # The kernel drops the signals for which process 1 has no handler.
        signal.signal(signal.SIGTERM, lambda number, _frame: os._exit(128 + number))


def _as_it_came_or_escaped(error: UnicodeError) -> tuple[str | bytes, int]:
    """A path keeps its bytes, so that it can be pasted. Other text is escaped, as on stderr."""
    try:
        return codecs.lookup_error("surrogateescape")(error)
    except UnicodeError:
        return codecs.backslashreplace_errors(error)
