"""Connects the first peer with the owner's commands: orders come in, the members file goes out."""

import asyncio
import logging
import threading
from collections.abc import Iterator
from contextlib import contextmanager

from p2pdiloco.errors import P2PDilocoError
from p2pdiloco_daemon.first_peer.context import FirstPeer
from p2pdiloco_daemon.first_peer.members_file import WRITE_PERIOD_S, MembersFile, write_members
from p2pdiloco_daemon.first_peer.observer import Observer

logger = logging.getLogger(__name__)


class Clerk:
    def __init__(self, peer: FirstPeer, observer: Observer | None) -> None:
        self._peer, self._observer = peer, observer
        self._failing: set[str] = set()
        self._saving = threading.Lock()

    async def run(self) -> None:
        """Never returns. It writes the file once more when it is cancelled."""
        try:
            while True:
                await asyncio.sleep(WRITE_PERIOD_S)
                await self.write()
        finally:
            await self.write()

    async def write(self) -> None:
        peer = self._peer
        if self._observer:
            await self._observer.update_book()
        with self._warning_once("cannot write the members file"):
            await asyncio.to_thread(self._save, peer.book.file())

    def _save(self, members: MembersFile) -> None:
        with self._saving:  # a write whose caller was cancelled may still be running
            write_members(self._peer.options.directory, members)

    @contextmanager
    def _warning_once(self, what: str) -> Iterator[None]:
        """A failing disk must not keep the first peer from serving."""
        try:
            yield
        except (OSError, P2PDilocoError) as error:
            if what not in self._failing:
                logger.warning("%s: %s", what, error)
            self._failing.add(what)
        else:
            self._failing.discard(what)
