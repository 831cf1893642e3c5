"""Gives each member that has its own data a learning rate of its own.

On one machine, rows that are learnt stop pulling on the model. In a swarm, clipping and Adam give
every member a step of the same length, however well its data is learnt, so the fastest machine
would decide what the model learns. Each member therefore multiplies its learning rates by

    want / (the mean of all wants, weighted by speed), where want = norm / sqrt(speed).

`norm` is the norm of its gradient before clipping. The swarm's mean rate stays the same, and so do
the rates of equal members whose data is alike.

Nobody can verify a norm or a speed. Both count only within a range around their median, and all
keys of an invite together count as one member.

Whatever one liar claims, the factor of a single honest member stays between 0.4 and 3.35. That of
two equal ones stays between 0.7 and 2.4, of three between 0.8 and 2, and of nine between 0.9 and
1.35.

The bounds of a robust merge allow for each member's factor. A member that skips rounds for its slow
uplink still has less influence. Data that cannot be learnt, such as random labels, may keep a high
norm and so a high rate; that is not measured.
"""

import math
from collections.abc import Iterable
from statistics import fmean, median_high
from typing import NamedTuple

FACTOR_MAX = 4.0
FACTOR_MIN = 1 / FACTOR_MAX
FACTOR_LEVELS = 20
"""A factor is a multiple of one over this, so that a learner is not sent a command at each step."""
NORM_RATIO_MAX = 2.0
"""A norm counts up to this multiple of the median. A higher one would lower the others' rates."""
NORM_RATIO_MIN = 1 / 4
SPEED_RATIO_MAX = 4.0
"""A speed counts within this factor of the median."""


class Need(NamedTuple):
    """What one key says about its learner. Both numbers are positive."""

    invite: str
    norm: float
    speed: float


def member_factor(own: Need, others: Iterable[Need]) -> float:
    """Returns the factor on the learning rates of the key that has the need `own`."""
    invites: dict[str, list[Need]] = {}
    for need in (own, *others):
        invites.setdefault(need.invite, []).append(need)
    groups = list(invites.values())
    usual_norm = median_high(median_high(need.norm for need in keys) for keys in groups)
    usual_speed = median_high(median_high(need.speed for need in keys) for keys in groups)

    def speed_of(need: Need) -> float:
        return _clamped(need.speed / usual_speed, 1 / SPEED_RATIO_MAX, SPEED_RATIO_MAX)

    def want_of(need: Need) -> float:
        norm = _clamped(need.norm / usual_norm, NORM_RATIO_MIN, NORM_RATIO_MAX)
        return norm / math.sqrt(speed_of(need))

    wants = [want_of(need) for keys in groups for need in keys]
    weights = [speed_of(need) / len(keys) for keys in groups for need in keys]
    factor = _clamped(want_of(own) / fmean(wants, weights), FACTOR_MIN, FACTOR_MAX)
    return round(FACTOR_LEVELS * factor) / FACTOR_LEVELS


def _clamped(value: float, least: float, most: float) -> float:
    return min(most, max(least, value))
