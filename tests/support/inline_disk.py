"""A disk queue without a thread."""

from collections.abc import Callable
from typing import Any

from p2pdiloco_daemon.storage.disk_queue import DiskQueue


class InlineDisk(DiskQueue):
    """Makes each call at once, and raises its error. Its clock is `now`."""

    def __init__(self) -> None:
        self.now = 0.0
        super().__init__(None, keeps_budget=True, write_limit=None, clock=lambda: self.now)

    async def run(self, call: Callable[..., Any], *args: object) -> Any:
        return call(*args)

    def save(self, what: str, call: Callable[..., None], *args: object) -> None:
        call(*args)
