"""Sets up a daemon's logging, which goes to stderr, to the log file and to a supervisor.

p2pdiloco's own packages log from the level INFO on, and libraries from WARNING on.
"""

import logging
import re
import sys
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from aiohttp import web
from aiohttp.http_exceptions import HttpProcessingError

from p2pdiloco_daemon.system.log_file import LogFileHandler
from p2pdiloco_daemon.system.processes.command import WarningEvents
from p2pdiloco_daemon.system.terminal import as_printed, is_brief, is_essential, warning_line

OURS = ("p2pdiloco", "p2pdiloco_daemon", "p2pdiloco_bootstrap")
REPEAT_S = 60.0
"""Brief output leaves out a warning that it has shown within this time. The log file has all."""
WARNINGS_KEPT = 16
"""The number of recent warnings with which a new one is compared."""

_PARTICULARS = re.compile(r"(?<=Cannot use ).+?(?=: )|(?<=stood still for )[\d.]+")
"""Two warnings count as the same if they differ only in the file that failed, or in the length of
a stall. A full disk or a busy machine would otherwise fill the screen."""

_WARNING_EVENTS = WarningEvents()
_LOG_FILE = LogFileHandler()


class _CurrentStderr:
    """Writes to whatever `sys.stderr` is at the moment.

    A progress bar replaces that stream, to keep other lines above itself.
    """

    def write(self, text: str) -> None:
        sys.stderr.write(text)
        sys.stderr.flush()


class _StderrFormatter(logging.Formatter):
    """Leaves out the time and the level where a person reads brief output in a terminal."""

    def __init__(self) -> None:
        super().__init__("%(asctime)s %(levelname)s %(message)s", datefmt="%H:%M:%S")

    def formatMessage(self, record: logging.LogRecord) -> str:
        if not (is_brief() and sys.stderr.isatty()):
            return as_printed(super().formatMessage(record))
        message = as_printed(record.message)
        return warning_line(message) if record.levelno >= logging.WARNING else message


class _BriefFilter(logging.Filter):
    """Limits brief output to warnings and essential records, and drops repeated warnings."""

    def __init__(self) -> None:
        super().__init__()
        self._warnings: deque[tuple[float, str]] = deque(maxlen=WARNINGS_KEPT)

    def filter(self, record: logging.LogRecord) -> bool:
        if not is_brief():
            return True
        if record.levelno < logging.WARNING:
            return is_essential(record)
        try:
            text = _PARTICULARS.sub("", record.getMessage())
        except TypeError, ValueError:  # The handler reports a bad format.
            return True
        if any(each == text and record.created < at + REPEAT_S for at, each in self._warnings):
            return False
        self._warnings.append((record.created, text))
        return True


def configure_logging() -> None:
    stderr = logging.StreamHandler(_CurrentStderr())
    stderr.setFormatter(_StderrFormatter())
    stderr.addFilter(_BriefFilter())
    logging.basicConfig(level=logging.WARNING, handlers=[stderr])
    logging.getLogger().addHandler(_WARNING_EVENTS)
    logging.getLogger().addHandler(_LOG_FILE)
    logging.getLogger("aiohttp.server").addFilter(drop_malformed_requests)
    for name in OURS:
        logging.getLogger(name).setLevel(logging.INFO)


@contextmanager
def naming_members(with_names: Callable[[str], str]) -> Iterator[None]:
    """Passes each message that is logged during the block through `with_names`.

    Most parts of the daemon know peers only by id, and this adds their names.
    """

    def add_names(record: logging.LogRecord) -> bool:
        with suppress(TypeError, ValueError):  # The handler reports a bad format.
            record.msg = with_names(record.getMessage())
            record.args = ()
        return True

    handlers = tuple(logging.getLogger().handlers)
    for handler in handlers:
        handler.addFilter(add_names)
    try:
        yield
    finally:
        for handler in handlers:
            handler.removeFilter(add_names)


def drop_malformed_requests(record: logging.LogRecord) -> bool:
    """Filters out the log records of malformed requests, by returning False for them.

    These are requests that are not HTTP, cannot be decoded, or were cut off by their sender.
    Anybody who can reach the port could otherwise fill the log with tracebacks.
    """
    error = record.exc_info[1] if record.exc_info else None
    malformed = (HttpProcessingError, web.RequestPayloadError, ConnectionResetError)
    return not isinstance(error, malformed)
