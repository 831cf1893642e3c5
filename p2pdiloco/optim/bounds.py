"""Bounds each contribution's norm and claimed work by those of the others.

An outer gradient grows at most in proportion to its steps, and about as their square root at least.
So steps justify length, and length justifies steps. The result is continuous in positive norms.
All keys of a member have one voice in the medians.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from statistics import median_high
from typing import Protocol

from p2pdiloco.compress.codec import EncodedVector
from p2pdiloco.compress.sparse import DENSITY_MIN
from p2pdiloco.optim.merge import norm_of_parts, token_weight
from p2pdiloco.planning.scaling import Counters

OTHERS_MIN = 2
"""The fewest other contributions to compare with: of only two, nobody can tell which is wrong."""
LENGTH_SLACK, STEPS_SLACK = 2.0, 3.0
DENSITY_EXPONENT = 0.18
"""With error feedback, 64 times the density about doubles the norm."""


class Claim(Counters, Protocol):
    @property
    def member(self) -> int: ...


@dataclass(frozen=True, slots=True)
class Size:
    norm: float
    density: float = 1.0

    @property
    def length(self) -> float:
        """The norm, made comparable between densities."""
        return float(self.norm / self.density**DENSITY_EXPONENT)


@dataclass(frozen=True, slots=True)
class Bound:
    """The factor for a contribution's values, its weight, and the tokens that count."""

    scale: float
    weight: float
    tokens: int


@dataclass(frozen=True, slots=True)
class Excess:
    """Ratios to the median other: of length beyond what the steps explain, of steps beyond what
    the length explains, and of the length as it is."""

    length: float = 1.0
    steps: float = 1.0
    plain_length: float = 1.0


def size_of(delta: EncodedVector) -> Size:
    count = sum(each.size for each in delta.sent_values()) if delta.is_sparse else delta.shape[0]
    return Size(norm_of_parts(delta.sent_values()), max(DENSITY_MIN, count / delta.shape[0]))


def bounds_of(counters: Sequence[Claim], sizes: Sequence[Size]) -> list[Bound]:
    """Returns each contribution's bound, which leaves a plausible one exactly as it is."""
    bounds = []
    for part, found in zip(counters, excesses_of(counters, sizes), strict=True):
        excess = found or Excess()
        scale = LENGTH_SLACK / max(LENGTH_SLACK, excess.length)
        share = STEPS_SLACK / max(STEPS_SLACK, excess.steps)
        weight = share * token_weight(part.tokens, part.steps)
        bounds.append(Bound(scale, weight, max(1, round(share * part.tokens))))
    return bounds


def excesses_of(counters: Sequence[Claim], sizes: Sequence[Size]) -> list[Excess | None]:
    """Returns each contribution's excess, or None where there are too few others. A zero gradient
    is no measure for anybody."""
    parts = [(max(1, each.steps), size.length) for each, size in zip(counters, sizes, strict=True)]
    measures = [j for j, (_, length) in enumerate(parts) if length > 0]
    return [
        _excess(*part, [[parts[j] for j in voice] for voice in voices_on(i, measures, counters)])
        for i, part in enumerate(parts)
    ]


def voices_on(index: int, among: Iterable[int], parts: Sequence[Claim]) -> list[list[int]]:
    """Returns the parts that one is compared with, as one list for each other member. If those are
    too few, each other key of its own member is a voice. If these are too, there is none."""
    members: dict[int, list[int]] = {}
    for j in among:
        members.setdefault(parts[j].member, []).append(j)
    own = [[j] for j in members.pop(parts[index].member, ()) if j != index]
    return next((each for each in ([*members.values()], own) if len(each) >= OTHERS_MIN), [])


def _excess(
    steps: int, length: float, voices: Sequence[Sequence[tuple[int, float]]]
) -> Excess | None:
    def usual(measure: Callable[[int, float], float]) -> float:
        return median_high(median_high(measure(*part) for part in voice) for voice in voices)

    if not voices:
        return None
    return Excess(
        length / usual(lambda num, theirs: theirs * max(1, steps / num)),
        steps / usual(lambda num, theirs: num * max(1, length / theirs) ** 2),
        length / usual(lambda _, theirs: theirs),
    )
