"""Finds evidence of faults by comparing the contributions of a round.

A test that cannot tell makes no finding. See docs/explanation/security.md.
"""

import math
from collections.abc import Iterator, Sequence
from random import Random

import numpy as np
import numpy.typing as npt

from p2pdiloco.compress.codec import PIECE_VALUES, EncodedVector
from p2pdiloco.optim.bounds import LENGTH_SLACK, OTHERS_MIN, STEPS_SLACK, Excess, Size, excesses_of
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.lineage import Contributor
from p2pdiloco.protocol.suspicion import Finding

EVIDENCE = 0.35
"""Three findings in a row make a suspicion."""
OVERSIZED_AT, INFLATED_AT = 5.0, 6.0
LONGER_AT = 1.5
"""Norms level off in long periods, so a clearly longer contribution is never called inflated."""
PIECES_MAX = 4
"""Directions are compared on so many pieces, one at a time: 64 MiB for 64 contributors."""
STEPS_RATIO_MAX = 2.5
"""Honest members of very unlike speed hardly agree, so they are not compared."""
COSINE_MIN, DEVIATIONS_MIN = 0.015, 4.0
"""The others must agree by this cosine, and by so many standard deviations of a random one."""
HARMFUL_BELOW, HELPFUL_ABOVE = 0.2, 0.5
"""Shares of the agreement among the others."""


def size_findings(parts: Sequence[Contributor], sizes: Sequence[Size]) -> list[Finding]:
    """Tells whether lengths and claimed steps fit each other."""
    pairs = zip(parts, excesses_of(parts, sizes), strict=True)
    return [each for part, excess in pairs if excess for each in _judge(PeerId(part.peer), excess)]


def direction_findings(
    parts: Sequence[Contributor],
    sizes: Sequence[Size],
    deltas: Sequence[EncodedVector],
    rng: Random,
) -> list[Finding]:
    """Tells who disagrees with others that agree, or sends zeros while they do. All must train on
    the same data."""
    cosines, num_values = _cosines(deltas, rng)
    floor = max(COSINE_MIN, DEVIATIONS_MIN / math.sqrt(num_values))
    overlap = np.array([size.density for size in sizes]) ** 0.25  # sparser payloads agree less
    agreement = cosines / np.outer(overlap, overlap)
    present = [i for i in range(len(parts)) if cosines[i, i]]
    findings = []
    for i in present + [i for i, size in enumerate(sizes) if not size.norm]:
        others = np.array([j for j in present if j != i and _are_alike(parts[i], parts[j])])
        if len(others) < OTHERS_MIN:
            continue
        pairs = tuple(others[side] for side in np.triu_indices(len(others), 1))
        own, usual = np.median(agreement[i, others]), np.median(agreement[pairs])
        if np.median(cosines[pairs]) > floor and own < HARMFUL_BELOW * usual:
            findings.append(Finding(PeerId(parts[i].peer), "harmful", EVIDENCE))
        elif own > max(0, HELPFUL_ABOVE * usual):
            findings.append(Finding(PeerId(parts[i].peer), "harmful", -EVIDENCE))
    return findings


def _judge(peer: PeerId, excess: Excess) -> Iterator[Finding]:
    # In the warm-up a fast member also has the higher learning rate, so its steps count twice.
    speedup = excess.plain_length / excess.length if excess.length else 1.0
    if excess.length > OVERSIZED_AT * speedup:
        yield Finding(peer, "oversized", EVIDENCE)
    elif excess.length < LENGTH_SLACK:
        yield Finding(peer, "oversized", -EVIDENCE)
    if excess.steps < STEPS_SLACK or excess.plain_length > LONGER_AT:
        yield Finding(peer, "inflated", -EVIDENCE)
    elif excess.steps > INFLATED_AT:
        yield Finding(peer, "inflated", EVIDENCE)


def _are_alike(one: Contributor, other: Contributor) -> bool:
    return 1 / STEPS_RATIO_MAX <= one.steps / other.steps <= STEPS_RATIO_MAX


def _cosines(deltas: Sequence[EncodedVector], rng: Random) -> tuple[npt.NDArray[np.float64], int]:
    """The cosines of all pairs on a sample of pieces, and the number of values in that sample."""
    size = deltas[0].shape[0]
    starts = range(0, size, PIECE_VALUES)
    products, num_values = np.zeros((len(deltas), len(deltas))), 0
    for start in rng.sample(starts, min(PIECES_MAX, len(starts))):
        rows = np.empty((len(deltas), min(PIECE_VALUES, size - start)))
        for index, delta in enumerate(deltas):
            rows[index] = delta[start : start + PIECE_VALUES]
        products += rows @ rows.T
        num_values += rows.shape[1]
    norms = np.sqrt(products.diagonal())
    norms[norms == 0] = 1
    return products / np.outer(norms, norms), num_values
