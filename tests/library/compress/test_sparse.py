"""The sparse codec: what it keeps, what that costs, and what it refuses."""

from contextlib import suppress

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.extra.numpy import arrays

from p2pdiloco.compress import codec
from p2pdiloco.compress.difference import Sent
from p2pdiloco.compress.quantize import Vector
from p2pdiloco.compress.sparse import SPARSE
from p2pdiloco.errors import PayloadError
from p2pdiloco.optim.mixing import Exchanged, mix_parameters
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.mixing_plan import Row
from p2pdiloco.strategies.gossip.settings import SPARSE_MIX_STEP

LEVELS = bytes.fromhex("803f0040")
"""1 and 2."""
quick = settings(max_examples=100, deadline=None, derandomize=True)


def normal(size: int, seed: int = 0) -> Vector:
    return np.random.default_rng(seed).standard_normal(size, np.float32)


def sent(values: Vector, density: float | None = None) -> Vector:
    return codec.decode(codec.encode(values, "sparse", density), values.size, "sparse")


def decoded(packed: bytes, size: int) -> Vector:
    payload = codec.payload_of([np.frombuffer(packed, np.uint8)], size, "sparse")
    return codec.decode(payload, size, "sparse")


def test_the_format_stays() -> None:
    packed, values = LEVELS + bytes([0, 2 << 2 | 3, 252, 1, 62 << 2 | 2]), np.zeros(200, np.float32)
    values[[0, 3, 67, 130]] = 1, -2, 2, -1
    assert decoded(packed, 200).tobytes() == values.tobytes()
    assert (SPARSE.code, SPARSE.pack(values).tobytes()) == (4, packed)


@pytest.mark.parametrize("density", [1 / 256, 1 / 32, 0.07, 1 / 2])
def test_each_chunk_and_the_tail_keep_their_largest(density: float) -> None:
    values = normal(codec.PIECE_VALUES + 5000)
    got = sent(values, density)
    for start in range(0, values.size, 4096):
        sizes, kept = np.abs(values[start:][:4096]), got[start:][:4096] != 0
        assert kept.sum() == np.ceil(sizes.size * density)
        assert sizes[kept].min() >= 0.999 * sizes[~kept].max()
    assert np.array_equal(sent(got, density), got)


@pytest.mark.parametrize("size", [30_000, 300_000])
def test_a_contribution_takes_at_most_four_hundredths_of_a_byte_per_value(size: int) -> None:
    num_bytes = len(codec.encode(normal(size), "sparse"))
    assert num_bytes <= 0.04 * size
    assert num_bytes == pytest.approx(codec.expected_bytes(size, "sparse"), rel=0.1)


@pytest.mark.slow
@quick
@given(
    arrays(
        np.float32,
        st.integers(0, 9000),
        elements=st.floats(width=32, allow_nan=False, allow_infinity=False),
    ),
    st.floats(1 / 256, 1 / 2),
)
def test_any_values_keep_their_signs_and_leave_a_smaller_rest(
    values: Vector, density: float
) -> None:
    got = sent(values, density).astype(np.float64)
    assert np.array_equal(np.sign(got[got != 0]), np.sign(values[got != 0]))
    assert got.any() == (np.abs(values) >= 2.0**-126).any()
    assert np.linalg.norm(values - got) <= np.linalg.norm(values.astype(np.float64))


def test_ties_are_spread_over_the_chunk() -> None:
    counts = sent(np.ones(4096, np.float32)).reshape(8, -1).sum(axis=1)
    assert counts.sum() == 128 and counts.min() >= 14


def test_a_small_tensor_of_large_values_does_not_inflate_its_neighbours() -> None:
    values = normal(4096)
    values[:16] = 1024
    got = sent(values)
    assert (got[:16] == 1024).all() and 2 < np.abs(got[16:]).max() < 3


@pytest.mark.parametrize("value", [np.nan, np.inf, -np.inf])
def test_values_that_are_not_finite_are_not_encoded(value: float) -> None:
    values = normal(5000)
    values[77] = value
    with pytest.raises(PayloadError, match="not finite"):
        sent(values)


@pytest.mark.parametrize("density", [0.0, 0.6, np.nan])
def test_only_the_sparse_codec_minds_the_density(density: float) -> None:
    assert codec.encode(normal(9), "int8", density) == codec.encode(normal(9), "int8")
    with pytest.raises(ValueError, match="density"):
        sent(normal(9), density)


@pytest.mark.parametrize(
    ("packed", "reason"),
    [
        (b"", "unpacks to"),
        (LEVELS + bytes(100), "unpacks to"),
        (LEVELS[:3], "levels take"),
        *((LEVELS[:2] + bytes.fromhex(bad), "levels that") for bad in ("807f", "80bf", "0100")),
        (LEVELS + bytes([253, 0]), "unknown symbol"),
        (LEVELS + bytes([0, 252]), "ends in a gap"),
        (LEVELS + bytes([252, 37 << 2]), "position 100"),
    ],
)
def test_a_malformed_piece_is_refused(packed: bytes, reason: str) -> None:
    with pytest.raises(PayloadError, match=reason):
        decoded(packed, 100)


@quick
@given(st.sampled_from([b"", LEVELS, 2 * LEVELS]), st.binary(max_size=200), st.integers(1, 8192))
def test_any_piece_is_refused_or_finite(levels: bytes, rest: bytes, size: int) -> None:
    with suppress(PayloadError):
        assert np.isfinite(decoded(levels + rest, size)).sum() == size


def test_a_payload_with_any_byte_changed_is_refused_or_finite() -> None:
    payload = codec.encode(normal(5000), "sparse")
    for position in range(len(payload)):
        changed = bytearray(payload)
        changed[position] ^= 1 << position % 8
        with suppress(PayloadError):
            assert np.isfinite(codec.decode(changed, 5000, "sparse")).all()


def test_partners_that_mix_sparse_differences_meet_at_their_mean() -> None:
    values, peer = [normal(4096, 1), normal(4096, 2)], PeerId("partner")
    mean, ends = (values[0] + values[1]) / 2, [Sent(np.zeros(4096, np.float32)) for _ in values]
    for number in range(150):
        held = number - 1 if number else None
        copies = [ends[m].encode(number, values[m], held, "sparse")[1] for m in (0, 1)]
        for m in (0, 1):
            link = {peer: Exchanged(copies[1 - m], copies[m])}
            values[m] = mix_parameters(values[m], Row(0.5, {peer: 0.5}), link, SPARSE_MIX_STEP)
    assert np.abs(np.stack(values) - mean).max() < 0.05
