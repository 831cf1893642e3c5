"""The schedule of rounds: when one is due, may be put off, and may wait.

Self-clocking: a period is H inner steps of the *median* ready learner, counted per fragment since
its last receipt, so slow learners do not hold the swarm and fast ones do not empty it. The first
rounds are staggered, fragment p at step (p + 1) H / P, and a launch floor keeps them apart
afterwards (Decoupled DiLoCo 1.2 and 1.4, where t_p spreads fragments over the period).

Where the run leaves slack, a round may be put off by so many steps (`policies.py` says when it is).
Fixed rounds then keep appointments, H steps apart: the last merge's *offset* from its own shortens
the next period. So a period has between H - slack and H + slack steps, and H on average, whatever
the policy; and since the offset follows from the lineage's records, all nodes see one window.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import accumulate
from typing import NamedTuple

FLOOR_SHARE = 0.5
"""Launches may come twice as fast as H steps / P, to catch up after a pause, not faster."""
FLOOR_SHARE_FULL = 0.85
"""The same where payloads fill the links, since the rules of 0.4. Two rounds that begin in one step
delay each other, and then stay together."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SyncTimes:
    """The symbols of Decoupled DiLoCo: H, P, tau, K, gamma."""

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
    """An exponential moving average that gives a new sample `weight`; None before the first."""

    value: float | None = None
    weight: float = 0.5

    def add(self, sample: float) -> None:
        before = sample if self.value is None else self.value
        self.value = (1 - self.weight) * before + self.weight * sample


@dataclass
class Clocks:
    """xi_quorum and xi_sync, in seconds, as this synchronizer has seen them."""

    quorum_s: Average = field(default_factory=Average)
    sync_s: Average = field(default_factory=Average)


def self_weighted_median(amounts: Sequence[float], share: float = 0.5) -> float:
    """Returns the largest amount that, with all larger ones, makes up this share of the sum."""
    ordered, part = sorted(amounts, reverse=True), share * sum(amounts)
    return next(
        each for each, sum_ in zip(ordered, accumulate(ordered), strict=True) if sum_ >= part
    )


def steps_due(times: SyncTimes, fragment: int, version: int) -> int:
    """Returns the inner steps since the receipt of `version` after which the next is due."""
    if version > 0:
        return times.inner_steps
    return max(1, (fragment + 1) * times.inner_steps // times.num_fragments)


class Window(NamedTuple):
    """Inner steps since receipt: the next round comes from `opens` on, and by `closes`."""

    opens: int
    closes: int


def window(times: SyncTimes, fragment: int, version: int, offset: int) -> Window:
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
    """Whether the next round is due. `steps` has each ready learner's steps on this version, or 0
    if it has not received it."""
    return has_median_done(steps, window(times, fragment, version, offset).opens)


def has_median_done(steps: Sequence[int], due: int) -> bool:
    behind = sum(num < due for num in steps)
    return behind <= (len(steps) - 1) // 2 if steps else False


DEFERRING_SHARE = 0.125
"""The share of learners beyond which requests put a round off; of under eight, one does."""


def is_put_off(window: Window, steps: Sequence[int], defers: Sequence[bool]) -> bool:
    """Whether the round waits, given each ready learner's steps and request for time. The window
    closes with the median learner's steps, so that a slow or stalled one cannot prolong it."""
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
"""The cap in steps, where steps are slow: a learner reports only between two steps."""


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
