"""Lets another process, such as an export, ask a running node to flush its deferred writes.

A node with deferred writes creates the file DIR/fragments/unsaved. The other process asks by
renaming that file, and the node renames it back after the flush. If the file does not exist, the
disk is up to date. All calls block.
"""

import time
from contextlib import suppress
from pathlib import Path

from p2pdiloco_daemon.storage.layout import is_in_use

SAVE_S = 120.0
"""The timeout of a request. A hard disk writes the states of 3 B parameters in this time."""
POLL_S = 0.2


class SaveRequest:
    """Both sides of the request. A reader calls `ask`, and the node `offer` and `answer`."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._offer = directory / "fragments" / "unsaved"
        self._request = self._offer.with_suffix(".wanted")

    @property
    def is_possible(self) -> bool:
        """Whether a node runs here that may hold a newer model than its disk."""
        return (self._offer.exists() or self.is_open) and is_in_use(self._directory)

    @property
    def is_open(self) -> bool:
        """Whether a flush has been asked for, and not answered yet."""
        return self._request.exists()

    def ask(self, timeout_s: float = SAVE_S) -> bool:
        """Asks the node to flush, and returns whether it has in time."""
        deadline = time.monotonic() + timeout_s
        try:
            with suppress(FileNotFoundError):  # Another reader has already asked.
                self._offer.rename(self._request)
        except OSError:
            return False
        while self.is_open and is_in_use(self._directory):
            if time.monotonic() > deadline:
                return False
            time.sleep(POLL_S)
        return True

    def offer(self) -> None:
        """Shows readers that this node has deferred writes."""
        if not (self._offer.exists() or self.is_open):
            self._offer.touch()

    def answer(self) -> None:
        """Tells the readers that the flush is done."""
        self._request.replace(self._offer)
