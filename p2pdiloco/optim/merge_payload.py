"""Merges contributions piece by piece into the payload that replicas apply.

A merge of sparse contributions is denser than each of them, so it is sparsified again. Under the
rule `senders`, the coordinates with the largest weighted sum are kept. Ranking them by their mean
would favor coordinates that a single member sent, however little weight that member has.
"""

from collections.abc import Sequence

from p2pdiloco.compress.codec import (
    PIECE_VALUES,
    SPARSE_CODECS,
    EncodedVector,
    encode_parts,
    is_sparse,
    payload_of,
)
from p2pdiloco.compress.quantize import Bytes, WireFormat
from p2pdiloco.compress.sparse import DENSITY_DEFAULT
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
