"""Finds evidence of faults by comparing the contributions of a round.

There are three tests. `size_findings` compares lengths and claimed steps, as `bounds.py` measures
them. `direction_findings` compares directions by their cosines, and `Responses` compares how the
contributions have changed since an earlier round. In the last two, a member's *agreement* is its
median cosine with the *voices*, which are the other members, each counted once (`voices_on`).

A `Finding` with a positive weight is evidence against a peer, and one with a negative weight is
evidence in its favor. An inconclusive test produces none. See docs/explanation/security.md.
"""

import math
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from random import Random
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from p2pdiloco.compress.codec import PIECE_VALUES, EncodedVector
from p2pdiloco.optim.bounds import LENGTH_SLACK, STEPS_SLACK, Excess, Size, excesses_of, voices_on
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.signed.lineage import Contributor
from p2pdiloco.protocol.suspicion import Finding

EVIDENCE = 0.35
"""The weight of one finding, chosen so that three findings in a row make a suspicion."""
OVERSIZED_AT = 5.0
"""A contribution is oversized above this multiple of the length that its steps explain."""
INFLATED_AT = 6.0
"""A claim is inflated above this multiple of the steps that the contribution's length explains."""
LONGER_AT = 1.5
"""Norms level off in long periods, so a clearly longer contribution is never called inflated."""
PIECES_MAX = 4
"""Directions are compared on at most this many pieces. One piece is in memory at a time, which
takes 64 MiB for 64 contributors."""
STEPS_RATIO_MAX = 2.5
"""Members whose steps differ by more than this factor are not compared, because honest members of
very different speeds hardly agree."""
COSINE_MIN = 0.015
"""The smallest cosine that counts as agreement among the other members."""
DEVIATIONS_MIN = 4.0
"""That cosine must also be this many standard deviations above the cosine of random vectors."""
HARMFUL_BELOW = 0.2
"""A contribution is harmful if its agreement is below this share of that among the others."""
HELPFUL_ABOVE = 0.5
"""Above this share, a contribution is evidence in its sender's favor."""
OPPOSED_BELOW = -0.5
"""Like `HARMFUL_BELOW`, for the changes that `Responses` compares. A member with different data has
a share between 0 and 1, and a member that flips its sign has the negative of that."""
UNRELATED_ABOVE = -0.2
"""Like `HELPFUL_ABOVE`, for the changes that `Responses` compares."""
OPPOSED_SIGNIFICANCE = 2.0
"""An opposing cosine must be this many times the smallest significant cosine. If members agree only
in pairs, an honest member opposes a partner with a flipped sign, but hardly opposes the median."""
RESPONSE_VERSIONS = 16
"""Changes are taken over at least this many versions, once that many have passed. Over fewer
versions, noise dominates."""
SKETCH_VALUES = 1 << 16
"""The length of a *sketch*, a short vector that stands for a contribution in later comparisons. At
this length a chance cosine stays near `COSINE_MIN`, and a fragment's sketches take 16 MiB for 64
contributors."""

_Matrix = npt.NDArray[np.float64]
_Sketch = npt.NDArray[np.float16]


def size_findings(parts: Sequence[Contributor], sizes: Sequence[Size]) -> list[Finding]:
    """Returns findings on whether each contribution's length and claimed steps fit each other."""
    findings: list[Finding] = []
    for part, excess in zip(parts, excesses_of(parts, sizes), strict=True):
        if excess:
            findings.extend(_judge(PeerId(part.peer), excess))
    return findings


def direction_findings(
    parts: Sequence[Contributor],
    sizes: Sequence[Size],
    deltas: Sequence[EncodedVector],
    rng: Random,
) -> list[Finding]:
    """Returns findings on who disagrees, or sends zeros, while the others agree with each other.

    The test is valid only if all members train on the same data.
    """
    cosines, num_values = _cosines(_sampled(deltas, rng))
    findings = []
    for peer, (own, usual), significance in _agreements(parts, sizes, cosines, num_values):
        if significance.usual > 1 and own < HARMFUL_BELOW * usual:
            findings.append(Finding(peer, "harmful", EVIDENCE))
        elif own > max(0, HELPFUL_ABOVE * usual):
            findings.append(Finding(peer, "harmful", -EVIDENCE))
    return findings


