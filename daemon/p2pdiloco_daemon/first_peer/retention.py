"""Decides which states the bootstrap peer keeps for a rollback.

It keeps the one with the best score, one before each amendment, and others that lie further apart
the older they are. A best one that the write budget does not allow waits in memory, one before an
amendment overdraws it, and any other is skipped.
"""

import asyncio
import logging
import time
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial

from p2pdiloco.errors import UserError
from p2pdiloco.protocol.orders import Amendment, Order, Rollback, Target
from p2pdiloco.protocol.state import CoreState
from p2pdiloco_daemon.first_peer.best_model import ScoredModel
from p2pdiloco_daemon.first_peer.directory import kept_folder
from p2pdiloco_daemon.first_peer.owner_files import OwnerFiles
from p2pdiloco_daemon.storage.checkpoint import Checkpoint, checkpoint_of
from p2pdiloco_daemon.storage.files import disk_access, logging_store_errors
from p2pdiloco_daemon.storage.kept_states import KeptState, KeptStates, best_of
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
"""A period without a score ends with a state that has none."""
WHOLE_TRIES, WHOLE_POLL_S = 20, 0.05
"""How long an amendment waits for a merge that is being applied. Its rates start two later."""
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
        self._has_score = False
        """Whether a score has come in this period."""
        with logging_store_errors():
            self._disk.keep_only(self._written)

    @property
    def best(self) -> KeptState | None:
        return self._unwritten or best_of(self._written)

    def candidate(self) -> Candidate | None:
        """Returns the current model, if each fragment has a merge whose record the core knows."""
        checkpoint = checkpoint_of(self._storage.replica, self._node.registers) or ()
        heads = [records[-1] for _, records in checkpoint if records]
        is_mixed = self._node.going_back or self._node.change
        if is_mixed or len(heads) < len(self._node.registers):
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
        self._has_score |= loss is not None
        same = [each for each in self._written if each.version == kept.version]
        if same and (loss is None or same[0].loss is not None):
            return
        disk, write = self._storage.disk, partial(self._write, replace(candidate, kept=kept))
        if best_of([*filter(None, [self.best]), kept]) is kept:
            self._unwritten = kept
            disk.defer(KEPT, write)
            disk.save_deferred()
        elif KEPT not in disk.deferred_writes and disk.try_spend(KEPT):
            disk.save(KEPT, write)

    async def run(self) -> None:
        """Keeps states by time while evaluation is slow, or off."""
        while True:
            self._has_score = False
            await asyncio.sleep(PERIOD_S)
            if not self._has_score and (candidate := self.candidate()):
                self.offer(candidate)

    async def keep_before(self, orders: Iterable[Order]) -> None:
        """Keeps the current model if one of these orders, which it has yet to follow, amends."""
        numbers = [order.number for order in orders if isinstance(order.body, Amendment)]
        if not numbers:
            return
        for _ in range(WHOLE_TRIES):
            if candidate := self.candidate():
                self._storage.disk.try_spend(KEPT, is_forced=True)
                break
            await asyncio.sleep(WHOLE_POLL_S)
        self._storage.disk.save(KEPT, self._write_before, min(numbers), candidate)

    async def reset_scores(self, best: ScoredModel | None) -> None:
        """Gives the best model's state its new score, and clears the scores of all others."""

        def describe() -> None:
            for kept in self._disk.listed():
                new = best.loss if best and kept.digests == best.digests else None
                self._disk.describe(kept.model_copy(update={"loss": new}))
            self._written = self._disk.listed()

        await self._storage.disk.write_now(KEPT)
        await self._storage.disk.run(describe)

    def _write_before(self, number: int, candidate: Candidate | None) -> None:
        """Saves and marks the state. Where that fails, the newest kept one gets the mark."""
        mark = {"before_order": number}
        try:
            if candidate:
                self._write(replace(candidate, kept=candidate.kept.model_copy(update=mark)))
        finally:
            marks = [each.before_order for each in self._written]
            if not marks:
                logger.warning("no state from before the amendment is kept for `rollback`")
            elif number not in marks and marks[-1] is None:
                self._disk.describe(self._written[-1].model_copy(update=mark))
                self._written = self._disk.listed()

    def _write(self, candidate: Candidate) -> None:
        """Saves a state, or adds to its description, in the disk thread."""
        kept, before = candidate.kept, self._disk.listed()
        try:
            if same := next((each for each in before if each.targets == kept.targets), None):
                loss = same.loss if kept.loss is None else kept.loss
                known = {"loss": loss, "before_order": same.before_order or kept.before_order}
                self._disk.describe(same.model_copy(update=known))
            else:
                self._add(candidate, before)
        finally:
            self._written = self._disk.listed()
            if self._unwritten is kept:
                self._unwritten = None

    def _add(self, candidate: Candidate, before: Sequence[KeptState]) -> None:
        """Saves a new state if it survives the thinning, and removes others. A version names one
        state, so it replaces an ordinary one of its version."""
        kept, capacity = candidate.kept, self._capacity(len(before))
        epoch = min(each.records[-1].epoch for each in candidate.checkpoint)
        others = [each for each in before if each.version != kept.version]
        after = sorted([*others, kept], key=lambda each: each.taken_at)
        if not capacity or kept not in thinned(after, capacity):
            return
        if rival := next((each for each in before if each not in others), None):
            with self._files.locked():
                is_best = rival is best_of([*before, kept])
                if is_best or rival.before_order or rival.version in self._named(epoch):
                    return
                self._disk.keep_only(others)
        self._disk.write(kept, candidate.checkpoint)
        with self._files.locked():  # no order may name a state while it is removed
            self._disk.keep_only(thinned(after, capacity, self._named(epoch)))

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
    always stay. Those before recent amendments go last, in up to half of the places."""
    best, now = best_of(states), states[-1].taken_at
    fixed = [each for each in states if each is best or each.version in named]
    marked = [each for each in states if each.before_order and now - each.taken_at <= REACH_S]
    spared = _spaced(marked, max(2, num // 2), fixed)
    return _spaced(_spaced(states, num, [*fixed, *spared]), num, fixed)


def _spaced(states: Sequence[KeptState], num: int, fixed: Sequence[KeptState]) -> list[KeptState]:
    """Drops those that leave the smallest gaps, until `num` or only the `fixed` are left."""
    kept = list(states)
    while len(kept) > num and (free := [i for i, each in enumerate(kept) if each not in fixed]):
        ages_s = [max(0.0, kept[-1].taken_at - each.taken_at) + PERIOD_S for each in kept]
        del kept[min(free, key=partial(_gap_without, ages_s))]
    return kept


def _gap_without(ages_s: Sequence[float], index: int) -> float:
    """Returns the ratio of the ages next to a state. The one with the lowest is dropped first."""
    if index == len(ages_s) - 1:
        return float("inf")
    if index == 0:
        return 0.0 if ages_s[1] > REACH_S else ages_s[0]
    return ages_s[index - 1] / ages_s[index + 1]
