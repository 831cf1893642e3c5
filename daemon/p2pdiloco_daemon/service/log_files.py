"""Writes the supervisor's log, and its last note, which `service status` shows."""

import logging
import sys
import time
from contextlib import suppress
from logging.handlers import RotatingFileHandler
from pathlib import Path

from p2pdiloco_daemon.storage.directories import make_private

LOG_FILE = "service.log"
_NOTE_FILE = "last-note.txt"

LOG_BYTES_MAX = 2 << 20
"""The size at which the log is rotated, about ten thousand lines. One older file is kept."""

logger = logging.getLogger(__name__)


def open_log(folder: Path) -> None:
    """Logs to a file, because launchd keeps no output, and to stderr, which systemd keeps."""
    logging.basicConfig(format="%(message)s", level=logging.INFO, stream=sys.stderr)
    logging.raiseExceptions = False  # a full disk would print a traceback for each line
    try:
        make_private(folder)
        file = RotatingFileHandler(folder / LOG_FILE, "a", LOG_BYTES_MAX, 1, "utf-8")
    except OSError as error:
        logger.warning("%s cannot be written: %s", folder / LOG_FILE, error.strerror)
    else:
        logging.getLogger().addHandler(file)


def leave_note(folder: Path, sentence: str) -> None:
    """Logs what has just happened to the service, and saves it as the last note."""
    note = f"{time.strftime('%Y-%m-%d %H:%M:%S')} {sentence}"
    logger.info("%s", note)
    try:
        (folder / _NOTE_FILE).write_text(note, "utf-8", "replace")
    except OSError as error:
        logger.warning("%s cannot be written: %s", folder / _NOTE_FILE, error.strerror)


def last_note(folder: Path) -> str | None:
    with suppress(OSError):
        return (folder / _NOTE_FILE).read_text("utf-8", "replace") or None
    return None