class Responses:
    """Compares how the members' contributions to one fragment change, whatever their data.

    An honest member can oppose the others for good: where the model has settled between them, the
    gradients add up to zero. But when the model moves by d, each gradient changes by its own
    Hessian times d, and those changes agree or are unrelated. With a flipped sign they oppose.
    """

    def __init__(self, rng: Random) -> None:
        self._seed = rng.getrandbits(64)
        self._earlier: deque[tuple[int, dict[PeerId, _Sketch]]] = deque(maxlen=2)
        """Sketches of the contributions at two earlier versions, so that one is old enough."""

    def findings(
        self,
        version: int,
        parts: Sequence[Contributor],
        sizes: Sequence[Size],
        deltas: Sequence[EncodedVector],
    ) -> list[Finding]:
        """Returns findings on whose change opposes those of most others, while the others agree."""
        now = dict(zip((part.peer for part in parts), self._sketches(deltas), strict=True))
        if not self._earlier or abs(version - self._earlier[-1][0]) >= RESPONSE_VERSIONS:
            self._earlier.append((version, now))
        before = self._earlier[0][1]
        known = [i for i, part in enumerate(parts) if part.peer in before]
        if before is now or not known:
            return []
        parts = [parts[i] for i in known]
        sizes = [sizes[i] for i in known]
        changes = np.array([now[p.peer] - before[p.peer] for p in parts], np.float64)
        findings = []
        for peer, (own, usual), significance in _agreements(parts, sizes, *_cosines([changes])):
            if significance.own < -OPPOSED_SIGNIFICANCE and own < OPPOSED_BELOW * usual < 0:
                findings.append(Finding(peer, "harmful", EVIDENCE))
            elif own > min(0, UNRELATED_ABOVE * usual):
                findings.append(Finding(peer, "harmful", -EVIDENCE))
        return findings

    def _sketches(self, deltas: Sequence[EncodedVector]) -> Iterator[_Sketch]:
        """Yields a sketch of each contribution, with a norm of 1.

        A sketch is the sum of some slices, each with a random sign. Every call draws the same
        slices and signs, so that the sketches of different rounds can be compared.
        """
        rng = Random(self._seed)
        sums = np.zeros((len(deltas), min(SKETCH_VALUES, deltas[0].shape[0])))
        for rows in _sampled(deltas, rng):
            for start in range(0, rows.shape[1], SKETCH_VALUES):
                fold = rows[:, start : start + SKETCH_VALUES]
                sums[:, : fold.shape[1]] += rng.choice((-1, 1)) * fold
        return ((row / (np.linalg.norm(row) or 1)).astype(np.float16) for row in sums)


def cosine_of(one: EncodedVector, other: EncodedVector, rng: Random) -> float | None:
    """Returns the cosine on a sample, or None if `one` is zero there."""
    sums = np.zeros(3)
    for index in _sampled_pieces(one, rng):
        a = one.decode_piece(index)
        b = other.decode_piece(index)
        sums += [np.einsum("i,i", *pair) for pair in ((a, b), (a, a), (b, b))]
    product, squares, other_squares = sums
    return float(product / math.sqrt(squares * (other_squares or 1))) if squares else None


class _Agreement(NamedTuple):
    """A member's median agreement with others of similar speed, and theirs with each other."""

    own: float
    usual: float


def _agreements(
    parts: Sequence[Contributor], sizes: Sequence[Size], cosines: _Matrix, num_values: int
) -> Iterator[tuple[PeerId, _Agreement, _Agreement]]:
    """Yields each peer with its agreement corrected for density, and with its significance.

    The significance is the agreement in multiples of the smallest significant cosine.
    """
    significance = cosines / max(COSINE_MIN, DEVIATIONS_MIN / math.sqrt(num_values))
    overlap = np.array([size.density for size in sizes]) ** 0.25  # sparser payloads agree less
    corrected = cosines / np.outer(overlap, overlap)
    # A cosine with itself is 0 if the sample has only zeros. Such a contribution is no reference
    # for others, and is judged only if it is zero outside the sample too.
    present = [i for i in range(len(parts)) if cosines[i, i]]
    zeros = [i for i, size in enumerate(sizes) if not (size.norm or cosines[i, i])]
    for i in present + zeros:
        alike = [j for j in present if _are_alike(parts[i], parts[j])]
        voices = voices_on(i, alike, parts)
        if voices:
            peer = PeerId(parts[i].peer)
            yield peer, _agreement(corrected, i, voices), _agreement(significance, i, voices)


def _agreement(matrix: _Matrix, index: int, voices: Sequence[list[int]]) -> _Agreement:
    columns = _by_voice(matrix, voices).T
    pairs = _by_voice(columns, voices)[np.triu_indices(len(voices), 1)]
    return _Agreement(float(np.median(columns[index])), float(np.median(pairs)))


def _by_voice(rows: _Matrix, voices: Sequence[list[int]]) -> _Matrix:
    """Returns one row for each voice: the median of the rows of that voice's contributions."""
    return np.array([np.median(rows[v], axis=0) if len(v) > 1 else rows[v[0]] for v in voices])


def _judge(peer: PeerId, excess: Excess) -> Iterator[Finding]:
    """Yields the findings on whether a contribution is oversized, and its claim inflated."""
    # `speedup` is about how many times the others' steps this member has taken. In the warm-up, a
    # faster member also has a higher learning rate, so its length may grow by that factor again.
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


def _sampled_pieces(delta: EncodedVector, rng: Random) -> list[int]:
    num_pieces = -(-delta.shape[0] // PIECE_VALUES)
    return rng.sample(range(num_pieces), min(PIECES_MAX, num_pieces))


def _sampled(deltas: Sequence[EncodedVector], rng: Random) -> Iterator[_Matrix]:
    """Yields a sample of pieces, each with one row for each delta."""
    size = deltas[0].shape[0]
    for index in _sampled_pieces(deltas[0], rng):
        rows = np.empty((len(deltas), min(PIECE_VALUES, size - index * PIECE_VALUES)))
        for row, delta in zip(rows, deltas, strict=True):
            row[:] = delta.decode_piece(index)
        yield rows


def _cosines(pieces: Iterable[_Matrix]) -> tuple[_Matrix, int]:
    """Returns the cosines of all pairs of rows, and the number of values in a row."""
    products = np.zeros((1, 1))
    num_values = 0
    for rows in pieces:
        products = products + rows @ rows.T
        num_values += rows.shape[1]
    norms = np.sqrt(products.diagonal())
    norms[norms == 0] = 1
    return products / np.outer(norms, norms), num_values
