"""Decides which earlier states of the model the bootstrap peer keeps for a rollback.

Each state holds the whole model. The peer keeps three kinds, which differ in what happens when the
day's write budget is spent:

- The state with the best evaluation result waits in memory until it can be written. If members
  have their own data, the last state in which all had a part takes its place. `AbsenceWatcher`
  finds that state, and tells the owner how to export it.
- The state before each amendment is written anyway, and overdraws the budget.
- Other states are skipped.

When there are too many states, `thinned` drops some, so that older ones lie further apart.

A `KeptState` only describes a state. A `Candidate` also has its weights. An `epoch` is the number
of the last rollback that the model follows.
"""

import asyncio
import logging
import time
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial

from p2pdiloco.errors import UserError
from p2pdiloco.node import Node
from p2pdiloco.optim.merge import Vector
from p2pdiloco.protocol.signed.orders import Amendment, Order, Rollback, Target
from p2pdiloco_daemon.owner.bootstrap_peer.files.best_model import EvaluatedModel
from p2pdiloco_daemon.owner.bootstrap_peer.files.directory import kept_folder
from p2pdiloco_daemon.owner.bootstrap_peer.files.owner_files import OwnerFiles
from p2pdiloco_daemon.storage.files import disk_access, logging_store_errors
from p2pdiloco_daemon.storage.kept_states import (
    Checkpoint,
    KeptState,
    KeptStates,
    best_of,
    checkpoint_of,
    last_with_all_members,
)
from p2pdiloco_daemon.storage.node_storage import NodeStorage
from p2pdiloco_daemon.storage.write_budget import CHECKPOINT_SHARE
from p2pdiloco_daemon.system.disk import free_disk_bytes
from p2pdiloco_daemon.system.terminal import ESSENTIAL

STATES_MAX = 8
"""The most states that are kept: enough for ages from minutes to days, in steps of about 4x."""
BYTES_MAX = 20_000_000_000
"""The most disk space for all kept states. It is raised if two states need more."""
FREE_SHARE = 1 / 4
"""Kept states take at most this share of the space that would be free without them."""
KEPT_SHARE = CHECKPOINT_SHARE / 2
"""The share of the write budget for kept states. The best model gets the same share."""
PERIOD_S = 60.0
"""If no evaluation has offered a state for this long, one is offered without a result."""
WHOLE_TRIES = 20
"""How often an amendment polls for a whole model while a merge is being applied.

The short delay is harmless, because the amended rates start two merges later.
"""
WHOLE_POLL_S = 0.05
"""The time between those polls."""
REACH_S = 2 * 86_400.0
"""Of the states that are older than this, one is enough. Two days cover a weekend."""
KEPT = "kept state"
"""The name of the kept states' writes in the disk queue."""

ABSENCE_POLL_S = 0.25
"""This is far shorter than a round that waits in vain for a member."""

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Candidate:
    """A state that may be kept: its description, and its content."""

    kept: KeptState
    checkpoint: Checkpoint


