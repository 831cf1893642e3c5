"""Packs and compares learners' predictions on a fixed probe batch.

For two workers with next-token distributions p, q at each of N positions the distance is

    JS(p, q) = sqrt( 1/N sum over positions of ( KL(p | m) + KL(q | m) ) / 2 ),  m = (p + q) / 2

with logarithms to base 2: 0 if they always say the same, 1 if they never do. It foretells loss
spikes where the distance of parameters does not (Factored Gossip DiLoCo, arXiv 2606.22768).

No node holds another's whole model, so each publishes its predictions at `POSITIONS` positions of
the same held-out text, with token t folded into class t mod `BUCKETS`. This is exact for bytes and
a lower bound for larger vocabularies. Predictions are taken mid-round, so they include local drift.
The daemon compares them, so this module does not use torch.
"""

from math import sqrt

import numpy as np
import numpy.typing as npt

from p2pdiloco.errors import PeerError

POSITIONS = 64
BUCKETS = 256
PREDICTIONS_BYTES = POSITIONS * BUCKETS * 2
"""The size of packed predictions, which are float16 probabilities, position by position."""


def pack_predictions(distributions: npt.NDArray[np.float32]) -> bytes:
    """Packs evenly spaced positions of f32 [N, V], where N >= POSITIONS."""
    num_positions, vocabulary = distributions.shape
    positions = np.linspace(0, num_positions - 1, POSITIONS).astype(int)
    probabilities = distributions[positions]
    folded = np.zeros((POSITIONS, BUCKETS), np.float32)
    for first in range(0, vocabulary, BUCKETS):
        part = probabilities[:, first : first + BUCKETS]
        folded[:, : part.shape[1]] += part
    return folded.astype("<f2").tobytes()


def unpack_predictions(data: bytes | bytearray) -> npt.NDArray[np.float32]:
    """Returns f32 [POSITIONS, BUCKETS] whose rows sum to 1. Raises PeerError for invalid data."""
    if len(data) != PREDICTIONS_BYTES:
        raise PeerError(f"expected predictions of {PREDICTIONS_BYTES} bytes, got {len(data)}")
    halves = np.frombuffer(data, "<f2").reshape(POSITIONS, BUCKETS)
    if not np.isfinite(halves).all():
        raise PeerError("expected probabilities of each position, got other numbers")
    received = halves.astype(np.float32)
    sums = received.sum(axis=1, keepdims=True)
    if not ((received >= 0).all() and (sums > 0.5).all()):
        raise PeerError("expected probabilities of each position, got other numbers")
    normalized: npt.NDArray[np.float32] = received / sums
    return normalized


def prediction_distance(p: npt.NDArray[np.float32], q: npt.NDArray[np.float32]) -> float:
    """Returns the Jensen-Shannon distance, from 0 to 1, between two f32 [N, V]."""
    middle = (p + q) * np.float32(0.5)
    bits = (_kl_bits(p, middle) + _kl_bits(q, middle)) / 2
    return sqrt(min(1.0, max(0.0, bits)))


def _kl_bits(p: npt.NDArray[np.float32], middle: npt.NDArray[np.float32]) -> float:
    """Returns the mean KL divergence in bits. Tokens whose float32 probability is 0 add nothing."""
    ratio = np.divide(p, middle, out=np.ones_like(p), where=(p > 0) & (middle > 0))
    return float((p * np.log2(ratio)).sum(axis=1, dtype=np.float64).mean())
