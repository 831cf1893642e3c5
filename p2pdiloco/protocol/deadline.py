"""Moves the end of a run, so that its model is exported by a deadline (`train --until`).

Members know no deadline. Their run ends after a number of tokens, towards which the learning rates
decay. The bootstrap peer keeps amending that number to what the members can train at their measured
speed, so the last amendment holds while that peer is away.

    command         training stops                                                     deadline
       |── training ──────|── last merges ──|── evaluation ──|── export ──|── margin ──|

If one of these phases is late nevertheless, the waits for members and the evaluation are cut short
in favour of the export. Training is cut off once its last merges are late by a third of the margin.
The evaluation is sized to leave two thirds of it, and is skipped once only one third is left.

`Countdown` makes these decisions. A *move* is an amendment that it has caused, and an argument
`moves` maps the order number of each to the end that it set. With that, the functions below tell
the *planned end*, which the owner has chosen, from the end in force. The last functions forecast
how much of a run fits before a deadline.
"""

import math
from bisect import bisect_left
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from enum import Enum, auto

from p2pdiloco.planning.duration import CLOSING_S, Work, forecast_duration
from p2pdiloco.planning.evaluation import RESULT_SHARE
from p2pdiloco.protocol.learning.speed import ROUGH_S
from p2pdiloco.protocol.learning.steering import DECAYED_SHARE
from p2pdiloco.protocol.signed.orders import Amendment, Order, OrderLog, Rollback, Roster, Start

MARGIN_SHARE = 0.015
"""The share of the time until the deadline that is left over, for errors in the forecasts."""
MARGIN_S_MIN = 10.0
WAIT_SHARE = 0.1
"""The learners wait for members, and the first amendment for their speeds, for at most this share
of the time."""
RESULT_SHARE_MAX = 2 * RESULT_SHARE
"""The evaluation at the end gets at most this share of the time from the first step on."""
TOLERANCE = 0.04
"""The end is not moved while the time to reach it is off by at most this share."""
AMENDMENT_SPACING = 0.005
"""Amendments lie at least this share of the remaining time apart. However the speeds jump, a night
then uses less than a quarter of the orders that a run can have."""


@dataclass(frozen=True, slots=True)
class MoveEnd:
    """Amend the run to end after these tokens, or at its planned end if they are None."""

    tokens: int | None


class Hurry(Enum):
    """What the end of the run skips in order to meet the deadline."""

    PARTNERS = auto()
    """The wait for silent or unknown members that may hold a newer model."""
    EVERYTHING = auto()
    """That wait, and the evaluation. Unwitnessed work is checked all the same."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Facts:
    """What the bootstrap peer knows of the run."""

    planned_end: int | None
    """The end that the run would have without the deadline."""
    end_tokens: int | None
    """The end that is in force."""
    tokens_merged: int = 0
    newest_tokens: int = 0
    """The tokens in the fragment that was merged last, which the other fragments still lack."""
    tokens_per_s: float = 0.0
    is_speed_measured: bool = True
    awaits_members: bool = False
    """Whether the learners wait, for the start or for a member with its own data."""
    is_ending: bool = False
    merging_s: float = 0.0
    """The time from the last step until the final model is merged."""
    result_s: float = 0.0
    """The time that the evaluation of the final model will take."""

    @property
    def has_decayed(self) -> bool:
        """Whether the run is so near its end that little is lost by ending it now."""
        return self.newest_tokens >= DECAYED_SHARE * (self.end_tokens or math.inf)


class Countdown:
    """Decides on the owner's orders for one deadline. Times are Unix timestamps.

    `set_at` is when the owner gave the deadline, and `export_s` the time that the export takes.
    """

    def __init__(self, set_at: float, due_at: float, export_s: float) -> None:
        self._began_at = set_at
        """When the training has begun, or the latest time at which it had not."""
        self._due_at = due_at
        self._export_s = export_s
        self._total_s = due_at - set_at
        self._margin_s = margin_s(self._total_s)
        self._newest_tokens: int | None = None
        self._merged_at = set_at
        """Since when the members have trained beyond `Facts.newest_tokens`."""
        self._amended_at = -math.inf
        self._asked_at: float | None = None
        self._waited_s = 0.0
        self._has_cut_off = False
        """Whether the run was ended short of its tokens, which absent members may have trained."""

    def next_order(self, facts: Facts, now: float) -> Start | MoveEnd | None:
        """Returns the order to give now, if any. It must be called every few seconds."""
        self._count_time(facts, now)
        training_s = self._training_s(facts, now)
        if facts.is_ending:
            return None
        if facts.awaits_members:
            is_wait_over = self._waited_s >= WAIT_SHARE * self._total_s
            return Start() if is_wait_over or training_s <= 0 else None
        end = self._end_that_fits(facts, training_s, now)
        if end is None:
            return None
        # An end at or beyond the planned one is ordered as None, which restores the planned end.
        tokens = end if end < (facts.planned_end or math.inf) else None
        if (tokens or facts.planned_end) == facts.end_tokens:
            return None
        self._amended_at = now
        return MoveEnd(tokens)

    def hurry(self, facts: Facts, now: float) -> Hurry | None:
        """Returns what to skip at the run's end. Nothing is skipped once the deadline is missed."""
        if now > self._due_at:
            return None
        if now >= self._due_at - self._export_s - self._margin_s / 3:
            return Hurry.EVERYTHING
        is_trained = facts.is_ending and not self._has_cut_off
        return Hurry.PARTNERS if is_trained and self._training_s(facts, now) <= 0 else None

    def time_left_s(self, now: float) -> float:
        """Returns the time until the evaluation should be over, unless the deadline is missed."""
        if now > self._due_at:
            return math.inf
        return max(0.0, self._due_at - self._export_s - 2 * self._margin_s / 3 - now)

    def _count_time(self, facts: Facts, now: float) -> None:
        is_idle = facts.awaits_members or not facts.tokens_per_s
        if is_idle and not facts.tokens_merged:
            self._began_at = now
        if facts.newest_tokens != self._newest_tokens or is_idle:
            self._newest_tokens = facts.newest_tokens
            self._merged_at = now
        if facts.awaits_members and self._asked_at is not None:
            self._waited_s += now - self._asked_at
        self._asked_at = now

    def _training_s(self, facts: Facts, now: float) -> float:
        """Returns the time until the last step, which is negative after it."""
        result_s = min(facts.result_s, RESULT_SHARE_MAX * (self._due_at - self._began_at))
        finishing_s = facts.merging_s + CLOSING_S + result_s + self._export_s
        return self._due_at - self._margin_s - finishing_s - now

    def _end_that_fits(self, facts: Facts, training_s: float, now: float) -> int | None:
        """Returns the tokens that the run reaches in `training_s`, or None to keep its end."""
        slack_s = self._margin_s / 3
        earliest = max(1, facts.tokens_merged)
        if training_s + facts.merging_s + slack_s < 0:  # The last merges should be over by now.
            self._has_cut_off |= not facts.has_decayed
            return earliest
        can_wait_for_speeds = WAIT_SHARE * training_s > ROUGH_S
        if not facts.tokens_per_s or (can_wait_for_speeds and not facts.is_speed_measured):
            return None
        if now < self._amended_at + AMENDMENT_SPACING * (self._due_at - now):
            return None
        end = facts.newest_tokens + facts.tokens_per_s * (now - self._merged_at + training_s)
        if facts.planned_end and facts.planned_end <= end:
            return facts.planned_end
        error_s = abs(end - (facts.end_tokens or math.inf)) / facts.tokens_per_s
        if error_s <= max(slack_s, TOLERANCE * training_s):
            return None
        return max(earliest, round(end))


