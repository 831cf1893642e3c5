"""Keeps a command's whole output in a file of bounded size, including what its terminal omits.

A thread writes the file, so a slow or full disk delays nobody. Lines that are logged before
`open_log_file` wait in that thread's queue.
"""

import atexit
import logging
import os
import re
import time
from pathlib import Path

from p2pdiloco_daemon.system.output import OutputQueue
from p2pdiloco_daemon.system.private_text import redacted

LOG_FILE = "activity.log"
OLDER_LOG_FILE = "activity.log.1"
LOG_BYTES_MAX = 2 << 20
"""The size of a full log file, about twenty thousand lines. A full file replaces the older one, so
at most two are kept."""
DRAIN_S = 1.0
"""How long an exit or an exec waits for the last lines to be written."""

_INVITE = re.compile(r"p2pdiloco:[\w-]{40,}", re.IGNORECASE)
_PAGE_TOKEN = re.compile(r"\?token=[0-9a-f]+")

logger = logging.getLogger(__name__)


class _LogQueue(OutputQueue):
    """Appends to the log in `directory`, and starts a new file when that is full."""

    def __init__(self) -> None:
        super().__init__(-1, _warn)
        self.directory: Path | None = None

    def open(self, directory: Path) -> None:
        """Starts writing. Raises OSError."""
        self.fd = _open_for_appending(directory / LOG_FILE)
        self.directory = directory
        self.start()

    def write_some(self, data: bytes) -> int:
        assert self.directory
        if os.fstat(self.fd).st_size >= LOG_BYTES_MAX:
            self._rotate(self.directory)
        return super().write_some(data)

    def _rotate(self, directory: Path) -> None:
        if (directory / LOG_FILE).exists():  # The user may have deleted it.
            (directory / LOG_FILE).replace(directory / OLDER_LOG_FILE)
        new_fd = _open_for_appending(directory / LOG_FILE)
        os.dup2(new_fd, self.fd, inheritable=False)
        os.close(new_fd)


class LogFileHandler(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        try:
            write_to_log_file(f"{record.levelname} {self.format(record)}")
        except TypeError, ValueError:
            self.handleError(record)


def open_log_file(directory: Path) -> None:
    """Starts the log in a directory that the caller has locked. A failure is only a warning."""
    try:
        _queue.open(directory.absolute())
    except OSError as error:
        _warn(error)


def log_file_path() -> Path | None:
    """Returns the path of the log file, or None if this process keeps no log."""
    return _queue.directory and _queue.directory / LOG_FILE


def write_to_log_file(text: str) -> None:
    """Logs the text with the time, without secrets or data, as people attach logs to reports."""
    without_secrets = _PAGE_TOKEN.sub("", _INVITE.sub("(an invite)", redacted(text)))
    line = f"{time.strftime('%Y-%m-%d %H:%M:%S')} {without_secrets}\n"
    _queue.put(line.encode(errors="backslashreplace"))


def close_log_file() -> None:
    """Writes what is queued and closes the file. Call it before an exec or `os._exit` too."""
    if _queue.directory:
        _queue.drain(DRAIN_S)
        _queue.stop()
    _forget()


def _open_for_appending(path: Path) -> int:
    return os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_NOFOLLOW, 0o600)


def _warn(error: OSError) -> None:
    logger.warning("the log file %s cannot be written: %s", LOG_FILE, error.strerror)


def _pause() -> None:
    _queue.stop()


def _resume() -> None:
    if _queue.directory:
        _queue.start()


def _forget() -> None:
    """Closes the file without writing what is queued, and starts over with an empty queue."""
    global _queue
    if _queue.directory:
        os.close(_queue.fd)
    _queue = _LogQueue()


_queue = _LogQueue()
atexit.register(close_log_file)
# The forkserver must be forked from a single thread, and only this process may write the file.
os.register_at_fork(before=_pause, after_in_parent=_resume, after_in_child=_forget)
