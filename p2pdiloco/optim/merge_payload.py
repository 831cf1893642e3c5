"""Merges contributions piece by piece into the payload that replicas apply.

A merge of sparse contributions is denser than each of them, so it is sparsified again. Under the
rule `senders`, the coordinates with the largest weighted sum are kept. Ranking them by their mean
would favor coordinates that a single member sent, however little weight that member has.
"""

from collections.abc import Iterator, Sequence

from p2pdiloco.compress.codec import (
    PIECE_VALUES,
    EncodedVector,
    encode_parts,
    is_sparse,
    payload_of,
)
from p2pdiloco.compress.quantize import WireFormat
from p2pdiloco.compress.sparse import DENSITY_DEFAULT, SPARSE
from p2pdiloco.optim.fragments import Fragment
from p2pdiloco.optim.merge import MergeRule, Sliceable, merged_parts, with_shares
from p2pdiloco.optim.normalized import factors_of
from p2pdiloco.optim.senders import SenderSums, WeightedSums


def merge_payload(
    deltas: Sequence[Sliceable],
    weights: Sequence[float],
    fragment: Fragment,
    rule: MergeRule,
    wire: WireFormat,
    density: float | None = None,
) -> bytes:
    """Returns the encoded merge, sparsified to `density` if the codec is sparse.

    Raises ValueError in the same cases as `merge`.
    """
    if not is_sparse(wire) or rule not in ("senders", "mean", "normalized"):
        parts = merged_parts(deltas, weights, fragment, rule)
        return encode_parts(parts, fragment.size, wire, density)
    density = DENSITY_DEFAULT if density is None else density
    present, shares = with_shares(deltas, weights, fragment)
    factors = factors_of(shares) if rule == "normalized" else shares
    kind = SenderSums if rule == "senders" else WeightedSums
    pieces = _sums(kind, present, factors, fragment.size)
    packed = (SPARSE.pack(sums.mean(), density, sums.total) for sums in pieces)
    return payload_of(packed, fragment.size, wire)


def _sums(
    kind: type[WeightedSums], deltas: Sequence[Sliceable], shares: Sequence[float], size: int
) -> Iterator[WeightedSums]:
    """Yields the weighted sums of the contributions, one piece of the codec at a time."""
    for index, start in enumerate(range(0, size, PIECE_VALUES)):
        stop = min(size, start + PIECE_VALUES)
        sums = kind(stop - start)
        for delta, share in zip(deltas, shares, strict=True):
            if isinstance(delta, EncodedVector) and delta.is_sparse:
                sums.add_entries(delta.entries(index), share)
            else:
                sums.add(delta[start:stop], share)
        yield sums