class CheckpointRetention:
    """Saves and thins the kept states. The constructor reads the directory, and blocks."""

    def __init__(self, files: OwnerFiles, node: Node, storage: NodeStorage) -> None:
        self._files = files
        self._node = node
        self._storage = storage
        self._kept_states = KeptStates(kept_folder(files.directory), storage.store.scratch)
        # This lets the peer API serve a kept state to the members after a rollback.
        storage.kept = self._kept_states
        self._num_bytes = sum(map(storage.replica.state_bytes, range(node.config.num_fragments)))
        storage.disk.set_budget(KEPT, KEPT_SHARE, self._num_bytes)
        self._written = self._kept_states.listed()
        self._unwritten: KeptState | None = None
        """The best state or the last with all members, while it waits to be written."""
        self._lacks_room = False
        self._has_evaluated = False
        """Whether an evaluated state has been offered in this period."""
        with logging_store_errors():
            # This removes what a crash has left of incomplete states.
            self._kept_states.keep_only(self._written)

    @property
    def best(self) -> KeptState | None:
        """The kept state with the lowest loss, whether or not it is on disk yet."""
        return best_of(self._states)

    @property
    def with_all_members(self) -> KeptState | None:
        """The last state in which all members had a part, whether or not it is on disk yet."""
        return last_with_all_members(self._states)

    @property
    def _states(self) -> list[KeptState]:
        unwritten = self._unwritten
        return [*self._written, unwritten] if unwritten else self._written

    def candidate(self) -> Candidate | None:
        """Returns the current model, or None unless it is whole and the core knows its merges."""
        checkpoint = checkpoint_of(self._storage.replica, self._node.read.fragments()) or ()
        heads = [records[-1] for _, records in checkpoint if records]
        # During a rollback or a change of lineage, the fragments belong to different models.
        progress = self._node.read.progress()
        is_mixed = progress.is_rolling_back or progress.is_changing_lineage
        if is_mixed or len(heads) < self._node.config.num_fragments:
            return None
        kept = KeptState(
            targets=tuple(Target(head.version, head.digest) for head in heads),
            digests=tuple(head.state_digest for head in heads),
            tokens=self._node.config.initial_tokens + min(head.tokens_total for head in heads),
            taken_at=time.time(),
        )
        return Candidate(kept, checkpoint)

    def offer(self, candidate: Candidate, loss: float | None = None) -> None:
        """Keeps the candidate if it is the best so far, or if the write budget allows it now."""
        kept = candidate.kept.model_copy(update={"loss": loss})
        self._has_evaluated |= loss is not None
        same = [each for each in self._written if each.version == kept.version]
        disk = self._storage.disk
        candidate = replace(candidate, kept=kept)
        if same and loss is None:
            return
        if same and same[0].loss is not None:
            # After a rollback, a kept state is evaluated again, and its new loss is saved. The old
            # one was that of a running average, which may have hidden the start of a rise.
            if same[0].targets == kept.targets:
                disk.save(KEPT, self._write, candidate)
            return
        contenders = [self.best, kept] if self.best else [kept]
        if best_of(contenders) is kept:
            self._write_within_budget(candidate)
        elif KEPT not in disk.deferred_writes and disk.try_spend(KEPT):
            disk.save(KEPT, self._write, candidate)

    def keep_with_all_members(self, candidate: Candidate) -> None:
        """Keeps the candidate as the last state in which all members had a part."""
        kept = candidate.kept.model_copy(update={"has_all_members": True})
        self._write_within_budget(replace(candidate, kept=kept))

    async def anchors_of(self, kept: KeptState) -> list[Vector]:
        """Returns the weights of a kept state. Raises P2PDilocoError."""
        await self._storage.disk.write_now(KEPT)
        return await self._storage.disk.run(self._kept_states.anchors, kept)

    async def run(self) -> None:
        """Offers a state in each period without an evaluation, since evaluation may be slow or
        off."""
        while True:
            self._has_evaluated = False
            await asyncio.sleep(PERIOD_S)
            candidate = None if self._has_evaluated else self.candidate()
            if candidate:
                self.offer(candidate)

    async def keep_before(self, orders: Iterable[Order]) -> None:
        """Keeps the current model if any of these orders, which are yet to apply, is an
        amendment."""
        numbers = [order.number for order in orders if isinstance(order.body, Amendment)]
        if not numbers:
            return
        for _ in range(WHOLE_TRIES):
            candidate = self.candidate()
            if candidate:
                self._storage.disk.try_spend(KEPT, is_forced=True)  # only charges the budget
                break
            await asyncio.sleep(WHOLE_POLL_S)
        self._storage.disk.save(KEPT, self._write_before, min(numbers), candidate)

    async def reset_losses(self, best: EvaluatedModel | None) -> None:
        """Gives the best model's state its new loss, and clears the losses of all other states.

        The evaluator calls this when its precision or sample has changed, because the old losses
        cannot be compared with new ones.
        """

        def describe() -> None:
            for kept in self._kept_states.listed():
                new = best.loss if best and kept.digests == best.digests else None
                self._kept_states.describe(kept.model_copy(update={"loss": new}))
            self._written = self._kept_states.listed()

        await self._storage.disk.write_now(KEPT)
        await self._storage.disk.run(describe)

    def _write_within_budget(self, candidate: Candidate) -> None:
        """Saves the candidate as soon as the write budget allows, and holds it until then."""
        self._unwritten = candidate.kept
        self._storage.disk.defer(KEPT, partial(self._write, candidate))
        self._storage.disk.save_deferred()

    def _write_before(self, number: int, candidate: Candidate | None) -> None:
        """Saves the candidate, marked as the state before the order with this number.

        If that is not possible, the newest kept state gets the mark, unless it already has one.
        """
        mark = {"before_order": number}
        try:
            if candidate:
                self._write(replace(candidate, kept=candidate.kept.model_copy(update=mark)))
        finally:
            marks = [each.before_order for each in self._written]
            if not marks:
                logger.warning("no state from before the amendment is kept for `rollback`")
            elif number not in marks and marks[-1] is None:
                self._kept_states.describe(self._written[-1].model_copy(update=mark))
                self._written = self._kept_states.listed()

    def _write(self, candidate: Candidate) -> None:
        """Saves a state, or updates its description if it is already kept. Runs in the disk
        thread."""
        kept = candidate.kept
        before = self._kept_states.listed()
        try:
            same = next((each for each in before if each.targets == kept.targets), None)
            if same:
                loss = same.loss if kept.loss is None else kept.loss
                known = {
                    "loss": loss,
                    "before_order": same.before_order or kept.before_order,
                    "has_all_members": same.has_all_members or kept.has_all_members,
                }
                self._kept_states.describe(same.model_copy(update=known))
            else:
                self._add(candidate, before)
        finally:
            self._written = self._kept_states.listed()
            if self._unwritten is kept:
                self._unwritten = None

    def _add(self, candidate: Candidate, before: Sequence[KeptState]) -> None:
        """Saves a new state if it would survive the thinning, and removes the states that do not.

        The owner names a state by its version, so only one state of each version is kept. The new
        state replaces an earlier one, unless that is the best, precedes an amendment or an absence,
        or is the target of a rollback.
        """
        kept = candidate.kept
        capacity = self._capacity(len(before))
        epoch = min(each.records[-1].epoch for each in candidate.checkpoint)
        others = [each for each in before if each.version != kept.version]
        after = sorted([*others, kept], key=lambda each: each.taken_at)
        if not capacity or kept not in thinned(after, capacity):
            return
        same_version = next((each for each in before if each not in others), None)
        if same_version:
            with self._files.locked():
                is_best = same_version is best_of([*before, kept])
                if (
                    is_best
                    or same_version.before_order
                    or same_version.has_all_members
                    or same_version.version in self._rollback_versions(epoch)
                ):
                    if kept.has_all_members:  # The earlier state is nearly the same model.
                        self._kept_states.describe(
                            same_version.model_copy(update={"has_all_members": True})
                        )
                    return
                self._kept_states.keep_only(others)
        self._kept_states.write(kept, candidate.checkpoint)
        with self._files.locked():  # No rollback may name a state while it is being removed.
            self._kept_states.keep_only(thinned(after, capacity, self._rollback_versions(epoch)))

    def _capacity(self, num_kept: int) -> int:
        """Returns how many states fit on the disk, and warns once if none does."""
        with disk_access(self._files.directory):
            free_bytes = free_disk_bytes(self._files.directory)
        num = capacity_of(self._num_bytes, free_bytes + num_kept * self._num_bytes)
        if not num and not self._lacks_room:
            logger.warning("too little of the disk is free to keep a state for `rollback`")
        self._lacks_room = not num
        return num

    def _rollback_versions(self, epoch: int) -> list[int]:
        """Returns the target version of a rollback that is still ahead, as a list of 0 or 1.

        `epoch` is the number of the rollback that the model already follows, or 0. Of the rollbacks
        that were ordered since, only the newest counts.
        """
        with suppress(UserError):  # `OrderWatcher` reports a damaged file.
            later = (order.body for order in self._files.issued() if order.number > epoch)
            return [body.version for body in later if isinstance(body, Rollback)][-1:]
        return []


