"""Audits a robust merge by recomputing it from its signed contributions.

A merge uses only numpy. Its vectors go through elementwise IEEE operations in a fixed order, so
only the float64 norms can differ between machines, in their last bits. The norms reach the vectors
as float32 factors, and that rounding hides all but about one difference in 10^8. The audit compares
decoded values and not bytes, because versions of zstd compress the same values differently.
"""

import math
from collections.abc import Sequence

import numpy as np

from p2pdiloco.compress.codec import EncodedVector, Opener, wire_among
from p2pdiloco.compress.quantize import WireFormat
from p2pdiloco.errors import PayloadError
from p2pdiloco.optim.fragments import Fragment
from p2pdiloco.optim.merge import MergeRule, Weighting, token_weight
from p2pdiloco.optim.robust_merge import is_declared_norm, robust_merge
from p2pdiloco.protocol.signed.lineage import Record

DISTANCE_MAX = 0.02
"""The largest distance of a merge from the recomputed one, as a share of its norm. A factor that
differs in its last bit can round a few values the other way, or choose the next of `CLIP_TARGETS`.
"""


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


def _distance(one: EncodedVector, other: EncodedVector) -> float:
    pairs = zip(one.pieces(), other.pieces(), strict=True)
    return math.sqrt(sum(np.square(a.astype(np.float64) - b).sum() for a, b in pairs))
