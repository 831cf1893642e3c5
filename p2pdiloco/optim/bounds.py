"""Bounds each contribution's norm and claimed work by comparing it with the other contributions.

The norm of an outer gradient grows at most in proportion to its steps, and at least about as their
square root. So many steps justify a large norm, and a large norm justifies many steps. The bounds
are continuous functions of the norms, as long as those are positive. If members have learning rates
of their own, each norm is first divided by the factor on its member's rates.

A contribution's *length* is its norm, corrected for its density. One that is too long for its steps
is scaled down, and one that claims too many steps for its length loses weight and counted tokens.

The comparisons use medians. A member may run several nodes, each with its own key, and all of those
together count once, as one *voice*.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from statistics import median_high
from typing import Protocol

from p2pdiloco.compress.codec import EncodedVector
from p2pdiloco.compress.sparse import DENSITY_MIN
from p2pdiloco.optim.merge import Weighting, token_weight
from p2pdiloco.planning.scaling import Counters

OTHERS_MIN = 2
"""The fewest other voices that a comparison needs. If there are only two contributions, nobody can
tell which of them is wrong."""
LENGTH_SLACK = 2.0
"""A contribution is scaled down if it is more than this many times as long as its steps explain."""
STEPS_SLACK = 3.0
"""A contribution loses weight if it claims more than this many times the steps that its length
explains."""
DENSITY_EXPONENT = 0.18
"""With error feedback, 64 times the density about doubles the norm."""


class Claim(Counters, Protocol):
    """The steps and tokens that a contribution claims, and the member that it comes from."""

    @property
    def member(self) -> int: ...
    @property
    def rate(self) -> float:
        """The factor on the member's learning rates."""


@dataclass(frozen=True, slots=True)
class Size:
    """The norm of a contribution, and the share of its values that were sent."""

    norm: float
    density: float = 1.0

    @property
    def length(self) -> float:
        """The norm, made comparable between densities."""
        return float(self.norm / self.density**DENSITY_EXPONENT)


@dataclass(frozen=True, slots=True)
class Bound:
    """How a contribution enters the merge: its scale factor, its weight and its counted tokens."""

    scale: float
    weight: float
    tokens: int


@dataclass(frozen=True, slots=True)
class Excess:
    """How far a contribution exceeds the median of the others, as three ratios.

    `length` is the ratio of its length to the length that its steps explain. `steps` is the ratio
    of its steps to the steps that its length explains. `plain_length` compares the lengths
    directly.
    """

    length: float = 1.0
    steps: float = 1.0
    plain_length: float = 1.0


def size_of(delta: EncodedVector) -> Size:
    """Returns the norm and the density of an encoded contribution."""
    return Size(delta.norm, max(DENSITY_MIN, delta.num_sent / delta.shape[0]))


def bounds_of(
    counters: Sequence[Claim], sizes: Sequence[Size], weighting: Weighting = token_weight
) -> list[Bound]:
    """Returns each contribution's bound. A plausible contribution keeps its influence."""
    bounds = []
    for part, found in zip(counters, excesses_of(counters, sizes), strict=True):
        excess = found or Excess()
        scale = LENGTH_SLACK / max(LENGTH_SLACK, excess.length)
        share = STEPS_SLACK / max(STEPS_SLACK, excess.steps)
        weight = weighting(part.tokens, part.steps)
        bounds.append(Bound(scale, share * weight, max(1, round(share * part.tokens))))
    return bounds


def excesses_of(counters: Sequence[Claim], sizes: Sequence[Size]) -> list[Excess | None]:
    """Returns each contribution's excess, or None if there are too few others to compare it with.

    A zero gradient is never used as a reference.
    """
    parts = [
        (max(1, each.steps), size.length / each.rate)
        for each, size in zip(counters, sizes, strict=True)
    ]
    references = [j for j, (_, length) in enumerate(parts) if length > 0]
    excesses = []
    for i, (steps, length) in enumerate(parts):
        voices = [[parts[j] for j in voice] for voice in voices_on(i, references, counters)]
        excesses.append(_excess(steps, length, voices))
    return excesses


def voices_on(index: int, among: Iterable[int], parts: Sequence[Claim]) -> list[list[int]]:
    """Returns the indices in `among` that contribution `index` is compared with, grouped in voices.

    Normally each other member is one voice. If there are too few other members, each other key of
    the contribution's own member is a voice. If those are too few as well, the result is empty.
    """
    members: dict[int, list[int]] = {}
    for j in among:
        members.setdefault(parts[j].member, []).append(j)
    own = [[j] for j in members.pop(parts[index].member, ()) if j != index]
    if len(members) >= OTHERS_MIN:
        return list(members.values())
    return own if len(own) >= OTHERS_MIN else []


def _excess(
    steps: int, length: float, voices: Sequence[Sequence[tuple[int, float]]]
) -> Excess | None:
    """Compares one contribution with the voices, which list the steps and lengths of others.

    Against another contribution, n times its steps explain n times its length, and n times its
    length explains n^2 times its steps. An n below 1 counts as 1.
    """

    def usual(measure: Callable[[int, float], float]) -> float:
        return median_high(median_high(measure(*part) for part in voice) for voice in voices)

    def explained_length(their_steps: int, their_length: float) -> float:
        return their_length * max(1, steps / their_steps)

    def explained_steps(their_steps: int, their_length: float) -> float:
        return their_steps * max(1, length / their_length) ** 2

    if not voices:
        return None
    return Excess(
        length / usual(explained_length),
        steps / usual(explained_steps),
        length / usual(lambda _, their_length: their_length),
    )
