"""Keeps the training shards on disk that the learner will read next."""

import asyncio
from collections.abc import Sequence
from contextlib import suppress

from p2pdiloco.errors import StoreError
from p2pdiloco.spec import RunFile
from p2pdiloco.spec.files import SHARDS_AHEAD
from p2pdiloco_daemon.member.provision.peers import PeerFetcher, Unavailable
from p2pdiloco_daemon.member.provision.store import FileStore
from p2pdiloco_daemon.storage.files import disk_access
from p2pdiloco_daemon.system.disk import free_disk_bytes
from p2pdiloco_daemon.training.reporting.provision_report import ProvisionReport

BUDGET_BYTES = 2_000_000_000
"""The disk space for training shards. The current shard and the next few are kept in any case."""

FREE_BYTES_MIN = 1_000_000_000
"""Shards are evicted to make room for checkpoints when less disk space than this is free."""

RETRY_S = 30.0


class ShardKeeper:
    """Fetches the shards ahead of the learner, and evicts those that it needs last.

    The learner cycles through the shards that are on disk, beginning at the index `first`. In a run
    whose members divide the data among themselves, the learner may also have to jump to a shard
    that is not on disk. It reports that shard before it jumps, so that the keeper fetches it.
    """

    def __init__(
        self,
        shards: Sequence[RunFile],
        first: int,
        store: FileStore,
        peers: PeerFetcher,
        report: ProvisionReport,
    ) -> None:
        self._shards = shards
        self._current = first
        self._store = store
        self._peers = peers
        self._report = report
        self._moved = asyncio.Event()

    def on_opened(self, index: int) -> None:
        """Makes `index` the current shard, from which the keeper fetches ahead.

        The learner reports a shard when it opens it, and also when it needs one that is missing.
        """
        self._current = index
        self._moved.set()

    async def fetch_first(self) -> None:
        """Ensures that at least one shard is on disk. Raises the errors of `PeerFetcher.fetch`."""
        if not self._on_disk():
            failure = await self._fetch(self._reading_order(), 1)
            if failure and not self._on_disk():
                raise failure
        self._report.set_shards(len(self._on_disk()), len(self._shards))

    async def run(self) -> None:
        """Fetches ahead whenever the learner moves to another shard. Runs for ever."""
        while True:
            await self._moved.wait()
            self._moved.clear()
            if not await self.fetch_ahead():
                await asyncio.sleep(RETRY_S)
                self._moved.set()

    async def fetch_ahead(self) -> bool:
        """Fetches the next available shards and evicts others.

        Returns True on success, and False if a shard was unavailable or could not be stored.
        """
        failure: Exception | None
        try:
            failure = await self._fetch(self._reading_order(), 1 + SHARDS_AHEAD)
        except StoreError as error:
            failure = error
        with suppress(StoreError):
            await self._evict()
        num_on_disk = len(self._on_disk())
        num_total = len(self._shards)
        self._report.set_shards(num_on_disk, num_total)
        meanwhile = f"the learner repeats the shards that it holds ({num_on_disk} of {num_total})"
        problem = f"{failure} Until it arrives, {meanwhile}." if failure else None
        self._report.set_problem(problem, failure)
        return failure is None

    async def _fetch(self, shards: Sequence[RunFile], num_wanted: int) -> Unavailable | None:
        """Fetches the first `num_wanted` available `shards`, and returns the first failure."""
        failure = None
        for shard in shards:
            try:
                await self._peers.fetch(shard)
                num_wanted -= 1
            except Unavailable as error:
                failure = failure or error
            if not num_wanted:
                break
        return failure

    async def _evict(self) -> None:
        """Removes the shards whose turn is furthest away, until there is enough disk space."""
        while len(self._on_disk()) > 1 + SHARDS_AHEAD:
            with disk_access(self._store.root):
                free = await asyncio.to_thread(free_disk_bytes, self._store.root)
            on_disk = self._on_disk()
            if sum(shard.num_bytes for shard in on_disk) <= BUDGET_BYTES and free >= FREE_BYTES_MIN:
                return
            await self._store.remove(on_disk[-1])

    def _reading_order(self) -> list[RunFile]:
        """Returns all shards in reading order, beginning with the current one."""
        return [*self._shards[self._current :], *self._shards[: self._current]]

    def _on_disk(self) -> list[RunFile]:
        return [shard for shard in self._reading_order() if self._store.has(shard)]
