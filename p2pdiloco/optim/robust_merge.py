"""The merge of a robust run (bound, merge, sparsify, then clip), and the audit that repeats it.

A merge uses only numpy. Its vectors go through elementwise IEEE operations in a fixed order, so
only the float64 norms can differ between machines, in their last bits. The norms reach the vectors
as float32 factors, and that rounding hides all but about one difference in 10^8. The audit compares
decoded values and not bytes, because versions of zstd compress the same values differently.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, field

import numpy as np

from p2pdiloco.compress.codec import EncodedVector, Opener, encode_parts, wire_among
from p2pdiloco.compress.quantize import WireFormat
from p2pdiloco.errors import PayloadError
from p2pdiloco.optim.bounds import Claim, bounds_of, size_of
from p2pdiloco.optim.fragments import Fragment
from p2pdiloco.optim.merge import MergeRule, Sliceable, Vector, Weighting, token_weight
from p2pdiloco.optim.merge_rules import merge_payload
from p2pdiloco.protocol.signed.lineage import Record

CLIP_TARGETS = (0.999, 0.99, 0.9, 0.5)
"""Shares of the limit that are tried in turn, because quantizing can lengthen a vector."""
RMS_MAX = 0.39
"""The limit on a merge's root mean square. Replicas accept this much whatever their anchor is.

Honest merges stay far below the limit. Buffers are exempt, because they have the scale of the data.
"""

DISTANCE_MAX = 0.02
"""The largest distance of a merge from the recomputed one, as a share of its norm. A factor that
differs in its last bit can round a few values the other way, or choose the next of `CLIP_TARGETS`.
"""


@dataclass(frozen=True, slots=True)
class RobustMerge:
    """A merge's payload, its norm after decoding, and the claimed tokens that were not counted."""

    payload: bytes
    norm: float
    discounted: int
    delta: EncodedVector = field(compare=False)
    """The open payload, so that the outer step need not decode it again."""


def robust_merge(
    deltas: Sequence[EncodedVector],
    counters: Sequence[Claim],
    fragment: Fragment,
    rule: MergeRule,
    wire: WireFormat,
    density: float | None = None,
    norm_limit: float = 0.0,
    opener: Opener = EncodedVector,
    weighting: Weighting = token_weight,
) -> RobustMerge:
    """Merges the contributions after bounding each, and clips the result to `norm_limit`.

    A `norm_limit` of 0 means no limit. If no bound or limit applies, the payload equals that of
    `merge_payload`. Raises ValueError as `merge` does, and PayloadError if the codec cannot keep
    the result within the limit.
    """
    bounds = bounds_of(counters, [size_of(delta) for delta in deltas], weighting)
    bounded: list[Sliceable] = [
        delta if bound.scale == 1 else _Scaled(delta, bound.scale)
        for delta, bound in zip(deltas, bounds, strict=True)
    ]
    payload = merge_payload(bounded, [b.weight for b in bounds], fragment, rule, wire, density)
    discounted = sum(max(0, c.tokens - b.tokens) for c, b in zip(counters, bounds, strict=True))
    rms_max = math.inf if fragment.holds_buffers else RMS_MAX
    limit = min(norm_limit or math.inf, rms_max * math.sqrt(fragment.size))
    merged = _clip(opener(payload, fragment.size, wire), wire, density, limit)
    return RobustMerge(bytes(merged.payload), merged.norm, discounted, merged)


def is_declared_norm(measured: float, declared: float) -> bool:
    """Returns whether two norms match, allowing for a different order of summation."""
    return math.isclose(measured, declared, rel_tol=1e-5)


@dataclass(frozen=True, slots=True)
class _Scaled:
    """A contribution that is multiplied by `scale` as it is sliced."""

    delta: Sliceable
    scale: float

    @property
    def shape(self) -> tuple[int, ...]:
        return self.delta.shape

    def __getitem__(self, span: slice, /) -> Vector:
        return self.delta[span] * np.float32(self.scale)


def flaw_of_merge(
    record: Record,
    payload: bytes | bytearray | memoryview,
    inputs: Sequence[bytes | bytearray | memoryview],
    fragment: Fragment,
    rule: MergeRule,
    wire: WireFormat,
    density: float,
    input_wires: Sequence[WireFormat] = (),
    opener: Opener = EncodedVector,
    weighting: Weighting = token_weight,
) -> str | None:
    """Returns the reason why a merge is false, or None if the merge is correct.

    `inputs` are the payloads of the record's contributors, in the record's order. Each is encoded
    with the merge's codec `wire` or with one of `input_wires`. The caller must have checked all
    digests. The result does not depend on the fragment's state, so any node can audit any version.
    """
    parts = record.contributors
    try:
        with np.errstate(over="ignore", invalid="ignore"):
            wires = (wire, *input_wires)
            deltas = [opener(p, fragment.size, wire_among(p, wires)) for p in inputs]
            right = robust_merge(
                deltas, parts, fragment, rule, wire, density, record.norm_limit, weighting=weighting
            )
    except PayloadError:
        return "it lists a contribution that cannot be merged"
    is_identical = payload == right.payload  # Then neither has to be decoded again.
    try:
        claimed = EncodedVector(payload, fragment.size, wire)
        if not is_declared_norm(right.norm if is_identical else claimed.norm, record.norm):
            return "its payload has another norm than it declares"
    except PayloadError:
        return "its payload is malformed"
    if not is_identical and _distance(claimed, right.delta) > DISTANCE_MAX * right.norm:
        return "its payload is not the merge of its contributions"
    if record.discounted < right.discounted - len(parts):  # each part's count is rounded
        return "it counts tokens that its contributions do not show"
    return None


def _clip(
    merged: EncodedVector, wire: WireFormat, density: float | None, limit: float
) -> EncodedVector:
    """Returns the merge, scaled down if its norm exceeds `limit`."""
    (size,) = merged.shape
    norm = merged.norm
    if norm <= limit:
        return merged
    for target in CLIP_TARGETS:
        scale = np.float32(target * limit / norm)
        payload = encode_parts((piece * scale for piece in merged.pieces()), size, wire, density)
        clipped = EncodedVector(payload, size, wire)
        if clipped.norm <= limit:
            return clipped
    raise PayloadError(f"a merge of norm {norm:g} cannot be clipped to {limit:g} in {wire}")


def _distance(one: EncodedVector, other: EncodedVector) -> float:
    pairs = zip(one.pieces(), other.pieces(), strict=True)
    return math.sqrt(sum(np.square(a.astype(np.float64) - b).sum() for a, b in pairs))
