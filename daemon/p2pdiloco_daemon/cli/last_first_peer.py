"""Remembers the first peer started last, for `export` and owner commands."""

import logging
import os
from pathlib import Path

from p2pdiloco.errors import UserError
from p2pdiloco_daemon.cli.directories import data_directory

_NOTE = "last-first-peer"

logger = logging.getLogger(__name__)


def remember_first_peer(directory: Path) -> None:
    try:
        data_directory().mkdir(parents=True, exist_ok=True)
        (data_directory() / _NOTE).write_bytes(bytes(directory.resolve()))
    except (OSError, UserError) as error:
        logger.warning("`export` will need --from, and the owner's commands --dir: %s", error)


def last_first_peer() -> Path | None:
    try:
        directory = Path(os.fsdecode((data_directory() / _NOTE).read_bytes()))
    except OSError:
        return None
    return directory if directory.is_absolute() and directory.is_dir() else None
