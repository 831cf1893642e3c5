"""The built-in merge rules, and the merge of encoded contributions into the payload of a round.

A rule is a `merge.MergeTensor`: it yields one tensor's merge in consecutive parts. `merge_payload`
applies a rule piece by piece, and reads sparse contributions without making them dense.
"""

import math
from collections.abc import Iterable, Iterator, Sequence

import numpy as np

from p2pdiloco.compress.codec import (
    PIECE_VALUES,
    SPARSE_CODECS,
    EncodedVector,
    encode_parts,
    is_sparse,
    payload_of,
)
from p2pdiloco.compress.quantize import Bytes, WireFormat
from p2pdiloco.compress.sparse import DENSITY_DEFAULT, SparsePiece
from p2pdiloco.optim.fragments import Fragment, TensorSlot
from p2pdiloco.optim.merge import (
    MergeRule,
    Sliceable,
    Vector,
    merged_parts,
    norm,
    spans_of,
    with_shares,
)

GAIN_MAX = 2.0
"""The largest sum of the factors of `normalized`. Above it, they are blended with the weights.

In a long period even slow learners converge in the steep directions, where a sum would overshoot.
The limit also bounds what many keys with one step each can add.
"""

NEGLIGIBLE_NORM = 1e-12
"""In `rda`, a vector with a smaller norm has no direction, so phi is zero. If the mean direction is
this short, the rule falls back to the plain mean."""


def mean(
    deltas: Sequence[Sliceable], shares: Sequence[float], slot: TensorSlot
) -> Iterable[Vector]:
    """The merge rule `mean`: the weighted average of the outer gradients."""
    return (_weighted_sum(deltas, shares, span) for span in spans_of(slot))


def normalized(
    deltas: Sequence[Sliceable], shares: Sequence[float], slot: TensorSlot
) -> Iterable[Vector]:
    """The merge rule `normalized`: the sum of the outer gradients, over the effective members.

    An outer gradient grows with its steps, and so does its weight in Decoupled DiLoCo. Under
    `mean`, a token therefore counts a quarter on a machine of a quarter of the speed. FedNova
    (arXiv 2007.07481) divides each update by its steps, and multiplies their weighted mean by the
    weighted mean of the steps. With weights in proportion to the steps, that gives every update the
    same factor: the sum of the squared weights. For equal members it is `mean`.
    """
    return mean(deltas, factors_of(shares), slot)


def factors_of(shares: Sequence[float]) -> list[float]:
    """Returns each outer gradient's factor under `normalized`, given weights that sum to 1.

    All get the same factor, unless those would sum to more than `GAIN_MAX`. Each factor then goes
    only so far from its weight towards that common one that they sum to `GAIN_MAX`.
    """
    common = math.fsum(share * share for share in shares)
    blend = (GAIN_MAX - 1) / (max(GAIN_MAX, common * len(shares)) - 1)
    return [share + blend * (common - share) for share in shares]


def rda(deltas: Sequence[Sliceable], shares: Sequence[float], slot: TensorSlot) -> Iterable[Vector]:
    """The merge rule `rda`: Radial-Directional Averaging.

    From Decoupled DiLoCo (arXiv 2604.21428, 3.2):

        (sum_m w_m ||Delta_m||) * phi(sum_m w_m phi(Delta_m)),   phi(x) = x/||x||,  sum_m w_m = 1

    It keeps the norm of one learner's outer gradient. Those of M learners are nearly orthogonal, so
    their mean shrinks like 1/sqrt(M) and the outer learning rate would have to follow M. As
    printed, the paper's radial factor is a vector; the weighted mean of the norms is meant. The
    paper is silent on granularity; we take each tensor by itself. Embeddings are merged by mean, as
    in its main runs.
    """
    if slot.is_embedding or len(deltas) == 1:
        return mean(deltas, shares, slot)
    pairs = [(share, norm(delta[slot.span])) for share, delta in zip(shares, deltas, strict=True)]
    radius = math.fsum(share * length for share, length in pairs)
    factors = [share / length if length >= NEGLIGIBLE_NORM else 0.0 for share, length in pairs]
    direction = _weighted_sum(deltas, factors, slot.span)
    length = norm(direction)
    if length < NEGLIGIBLE_NORM:
        return mean(deltas, shares, slot)
    direction *= np.float32(radius / length)
    return [direction]


