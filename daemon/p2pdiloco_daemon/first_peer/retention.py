"""Decides which states the first peer keeps for a rollback.

It keeps the one with the best score, and others that lie further apart the older they are. A best
one that the write budget does not allow waits in memory; any other is skipped.
"""

import asyncio
import logging
import time
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial

from p2pdiloco.errors import UserError
from p2pdiloco.protocol.orders import Rollback, Target
from p2pdiloco.protocol.state import CoreState
from p2pdiloco_daemon.first_peer.best_model import ScoredModel
from p2pdiloco_daemon.first_peer.directory import kept_folder
from p2pdiloco_daemon.first_peer.owner_files import OwnerFiles
from p2pdiloco_daemon.storage.files import disk_access, logging_store_errors
from p2pdiloco_daemon.storage.kept_states import KeptState, KeptStates, best_of
from p2pdiloco_daemon.storage.lineage_log import Checkpoint, checkpoint_of
from p2pdiloco_daemon.storage.node_storage import NodeStorage
from p2pdiloco_daemon.storage.write_budget import CHECKPOINT_SHARE
from p2pdiloco_daemon.system.disk_space import free_disk_bytes

STATES_MAX = 8
"""Enough for ages from minutes to days, each about four times the last."""
BYTES_MAX = 20_000_000_000
"""The most disk space for all kept states, unless that is less than two of them."""
FREE_SHARE = 1 / 4
"""Their largest share of the space that would be free without them."""
KEPT_SHARE = CHECKPOINT_SHARE / 2
"""Their share of the write budget. The best model has as much."""
PERIOD_S = 60.0
"""The shortest time between two states."""
UNSCORED_S = 900.0
"""The longest time between two states, whether or not there is a score."""
REACH_S = 2 * 86_400.0
"""The age beyond which one state is enough. It covers a weekend."""
KEPT = "kept state"

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Candidate:
    kept: KeptState
    checkpoint: Checkpoint


class CheckpointRetention:
    """Saves and thins the kept states. The constructor reads the directory, and blocks."""

    def __init__(self, files: OwnerFiles, node: CoreState, storage: NodeStorage) -> None:
        self._files, self._node, self._storage = files, node, storage
        self._disk = storage.kept = KeptStates(kept_folder(files.directory), storage.store.scratch)
        self._num_bytes = sum(map(storage.replica.state_bytes, range(len(node.registers))))
        storage.disk.set_budget(KEPT, KEPT_SHARE, self._num_bytes)
        self._written = self._disk.listed()
        self._unwritten: KeptState | None = None
        """The best one, until it is written."""
        self._lacks_room = False
        self._unscored_s = 0.0
        """The time since the last offer."""
        with logging_store_errors():
            self._disk.keep_only(self._written)

    @property
    def best(self) -> KeptState | None:
        return self._unwritten or best_of(self._written)

    def candidate(self) -> Candidate | None:
        """Returns the current model, if each fragment has a merge whose record the core knows."""
        checkpoint = checkpoint_of(self._storage.replica, self._node.registers) or ()
        heads = [records[-1] for _, records in checkpoint if records]
        if self._node.going_back or len(heads) < len(self._node.registers):
            return None
        kept = KeptState(
            targets=tuple(Target(head.version, head.digest) for head in heads),
            digests=tuple(head.state_digest for head in heads),
            tokens=min(head.tokens_total for head in heads),
            taken_at=time.time(),
        )
        return Candidate(kept, checkpoint)

    def offer(self, candidate: Candidate, loss: float | None = None) -> None:
        kept = candidate.kept.model_copy(update={"loss": loss})
        self._unscored_s = 0.0
        same = [each for each in self._written if each.version == kept.version]
        if same and (loss is None or same[0].loss is not None):
            return
        disk, write = self._storage.disk, partial(self._write, replace(candidate, kept=kept))
        if best_of([*filter(None, [self.best]), kept]) is kept:
            self._unwritten, disk.deferred_writes[KEPT] = kept, write
            disk.save_deferred()
        elif KEPT not in disk.deferred_writes and disk.try_spend(KEPT):
            disk.save(KEPT, write)

    async def run(self, scores_work: Callable[[], bool]) -> None:
        """Keeps states without a score whenever the evaluator offers none."""
        while True:
            await asyncio.sleep(PERIOD_S)
            self._unscored_s += PERIOD_S
            is_due = self._unscored_s >= UNSCORED_S or not scores_work()
            if is_due and (candidate := self.candidate()):
                self.offer(candidate)

    async def reset_scores(self, best: ScoredModel | None) -> None:
        """Gives the best model's state its new score, and clears the scores of all others."""

        def describe() -> None:
            for kept in self._disk.listed():
                new = best.loss if best and kept.digests == best.digests else None
                self._disk.describe(kept.model_copy(update={"loss": new}))
            self._written = self._disk.listed()

        await self._storage.disk.write_now(KEPT)
        await self._storage.disk.run(describe)

    def _write(self, candidate: Candidate) -> None:
        """Saves a state if it survives the thinning, and removes others, in the disk thread."""
        kept, before = candidate.kept, self._disk.listed()
        try:
            capacity = self._capacity(len(before))
            is_new = all(each.version != kept.version for each in before)
            if kept.loss is not None and any(each.targets == kept.targets for each in before):
                self._disk.describe(kept)
            elif capacity and is_new and kept in thinned([*before, kept], capacity):
                self._disk.write(kept, candidate.checkpoint)
                with self._files.locked():  # no order may name a state while it is removed
                    named = self._named(
                        min(each.records[-1].epoch for each in candidate.checkpoint)
                    )
                    self._disk.keep_only(thinned([*before, kept], capacity, named))
        finally:
            self._written = self._disk.listed()
            if self._unwritten is kept:
                self._unwritten = None

    def _capacity(self, num_kept: int) -> int:
        with disk_access(self._files.directory):
            free_bytes = free_disk_bytes(self._files.directory)
        num = capacity_of(self._num_bytes, free_bytes + num_kept * self._num_bytes)
        if not num and not self._lacks_room:
            logger.warning("too little of the disk is free to keep a state for `rollback`")
        self._lacks_room = not num
        return num

    def _named(self, epoch: int) -> list[int]:
        """Returns the versions that orders after this epoch name, and that are still needed."""
        with suppress(UserError):  # the watcher of orders reports a damaged file
            later = (order.body for order in self._files.issued() if order.number > epoch)
            return [body.version for body in later if isinstance(body, Rollback)][-1:]
        return []


def capacity_of(state_bytes: int, free_bytes: int) -> int:
    room = min(max(BYTES_MAX, 2 * state_bytes), int(FREE_SHARE * free_bytes))
    return min(STATES_MAX, room // state_bytes)


def thinned(states: Sequence[KeptState], num: int, named: Collection[int] = ()) -> list[KeptState]:
    """Drops all but `num` of the states, which are oldest first. The best and the `named` versions
    always stay."""
    kept, best = list(states), best_of(states)
    while len(kept) > num:
        ages_s = [max(0.0, kept[-1].taken_at - each.taken_at) + PERIOD_S for each in kept]
        free = [i for i, each in enumerate(kept) if each is not best and each.version not in named]
        if not free:
            break
        del kept[min(free, key=partial(_gap_without, ages_s))]
    return kept


def _gap_without(ages_s: Sequence[float], index: int) -> float:
    """Returns the ratio of the ages next to a state. The one with the lowest is dropped first."""
    if index == len(ages_s) - 1:
        return float("inf")
    if index == 0:
        return 0.0 if ages_s[1] > REACH_S else ages_s[0]
    return ages_s[index - 1] / ages_s[index + 1]