def margin_s(total_s: float) -> float:
    """Returns how long before a deadline, which is `total_s` ahead, the export is meant to end."""
    return max(MARGIN_S_MIN, MARGIN_SHARE * total_s)


def owners_end(orders: Iterable[Order], moves: Mapping[int, int | None]) -> int | None:
    """Returns `Amendment.end_tokens` as it would be without the amendments for a deadline.

    Every amendment repeats the settings of the earlier ones. The owner has therefore chosen an end
    only where an amendment that is not a move changes it.
    """
    wanted = in_force = None
    for order in orders:
        if isinstance(order.body, Amendment):
            if order.body.end_tokens != in_force and not is_move(order, moves):
                wanted = order.body.end_tokens
            in_force = order.body.end_tokens
    return wanted


def planned_end(
    orders: Iterable[Order], moves: Mapping[int, int | None], roster: Roster, spec_end: int | None
) -> int | None:
    """Returns the tokens after which the run would end without any deadline, if it has an end."""
    amendment = Amendment(end_tokens=owners_end(orders, moves))
    return amendment.end_instead_of(roster.end_tokens or spec_end)


def amendment_to_move(
    log: OrderLog, moves: Mapping[int, int | None], spec_end: int | None, tokens: int | None
) -> Amendment | None:
    """Returns the amendment that ends the run after `tokens`, or else at its planned end.

    The planned end holds if `tokens` is None or later. The result is None if the run has that end
    already, or was ended by `finish`.
    """
    planned = planned_end(log.orders, moves, log.roster, spec_end)
    is_earlier = tokens is not None and (planned is None or tokens < planned)
    end = tokens if is_earlier else owners_end(log.orders, moves)
    amendment = replace(log.amendment, end_tokens=end)
    return None if amendment == log.amendment or log.has_finish else amendment


def is_overruled(orders: Iterable[Order], moves: Mapping[int, int | None], due_at: float) -> bool:
    """Returns whether the owner has amended the run or rolled it back since the deadline passed."""
    later = (each for each in orders if each.issued_at > due_at and not is_move(each, moves))
    return any(isinstance(order.body, Amendment | Rollback) for order in later)


def is_move(order: Order, moves: Mapping[int, int | None]) -> bool:
    """Returns whether the order is one of the amendments for a deadline."""
    if not isinstance(order.body, Amendment):
        return False
    return (order.number, order.body.end_tokens) in moves.items()


def least_total_s(work: Work) -> float:
    """Forecasts the time for the shortest run that is worth starting, which has one merge."""
    needed_s = forecast_duration(replace(work, steps_s=min(work.steps_s, work.period_s))).total_s
    return max(needed_s + MARGIN_S_MIN, needed_s / (1 - MARGIN_SHARE))


def share_that_fits(work: Work, total_s: float) -> float:
    """Forecasts the share of the run's steps that a deadline leaves, in whole thousandths."""
    allowed_s = total_s - margin_s(total_s)

    def is_too_long(thousandths: int) -> bool:
        shortened = replace(work, steps_s=work.steps_s * thousandths / 1000)
        return forecast_duration(shortened).total_s > allowed_s

    return bisect_left(range(1, 1001), True, key=is_too_long) / 1000


def amount_of_run(
    tokens: float, planned: int | None, epoch_tokens: int | None, unit: str = "token"
) -> str:
    """Describes a part of a run, as in "1.4 of the 3 epochs" or "40 % of the data"."""
    if not epoch_tokens:
        return f"{tokens:,.0f}{f' of the {planned:,}' if planned else ''} {unit}s"
    epochs = tokens / epoch_tokens
    if epochs < 0.995:
        return f"{100 * epochs:.2g} % of the data"
    of_planned = f" of the {round(planned / epoch_tokens, 2):,.10g}" if planned else ""
    return f"{epochs:,.1f}{of_planned} epochs"
