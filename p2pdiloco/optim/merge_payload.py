"""Merges contributions piece by piece into the payload that replicas apply.

A merge of sparse contributions fills in, so it is cut again. Under the rule `senders` the
coordinates with the largest weighted sum survive. The largest means would be those that one member
sent alone, however little it weighs.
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
from p2pdiloco.optim.senders import SenderSums


def merge_payload(
    deltas: Sequence[Sliceable],
    weights: Sequence[float],
    fragment: Fragment,
    rule: MergeRule,
    wire: WireFormat,
    density: float | None = None,
) -> bytes:
    """The encoded merge, cut to `density` if the codec is sparse; ValueError as `merge`."""
    if not is_sparse(wire) or rule not in ("senders", "mean", "normalized"):
        parts = merged_parts(deltas, weights, fragment, rule)
        return encode_parts(parts, fragment.size, wire, density)
    density = DENSITY_DEFAULT if density is None else density
    present, shares = with_shares(deltas, weights, fragment)
    pieces = _sums(present, factors_of(shares) if rule == "normalized" else shares, fragment.size)
    packed = (
        SPARSE.pack(sums.mean() if rule == "senders" else sums.total, density, sums.total)
        for sums in pieces
    )
    return payload_of(packed, fragment.size, wire)


def _sums(deltas: Sequence[Sliceable], shares: Sequence[float], size: int) -> Iterator[SenderSums]:
    for index, start in enumerate(range(0, size, PIECE_VALUES)):
        stop = min(size, start + PIECE_VALUES)
        sums = SenderSums(stop - start)
        for delta, share in zip(deltas, shares, strict=True):
            if isinstance(delta, EncodedVector) and delta.is_sparse:
                sums.add_entries(delta.entries(index), share)
            else:
                sums.add(delta[start:stop], share)
        yield sums
