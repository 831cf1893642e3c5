"""Gives the orders that end a run by the deadline of `train --until`.

`Start` begins the run without the missing members, and `MoveEnd` amends its end to the tokens that
fit. `Countdown` in `protocol/deadline.py` decides on both, from the facts that `DeadlineKeeper`
gathers. `DeadlineSigner` signs and saves them.

Unlike a command's order, one for a deadline is given even if it cannot be saved, since a full disk
must not keep the run from ending in time. It is saved once there is room.
"""

import asyncio
import logging
import statistics
import time
from collections.abc import Mapping
from typing import Protocol

from p2pdiloco.limits.times import instant_text
from p2pdiloco.node import Node
from p2pdiloco.planning.duration import export_s
from p2pdiloco.protocol.deadline import (
    Countdown,
    Facts,
    Hurry,
    MoveEnd,
    amendment_to_move,
    amount_of_run,
    is_overruled,
    planned_end,
)
from p2pdiloco.protocol.events import PartnersGivenUp
from p2pdiloco.protocol.signed.orders import Amendment, Order, OrderBody, OrderLog, Start
from p2pdiloco.spec import RunSpec
from p2pdiloco.views import OrdersView
from p2pdiloco_daemon.owner.bootstrap_peer.context import BootstrapPeerOptions
from p2pdiloco_daemon.owner.bootstrap_peer.files.deadline_file import (
    TimeLimit,
    keep_moves,
    read_deadline_file,
)
from p2pdiloco_daemon.owner.bootstrap_peer.files.directory import Outage
from p2pdiloco_daemon.status import whole_run
from p2pdiloco_daemon.training.shell.node_shell import NodeShell

POLL_S = 2.0
NEWS_SHARE = 0.15
"""The owner is told again how much fits once that has changed by this share."""

logger = logging.getLogger(__name__)


class Signer(Protocol):
    """Signs the owner's orders, and hands them to the core."""

    @property
    def moves(self) -> Mapping[int, int | None]:
        """The end in tokens that each amendment for a deadline has set, by the order's number."""

    async def give(self, order: Start | MoveEnd) -> bool:
        """Returns whether a new order was given."""

    async def save(self) -> None:
        """Tries again to save the orders that were given."""


class Result(Protocol):
    """The evaluation at the end of the run."""

    def expected_result_s(self) -> float: ...

    def skip_evaluation(self) -> None: ...


class DeadlineKeeper:
    """Follows the members' speeds, amends the end, and tells the owner how much of the run fits."""

    def __init__(
        self, limit: TimeLimit, spec: RunSpec, shell: NodeShell, signer: Signer, result: Result
    ) -> None:
        deadline = limit.deadline
        self._countdown = Countdown(deadline.set_at, deadline.due_at, export_s(limit.work))
        self._due_at = deadline.due_at
        self._is_met = limit.is_met
        self._spec = spec
        self._shell = shell
        self._signer = signer
        self._result = result
        self._told_end: int | None = None

    async def run(self) -> None:
        """Runs until the owner overrules a deadline that has passed."""
        if self._is_met:  # The command is repeated for its result, and waits for nobody again.
            self._shell.post(PartnersGivenUp())
        while True:
            await asyncio.sleep(POLL_S)
            await self._signer.save()
            if is_overruled(self._orders().orders, self._signer.moves, self._due_at):
                return
            now = self._shell.wall_clock()
            facts = self._facts()
            order = self._countdown.next_order(facts, now)
            if order and await self._signer.give(order):
                self._tell(order, facts)
            hurry = self._countdown.hurry(facts, now)
            if hurry:  # The end no longer waits for silent members that may hold a newer model.
                self._shell.post(PartnersGivenUp())
            if hurry is Hurry.EVERYTHING:
                self._result.skip_evaluation()

    def time_left_s(self) -> float:
        """Returns the time that is left for training and evaluating."""
        return self._countdown.time_left_s(self._shell.wall_clock())

    def status(self) -> whole_run.Deadline:
        """Returns the deadline and what it leaves of the run, for the status page."""
        words = self._due_text()
        end = self._shell.node.read.progress().end_tokens
        planned = self._planned_end()
        if end and end != planned:
            words += f", which leaves time for {self._amount(end, planned)}"
        return whole_run.Deadline(due_at=self._due_at, words=words)

    def _facts(self) -> Facts:
        node = self._shell.node
        progress = node.read.progress()
        speed = node.read.speed()
        return Facts(
            planned_end=self._planned_end(),
            end_tokens=progress.end_tokens,
            tokens_merged=progress.tokens_merged,
            newest_tokens=_newest_tokens(node),
            tokens_per_s=speed.tokens_per_s,
            is_speed_measured=speed.is_measured,
            awaits_members=progress.awaits_start or bool(node.read.attendance().why_waiting),
            is_ending=progress.is_ending,
            merging_s=node.read.rounds().period_s,
            result_s=self._result.expected_result_s(),
        )

    def _orders(self) -> OrdersView:
        return self._shell.node.read.orders()

    def _planned_end(self) -> int | None:
        log = self._orders()
        return planned_end(log.orders, self._signer.moves, log.roster, self._spec.end_tokens)

    def _tell(self, order: Start | MoveEnd, facts: Facts) -> None:
        due = self._due_text()
        match order:
            case Start():
                news = f"to be done by {due}, the run goes ahead without those who are missing"
            case MoveEnd(None):
                self._told_end = None
                news = f"at the members' present speed, the whole run is done by {due}"
            case MoveEnd(int(end)) if end <= max(1, facts.tokens_merged):
                news = f"no more training fits before {due}, so the run ends now"
                if not facts.has_decayed:
                    news += "; unless others have trained on, its learning rate has not decayed"
            case MoveEnd(int(end)):
                if self._told_end and abs(end - self._told_end) < NEWS_SHARE * self._told_end:
                    return
                self._told_end = end
                amount = self._amount(end, facts.planned_end)
                news = f"at the members' present speed, the deadline {due} leaves time for {amount}"
        self._shell.tell(news, logger, is_essential=True)

    def _amount(self, tokens: int, planned: int | None) -> str:
        assert self._spec.genesis
        epoch_tokens = self._orders().roster.epoch_tokens or self._spec.genesis.epoch_tokens
        return amount_of_run(tokens, planned, epoch_tokens, self._spec.traits.unit)

    def _due_text(self) -> str:
        return instant_text(self._due_at, self._shell.wall_clock(), None)


