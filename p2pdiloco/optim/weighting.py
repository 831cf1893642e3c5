"""The weights of the contributions in a merge, for each value of `sync.weighting`.

On shared data any token is as good as another, so a member counts by its tokens. With members' own
data, that would let speed decide whose data is learnt. The weighting `members` follows FedNova
(arXiv 2007.07481) instead: it divides each outer gradient by its steps, and weights it by the size
of its member's data. Ours differs in two points:

- The weights sum to 1, so a merge stands for the harmonic mean of the steps. FedNova lengthens it
  to their arithmetic mean, which enlarges the noise of a slow member. `outer_gain` goes half of
  that way.
- A size counts by its square root, and within narrow limits.
"""

import math
from collections.abc import Iterable, Sequence
from statistics import median
from typing import Protocol

from p2pdiloco.optim.merge import token_weight
from p2pdiloco.planning.scaling import Counters, Weighting

STEPS_FACTOR_MAX = 4
"""Few steps give a contribution at most this many times the weight of one with the median steps.

A very short one is mostly noise, and a false claim of one step must not take all the weight.
"""
SIZE_FACTOR_MAX = 1.5
"""The size of a member's data raises or lowers its weight by at most this factor.

Nobody can verify a size, and a small file is to be learnt too.
"""


class Counts(Counters, Protocol):
    """The steps and tokens of a contribution, and the examples that its member has announced."""

    @property
    def examples(self) -> int: ...
    @property
    def member(self) -> int: ...


def weights_of(parts: Sequence[Counts], weighting: Weighting) -> list[float]:
    """Returns the weight of each contribution. Only their ratios matter."""
    if weighting == "tokens":
        return [token_weight(part.tokens, part.steps) for part in parts]
    fewest = _median_member((part.member, part.steps) for part in parts) / STEPS_FACTOR_MAX
    factors = zip(parts, size_factors(parts), strict=True)
    return [factor / max(1, fewest, part.steps) for part, factor in factors]


def size_factors(parts: Sequence[Counts]) -> list[float]:
    """Returns each weight's factor for the size of the data. An unknown size is the median."""
    usual = _median_member((part.member, part.examples) for part in parts if part.examples)
    roots = [math.sqrt((part.examples or usual) / usual) for part in parts]
    return [min(SIZE_FACTOR_MAX, max(1 / SIZE_FACTOR_MAX, root)) for root in roots]


def outer_gain(parts: Sequence[Counts], weighting: Weighting) -> float:
    """Returns the factor on the outer step that makes up for the shortening of fast members' work.

    It is the square root of the steps' arithmetic mean over their harmonic mean, and so 1 for equal
    members. Steps count within `STEPS_FACTOR_MAX` of the median, which limits a false claim. Every
    replica must get the same bits, so this uses only operations that IEEE 754 defines exactly.
    """
    if weighting == "tokens" or not parts:
        return 1.0
    claimed = _value_of_each_member((part.member, max(1, part.steps)) for part in parts)
    fewest = median(claimed) / STEPS_FACTOR_MAX
    most = median(claimed) * STEPS_FACTOR_MAX
    steps = [min(most, max(fewest, each)) for each in claimed]
    arithmetic_mean = math.fsum(steps) / len(steps)
    harmonic_mean = len(steps) / math.fsum(1 / each for each in steps)
    return math.sqrt(arithmetic_mean / harmonic_mean)


def _median_member(claims: Iterable[tuple[int, int]]) -> float:
    """Returns the median of (member, value) pairs, in which all keys of a member count once."""
    values = _value_of_each_member(claims)
    return median(values) if values else 1.0


def _value_of_each_member(claims: Iterable[tuple[int, int]]) -> list[float]:
    """Returns the median of each member's values, given (member, value) pairs."""
    values: dict[int, list[int]] = {}
    for member, value in claims:
        values.setdefault(member, []).append(value)
    return [median(each) for each in values.values()]