def capacity_of(state_bytes: int, free_bytes: int) -> int:
    """Returns how many states may be kept, given the space that would be free without them."""
    room = min(max(BYTES_MAX, 2 * state_bytes), int(FREE_SHARE * free_bytes))
    return min(STATES_MAX, room // state_bytes)


def thinned(states: Sequence[KeptState], num: int, named: Collection[int] = ()) -> list[KeptState]:
    """Returns the `num` states that are most worth keeping. `states` must be oldest first.

    The best state, the last with all members and the `named` versions always stay, even beyond
    `num`. States from before recent amendments are dropped last, and may fill half of the places,
    or at least two.
    """
    prized = (best_of(states), last_with_all_members(states))
    now = states[-1].taken_at
    fixed = [each for each in states if each in prized or each.version in named]
    marked = [each for each in states if each.before_order and now - each.taken_at <= REACH_S]
    spared = _spaced(marked, max(2, num // 2), fixed)
    # The second pass drops spared states too, if the first could not get down to `num`.
    return _spaced(_spaced(states, num, [*fixed, *spared]), num, fixed)


class AbsenceWatcher:
    """Keeps the last model in which all members had a part, in a run on their own data.

    It holds such a model in memory, and has it saved once a member with data is absent. A member's
    `size` is that of its data, and None until it has announced any.
    """

    def __init__(self, node: Node, retention: CheckpointRetention, export_command: str) -> None:
        self._read = node.read
        self._retention = retention
        self._export_command = export_command
        self._held: Candidate | None = None
        """The last model with all members, until one of them goes and it is saved."""
        self._digests: tuple[str, ...] = ()
        """The state digests of the model that was held last."""
        self._epoch = 0

    async def run(self) -> None:
        """Keeps the model when a member goes, and says so if the run continues without it."""
        told = ""
        while True:
            await asyncio.sleep(ABSENCE_POLL_S)
            self._forget_after_rollback()
            if not any(each.size for each in self._read.attendance().absent):
                self._hold_model()
            elif self._held:
                self._retention.keep_with_all_members(self._held)
                self._held = None
            advice = self._advice()
            if advice and advice != told:
                logger.warning("%s", advice)
                told = advice

    async def tell_of_waits(self) -> None:
        """Logs each new wait, since the progress line is cut short, and rare without a terminal."""
        told: set[tuple[str, bool]] = set()
        while True:
            await asyncio.sleep(ABSENCE_POLL_S)
            attendance = self._read.attendance()
            awaited = {(each.invite, each.is_downloading) for each in attendance.awaited}
            if awaited - told:
                logger.info("%s", attendance.why_waiting, extra=ESSENTIAL)
            told = awaited

    def warn_at_end(self) -> None:
        """Tells the owner if the final model was trained without some members."""
        missing = self._read.attendance().left_behind
        if missing:
            names = self._read.names_of(missing)
            lack = f"the run has ended without {names}, so its model may not know their data"
            logger.warning("%s", "; ".join(filter(None, (lack, self._advice()))))

    def _forget_after_rollback(self) -> None:
        """Drops the held model if the owner has discarded its lineage."""
        epoch = self._read.progress().epoch
        if epoch != self._epoch:
            self._epoch = epoch
            self._held = None
            self._digests = ()

    def _hold_model(self) -> None:
        """Holds the current model, if all members have contributed since the last one.

        When an absence is noticed, the model may already have forgotten much of that member's data.
        """
        if not self._read.have_all_merged_since(self._digests):
            return
        candidate = self._retention.candidate()
        if candidate:
            self._held = candidate
            self._digests = candidate.kept.digests

    def _advice(self) -> str:
        kept = self._retention.with_all_members
        departed = [each for each in self._read.attendance().left_behind if each.size]
        if not (kept and departed):
            return ""
        return (
            "the last model in which all members had a part is kept: "
            f"`{self._export_command} --kept {kept.version}` writes it"
        )


def _spaced(states: Sequence[KeptState], num: int, fixed: Sequence[KeptState]) -> list[KeptState]:
    """Drops the states that leave the smallest gaps, until `num` or only `fixed` ones are left."""
    kept = list(states)
    while len(kept) > num:
        droppable = [i for i, each in enumerate(kept) if each not in fixed]
        if not droppable:
            break
        # Adding `PERIOD_S` keeps every age above 0, because `_gap_without` divides by ages.
        ages_s = [max(0.0, kept[-1].taken_at - each.taken_at) + PERIOD_S for each in kept]
        del kept[min(droppable, key=partial(_gap_without, ages_s))]
    return kept


def _gap_without(ages_s: Sequence[float], index: int) -> float:
    """Returns the gap that dropping a state would leave, as the ratio of its neighbours' ages.

    The newest state is never worth dropping. The oldest is, once the next one is also older than
    `REACH_S`.
    """
    if index == len(ages_s) - 1:
        return float("inf")
    if index == 0:
        return 0.0 if ages_s[1] > REACH_S else ages_s[0]
    return ages_s[index - 1] / ages_s[index + 1]