class DeadlineSigner:
    """The `Signer` of the owner's node. The constructor blocks."""

    def __init__(self, options: BootstrapPeerOptions, shell: NodeShell) -> None:
        self.moves = read_deadline_file(options.directory).moves
        self._options = options
        self._files = options.owner_files
        self._shell = shell
        self._unsaved: list[Order] = []
        self._signing = Outage("cannot give an order, so the run may miss its deadline")
        self._saving = Outage("the orders for the deadline hold, but cannot be saved yet")

    async def give(self, order: Start | MoveEnd) -> bool:
        """Returns whether a new order was given. A failure is logged."""
        with self._signing:
            signed = await asyncio.to_thread(self._sign, order)
            if signed:
                self._shell.take_orders([signed])
                return True
        return False

    async def save(self) -> None:
        """Saves the orders that the disk has refused so far, if there are any."""
        if self._unsaved:
            await asyncio.to_thread(self._save_again)

    def _sign(self, order: Start | MoveEnd) -> Order | None:
        with self._files.locked():
            log = self._log()
            body = self._body_of(order, log)
            if body is None:
                return None
            signed = log.issue(body, time.time(), self._options.owner.sign)
            if isinstance(body, Amendment):
                self.moves = {**self.moves, signed.number: body.end_tokens}
            self._unsaved.append(signed)
            with self._saving:
                self._write(log)
        return signed

    def _body_of(self, order: Start | MoveEnd, log: OrderLog) -> OrderBody | None:
        """Returns what is to be signed, or None if that would change nothing."""
        if isinstance(order, MoveEnd):
            spec_end = self._options.signed.spec.end_tokens
            return amendment_to_move(log, self.moves, spec_end, order.tokens)
        return None if log.orders and log.orders[-1].body == order else order

    def _log(self) -> OrderLog:
        log = self._files.orders()
        for order in self._unsaved:
            log.add(order)
        return log

    def _save_again(self) -> None:
        with self._saving, self._files.locked():
            self._write(self._log())

    def _write(self, log: OrderLog) -> None:
        # The moves are written first. After a crash in between, an amendment that they did not
        # list would be taken for an end that the owner has chosen.
        keep_moves(self._options.directory, self.moves)
        self._files.keep(log)
        self._unsaved.clear()


def _newest_tokens(node: Node) -> int:
    """Returns the tokens of the fragment that was merged last.

    A peer that has been away takes a while to catch up, so it takes the median of the members'
    counts if that is higher than its own.
    """
    own = max(head.tokens_total for head in node.read.heads())
    heartbeats = node.read.ready_heartbeats().values()
    heard = [max(head.tokens_total for head in each.heads) for each in heartbeats]
    newest = node.config.initial_tokens + max(own, statistics.median_low(heard or [0]))
    return max(node.read.progress().tokens_merged, newest)