def senders(
    deltas: Sequence[Sliceable], shares: Sequence[float], slot: TensorSlot
) -> Iterator[Vector]:
    """The merge rule `senders`: each coordinate's mean over those who sent it.

    Sparse contributions overlap little, so their plain mean would shrink with their number, and the
    outer learning rate would have to follow. This is the rule of SparseLoCo (arXiv 2508.15706) as
    Templar runs it. A zero counts as not sent, so on vectors without zeros it equals `mean`.
    """
    for span in spans_of(slot):
        sums = _SenderSums(span.stop - span.start)
        for delta, share in zip(deltas, shares, strict=True):
            sums.add(delta[span], share)
        yield sums.mean()


def merge_payload(
    deltas: Sequence[Sliceable],
    weights: Sequence[float],
    fragment: Fragment,
    rule: MergeRule,
    wire: WireFormat,
    density: float | None = None,
) -> bytes:
    """Returns the encoded merge, sparsified to `density` if the codec is sparse.

    A merge of sparse contributions is denser than each of them, so it is sparsified again. Under
    the rule `senders`, the coordinates with the largest weighted sum are kept. Ranking them by
    their mean would favor coordinates that a single member sent, however little weight that member
    has.

    Raises ValueError in the same cases as `merge`.
    """
    if not is_sparse(wire) or rule not in ("senders", "mean", "normalized"):
        parts = merged_parts(deltas, weights, fragment, rule)
        return encode_parts(parts, fragment.size, wire, density)
    density = DENSITY_DEFAULT if density is None else density
    present, shares = with_shares(deltas, weights, fragment)
    factors = factors_of(shares) if rule == "normalized" else shares
    kind = _SenderSums if rule == "senders" else _WeightedSums

    def merge_piece(start: int) -> Bytes:
        stop = min(fragment.size, start + PIECE_VALUES)
        sums = kind(stop - start)
        for delta, factor in zip(present, factors, strict=True):
            if isinstance(delta, EncodedVector) and delta.is_sparse:
                sums.add_entries(delta.entries(start // PIECE_VALUES), factor)
            else:
                sums.add(delta[start:stop], factor)
        return SPARSE_CODECS[wire].pack(sums.mean(), density, sums.total)

    packed = map(merge_piece, range(0, fragment.size, PIECE_VALUES))
    return payload_of(packed, fragment.size, wire)


class _WeightedSums:
    """For each coordinate, the weighted sum of the values."""

    def __init__(self, size: int) -> None:
        self.total = np.zeros(size, np.float32)

    def add(self, values: Vector, share: float) -> None:
        self.total += values * np.float32(share)

    def add_entries(self, entries: SparsePiece, share: float) -> None:
        """Like `add`, for a piece of a sparse payload."""
        entries.add_to(self.total, share)

    def mean(self) -> Vector:
        """Returns the mean over all members, in which a value that was not sent is zero."""
        return self.total


class _SenderSums(_WeightedSums):
    """For each coordinate, the weighted sum of the values and the weight of their senders."""

    def __init__(self, size: int) -> None:
        super().__init__(size)
        self._weight = np.full(size, np.finfo(np.float32).smallest_normal, np.float32)
        """The senders' weight. It starts above zero, so that the mean is 0 where nobody sent."""

    def add(self, values: Vector, share: float) -> None:
        super().add(values, share)
        self._weight += (values != 0) * np.float32(share)

    def add_entries(self, entries: SparsePiece, share: float) -> None:
        super().add_entries(entries, share)
        entries.add_where_sent(self._weight, share)

    def mean(self) -> Vector:
        """Returns each coordinate's mean over its senders."""
        return self.total / self._weight


def _weighted_sum(vectors: Sequence[Sliceable], factors: Sequence[float], span: slice) -> Vector:
    """Returns sum_m factor_m vector_m[span] in float32, added in the order given."""
    total = vectors[0][span] * np.float32(factors[0])
    for vector, factor in zip(vectors[1:], factors[1:], strict=True):
        total += vector[span] * np.float32(factor)
    return total
