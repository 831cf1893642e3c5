"""Runs all blocking file access in one thread, in order, and defers writes that are over budget.

Nobody waits for a `save`. If it fails, training continues, and the status page shows the error
until a later save with the same `what`, such as the log of one fragment, succeeds.
"""

import asyncio
import logging
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial

from p2pdiloco.errors import StoreError
from p2pdiloco_daemon.storage.write_budget import Clock, TokenBucket
from p2pdiloco_daemon.system.disk import SaveFailure, is_disk_full

WRITES_WAITING_MAX = 64
"""The most saves that may wait for the disk. Further ones are skipped, and a later snapshot makes
up for them."""
DISK_PATIENCE_S = 1.0
"""The longest wait for a merge to be written before it is announced anyway. It is short because a
node that is silent for three seconds counts as dead."""

SLOW = "slow disk"
"""The item under which a slow disk is reported."""

logger = logging.getLogger(__name__)


class DiskQueue:
    """The queue of file operations. `disk` must have one thread, and the caller shuts it down."""

    def __init__(
        self, disk: ThreadPoolExecutor, keeps_budget: bool, write_limit: int | None, clock: Clock
    ) -> None:
        self.keeps_budget = keeps_budget
        self.write_limit = write_limit
        self.bucket = partial(TokenBucket, clock=clock, limit=lambda: self.write_limit)
        """Makes the token bucket for a share of this node's budget."""
        self.deferred_writes: dict[str, Callable[[], None]] = {}
        """The newest write of each item that is over budget."""
        self.saved_at: float | None = None
        """When a save last succeeded while no other was failing. One success alone proves little,
        because a small file may still fit on a full disk."""
        self.has_failed = False
        """Whether any save has failed or was skipped. The disk thread may read it."""
        self._budgets: dict[str, tuple[TokenBucket, int]] = {}
        self._disk = disk
        self._num_waiting = 0
        self._is_slow = False
        self._errors: dict[str, SaveFailure] = {}

    @property
    def failure(self) -> SaveFailure | None:
        """The failure of a save that has not succeeded since."""
        return next(iter(self._errors.values()), None)

    @property
    def error(self) -> str | None:
        """The text of `failure`."""
        return self.failure.reason if self.failure else None

    @property
    def is_waiting(self) -> bool:
        """Whether something is being saved."""
        return self._num_waiting > 0

    @property
    def is_busy(self) -> bool:
        """Whether the queue is half full. Data that can be fetched again is then not saved."""
        return self._num_waiting >= WRITES_WAITING_MAX // 2

    async def run[**P, T](self, call: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Runs `call` in the disk thread, after all that is queued, and returns its result."""
        loop = asyncio.get_running_loop()
        return await loop.run_in_executor(self._disk, lambda: call(*args, **kwargs))

    def save[**P](
        self, what: str, call: Callable[P, None], *args: P.args, **kwargs: P.kwargs
    ) -> Future[None] | None:
        """Queues a write of the item `what`, or returns None if the queue is full.

        A failure is not raised, but shown in `error`.
        """
        if self._num_waiting >= WRITES_WAITING_MAX:
            reason = f"the disk is too slow: {self._num_waiting} writes are waiting"
            self._errors[what] = SaveFailure(reason)
            self.has_failed = True
            return None
        self._num_waiting += 1
        loop = asyncio.get_running_loop()
        return self._disk.submit(self._write, loop, what, lambda: call(*args, **kwargs))

    def run_last(self, call: Callable[[], None]) -> None:
        """Queues a call behind all writes, even if the queue is full. Nobody waits for it."""
        self._num_waiting += 1
        self._disk.submit(self._write, asyncio.get_running_loop(), "last state", call)

    def set_budget(self, what: str, share: float, num_bytes: int) -> None:
        """Gives an item a share of the write budget. Each write of it costs `num_bytes`."""
        self._budgets[what] = self.bucket(share, num_bytes), num_bytes

    def try_spend(self, what: str, is_forced: bool = False) -> bool:
        """Returns whether an item may be written now, and if so charges its budget."""
        bucket, num_bytes = self._budgets[what]
        is_allowed = is_forced or bucket.allows(num_bytes)
        if is_allowed:
            bucket.spend(num_bytes)
        return is_allowed

    def defer(self, what: str, write: Callable[[], None]) -> None:
        """Keeps `write` for a later `save_deferred`, in place of the item's earlier deferred
        write."""
        self.deferred_writes[what] = write

    def cancel(self, what: str) -> Callable[[], None] | None:
        """Removes an item's deferred write, and returns it."""
        return self.deferred_writes.pop(what, None)

    async def write_or_defer(self, what: str, write: Callable[[], None], is_forced: bool) -> None:
        """Writes an item now if its budget allows that, and otherwise defers the write.

        If the write fails, StoreError is raised and an earlier deferred write stays due.
        """
        if not self.try_spend(what, is_forced or not self.keeps_budget):
            self.defer(what, write)
            return
        earlier = self.cancel(what)  # It could otherwise overwrite this newer one.
        try:
            await self.run(write)
        except StoreError:
            if earlier:
                self.defer(what, earlier)
            raise

    def save_deferred(self, ignores_budget: bool = False) -> None:
        """Queues the deferred writes that the budget allows by now."""
        for what in list(self.deferred_writes):
            if ignores_budget or self.try_spend(what, is_forced=not self.keeps_budget):
                self.save(what, self.deferred_writes.pop(what))

    async def write_now(self, what: str) -> None:
        """Carries out an item's deferred write, if it has one, regardless of the budget."""
        write = self.cancel(what)
        if write:
            await self.run(write)

    async def written(self, merge: Future[None]) -> None:
        """Waits until a merge is on disk, or the write has failed or timed out."""
        if merge.done() or self._is_slow:
            return
        try:
            async with asyncio.timeout(DISK_PATIENCE_S):
                await asyncio.shield(asyncio.wrap_future(merge))
        except TimeoutError:
            self._is_slow = True
            self._errors[SLOW] = SaveFailure(
                f"the disk is too slow: a merge is not written after {DISK_PATIENCE_S:.0f} s"
            )

    def _write(self, loop: asyncio.AbstractEventLoop, what: str, call: Callable[[], None]) -> None:
        """Carries out a save in the disk thread, and reports its outcome to the event loop."""
        error = None
        try:
            call()
        except StoreError as refused:
            error = SaveFailure(str(refused), is_disk_full(refused))
        except Exception as bug:  # Nobody awaits a save, so a bug must be logged here.
            logger.exception("the %s could not be saved", what)
            error = SaveFailure(f"{type(bug).__name__}: {bug}", is_disk_full(bug))
        if error:
            self.has_failed = True
        loop.call_soon_threadsafe(self._written, loop.time(), what, error)

    def _written(self, now: float, what: str, error: SaveFailure | None) -> None:
        """Records the outcome of a save, on the event loop."""
        self._num_waiting -= 1
        if not self._num_waiting:
            self._is_slow = False
            self._errors.pop(SLOW, None)
        if error is None:
            self._errors.pop(what, None)
            if not self._errors:
                self.saved_at = now
            return
        # Warn once per outage, although each error names another file.
        if what not in self._errors:
            logger.warning("%s", error.reason)
        self._errors[what] = error
