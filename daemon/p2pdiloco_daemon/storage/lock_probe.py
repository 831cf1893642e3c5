"""Tells whether a node runs in a directory, without the imports of a node."""

import fcntl
from contextlib import suppress
from pathlib import Path


def is_in_use(directory: Path) -> bool:
    """Whether a node holds the lock of `storage.files.lock_directory`."""
    with suppress(OSError), (directory / "lock").open("rb") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
    return False
