"""The schedule of rounds: when a round is due, how far it may be put off, and its grace window.

A period is H inner steps of the median ready learner, counted for each fragment since the learner
last received it. Slow learners therefore do not hold up the swarm, and fast ones do not trigger
rounds for which the others have nothing.

The first rounds are staggered, with fragment p of P due at step (p + 1) H / P. Afterwards, a least
time between two openings (`launch_floor_s`) keeps them apart. See Decoupled DiLoCo 1.2 and 1.4,
where t_p spreads the fragments over the period.

A round may be put off by up to `sync.slack_steps`; `policies.py` decides when it is. Fixed rounds
then make up for the delay: the offset by which the last merge was behind schedule shortens the next
period. Whatever the policy, a period thus has between H - slack and H + slack steps, and H on
average. The offset follows from the lineage's records, so all nodes see the same window.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import accumulate
from typing import NamedTuple

FLOOR_SHARE = 0.5
"""Rounds open at least this share of H / P steps apart, which lets them catch up after a pause."""
FLOOR_SHARE_FULL = 0.85
"""Replaces `FLOOR_SHARE` where payloads fill the links.

Two rounds that begin in the same step delay each other, and then stay together.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class SyncTimes:
    """The settings that time the rounds. Decoupled DiLoCo calls them H, P, tau, K and gamma."""

    inner_steps: int
    num_fragments: int
    overlap_steps: int
    quorum: int
    grace_factor: float
    slack_steps: int = 0
    """The most steps by which a round may be put off; less than H."""
    grace_least_s: float = 0.0
    """The minimum grace window, for runs whose learners are idle until the merge anyway."""


@dataclass
class Average:
    """An exponential moving average. Its `value` is None until the first sample."""

    value: float | None = None
    weight: float = 0.5

    def add(self, sample: float) -> None:
        before = sample if self.value is None else self.value
        self.value = (1 - self.weight) * before + self.weight * sample


@dataclass
class Clocks:
    """The usual times for reaching a quorum and for a sync, as this synchronizer has seen them.

    Decoupled DiLoCo calls them xi_quorum and xi_sync.
    """

    quorum_s: Average = field(default_factory=Average)
    sync_s: Average = field(default_factory=Average)


def self_weighted_median(amounts: Sequence[float], share: float = 0.5) -> float:
    """Returns the largest amount that, with all larger ones, makes up this share of the sum."""
    ordered = sorted(amounts, reverse=True)
    needed = share * sum(amounts)
    running_sums = zip(ordered, accumulate(ordered), strict=True)
    return next(amount for amount, total in running_sums if total >= needed)


def steps_due(times: SyncTimes, fragment: int, version: int) -> int:
    """Returns the inner steps since the receipt of `version` after which the next is due."""
    if version > 0:
        return times.inner_steps
    return max(1, (fragment + 1) * times.inner_steps // times.num_fragments)


class Window(NamedTuple):
    """The range of steps, counted since the last receipt, in which the next round must come."""

    opens: int
    closes: int


def window(times: SyncTimes, fragment: int, version: int, offset: int) -> Window:
    """Returns the window of the round after `version`, moved earlier by `offset` steps."""
    opens = max(1, steps_due(times, fragment, version) - offset)
    return Window(opens, opens + times.slack_steps)


def next_offset(
    times: SyncTimes, fragment: int, version: int, offset: int, period_steps: int
) -> int:
    """Returns by how many steps `version` was behind schedule, given the previous `offset`."""
    late = period_steps - steps_due(times, fragment, version - 1) + offset
    return min(max(late, 0), times.slack_steps)


def is_due(
    times: SyncTimes, fragment: int, version: int, steps: Sequence[int], offset: int = 0
) -> bool:
    """Returns whether the next round is due.

    `steps` has each ready learner's steps on this version, or 0 if it has not received the version.
    """
    return has_median_done(steps, window(times, fragment, version, offset).opens)


def has_median_done(steps: Sequence[int], due: int) -> bool:
    """Returns whether the median learner has taken at least `due` steps."""
    behind = sum(num < due for num in steps)
    return behind <= (len(steps) - 1) // 2 if steps else False


DEFERRING_SHARE = 0.125
"""A round is put off if more than this share of the learners ask, which is one of up to seven."""


def is_put_off(window: Window, steps: Sequence[int], defers: Sequence[bool]) -> bool:
    """Returns whether the round waits, given each ready learner's steps and request for time.

    The window closes by the median learner's steps, so a slow or stalled learner cannot prolong it.
    """
    asking = sum(asks and num < window.closes for num, asks in zip(steps, defers, strict=True))
    return asking > DEFERRING_SHARE * len(steps) and not has_median_done(steps, window.closes)


def launch_floor_s(
    times: SyncTimes, step_s: float, num_owned: int, share: float = FLOOR_SHARE
) -> float:
    """Returns the least time between two launches of a synchronizer of `num_owned` fragments."""
    return share * times.inner_steps * step_s / max(1, num_owned)


GRACE_UNKNOWN_S = 1.0
"""The longest grace window until xi_sync has been measured."""

GRACE_UNKNOWN_STEPS = 2
"""With slow steps, that window may last this many steps, as learners report only between steps."""


def grace_s(times: SyncTimes, step_s: float, quorum_s: float, sync_s: float | None) -> float:
    """Returns the grace window of Eq. 3: gamma * (tau xi_step - xi_quorum - xi_sync), at least 0.

    Our xi_step is the median ready learner's, not the slowest: periods are counted in median steps,
    and a laptop that needs a minute for a step must not hold a GPU's merges for a minute.
    """
    slack = times.overlap_steps * step_s - quorum_s - (sync_s or 0.0)
    grace = times.grace_factor * max(0.0, slack)
    if sync_s is None:
        grace = min(grace, max(GRACE_UNKNOWN_S, GRACE_UNKNOWN_STEPS * step_s))
    return max(grace, times.grace_least_s)
