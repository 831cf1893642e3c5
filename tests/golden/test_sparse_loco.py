"""Codec, merge rule and error feedback together against a plain SparseLoCo in float64.

The reference has our quantizer, two magnitudes per chunk, and finds them by brute force.
"""

import numpy as np
import numpy.typing as npt

from p2pdiloco.compress.codec import EncodedVector, decode, encode
from p2pdiloco.compress.error_feedback import candidate_of, error_after
from p2pdiloco.optim.fragments import plan_fragments
from p2pdiloco.optim.merge import merge
from p2pdiloco.optim.merge_rules import merge_payload

WORKERS, SIZE, K, DECAY = 3, 4096, 128, 0.95
(FRAGMENT,) = plan_fragments({"matrix": (64, 64)}, 1, ())

Array = npt.NDArray[np.float64]


def top_k(values: Array, k: int) -> Array:
    kept = np.argsort(-np.abs(values))[:k]
    kept = kept[np.argsort(np.abs(values[kept]))]
    sizes = np.abs(values[kept])
    split = min(range(1, k), key=lambda i: i * sizes[:i].var() + (k - i) * sizes[i:].var())
    mantissas, exponents = np.frexp([sizes[:split].mean(), sizes[split:].mean()])
    levels = np.ldexp(np.round(256 * mantissas) / 256, exponents)  # bf16
    result = np.zeros(SIZE)
    result[kept] = np.sign(values[kept]) * levels.repeat([split, k - split])
    return result


def reference_round(errors: Array, deltas: Array) -> tuple[Array, Array]:
    errors = DECAY * errors + deltas
    sent = np.stack([top_k(error, K) for error in errors])
    return errors - sent, sent.sum(axis=0) / np.maximum(1, (sent != 0).sum(axis=0))


def test_rounds_without_a_cut_are_those_of_sparse_loco() -> None:
    rng = np.random.default_rng(0)
    errors, expected_errors = np.zeros((WORKERS, SIZE), np.float32), np.zeros((WORKERS, SIZE))
    for _ in range(5):
        deltas = (rng.standard_t(2, SIZE) + rng.standard_t(2, errors.shape)).astype(np.float32)
        expected_errors, expected = reference_round(expected_errors, deltas.astype(np.float64))
        candidates = candidate_of(errors, deltas, DECAY)
        sent = [decode(encode(each, "sparse"), SIZE, "sparse") for each in candidates]
        merged = merge(sent, [1] * WORKERS, FRAGMENT, "senders")
        errors = error_after(candidates, np.stack(sent), merged)
        np.testing.assert_allclose(merged, expected, atol=1e-4)
        np.testing.assert_allclose(errors, expected_errors, atol=1e-4)


def test_what_a_merge_cuts_is_merged_later() -> None:
    """Each worker moves its own 128 coordinates once, and a merge has room for one worker's."""
    errors = np.zeros((WORKERS, SIZE), np.float32)
    for m in range(WORKERS):
        errors[m, m * K : (m + 1) * K] = m + 1
    wanted, applied = errors.sum(axis=0), np.zeros(SIZE, np.float32)
    for _ in range(WORKERS):
        assert errors.any()
        sent = [EncodedVector(encode(each, "sparse"), SIZE, "sparse") for each in errors]
        merged = decode(
            merge_payload(sent, [1] * WORKERS, FRAGMENT, "senders", "sparse"), SIZE, "sparse"
        )
        errors = error_after(errors, np.stack([each[:] for each in sent]), merged)
        applied += merged
    assert np.array_equal(applied, wanted) and not errors.any()
