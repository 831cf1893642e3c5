"""A grid carries what a list of gaps does, in about as many bytes, and is checked as strictly."""

from collections.abc import Iterator
from contextlib import suppress

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pdiloco.compress.codec import PIECE_VALUES, EncodedVector, decode, encode, payload_of
from p2pdiloco.compress.grid import GRID, GRID_DENSITY_MIN, GRID_WIRE
from p2pdiloco.compress.quantize import Vector
from p2pdiloco.compress.sparse import DENSITY_MAX, SPARSE
from p2pdiloco.errors import PayloadError
from p2pdiloco.optim.merge import norm

LEVELS = bytes.fromhex("803f0040")
"""1 and 2."""


def awkward_vectors(size: int) -> Iterator[Vector]:
    """Yields noise, ties, zeros of both signs, long gaps, and all orders of magnitude."""
    rng = np.random.default_rng(size)
    noise = rng.standard_normal(size, np.float32)
    yield from (noise, noise.round(), np.sign(noise) / 3, noise * 0)
    yield noise * (rng.random(size) < 0.01)
    yield noise * (np.arange(size) % 9000 > 8200)
    yield (noise * 10 ** rng.uniform(-45, 30, size)).astype(np.float32)


def normal(size: int, seed: int = 0) -> Vector:
    return np.random.default_rng(seed).standard_normal(size, np.float32)


def sent(values: Vector, density: float, wire: str = GRID_WIRE) -> Vector:
    return decode(encode(values, wire, density), values.size, wire)


def decoded(packed: bytes, size: int) -> Vector:
    return decode(payload_of([np.frombuffer(packed, np.uint8)], size, GRID_WIRE), size, GRID_WIRE)


def test_the_format_stays() -> None:
    values = np.array([1, 0, 0, -2, 2, 0, 0, -1], np.float32)
    packed = LEVELS + bytes([25 * 1 + 5 * 4, 5 * 2 + 3, 0])
    assert decoded(packed, 8).tobytes() == values.tobytes()
    assert (GRID.code, GRID.pack(values, 1 / 2).tobytes()) == (5, packed)


@pytest.mark.parametrize("density", [GRID_DENSITY_MIN, 0.3, DENSITY_MAX])
@pytest.mark.parametrize("size", [1, 70, 4096, 20_000])
def test_it_keeps_the_same_values_as_a_list_of_gaps_and_as_well(size: int, density: float) -> None:
    merge = sent(normal(size), 1 / 4) + sent(normal(size, 1), 1 / 4)
    outliers = normal(size)
    outliers[::2000] = 30
    for values in (*awkward_vectors(size), merge, outliers):
        grid = EncodedVector(encode(values, GRID_WIRE, density), size, GRID_WIRE)
        gaps = sent(values, density, "sparse")
        assert np.array_equal(np.sign(grid[:]), np.sign(gaps))
        assert norm(values - grid[:]) <= norm(values - gaps) + 1e-3 * norm(values)
        assert grid.norm == pytest.approx(norm(grid[:]))
        assert grid.num_sent == np.count_nonzero(gaps)
        assert np.array_equal(sent(grid[:], DENSITY_MAX), grid[:])


def test_a_priority_chooses_the_values() -> None:
    values = normal(5000)
    priority = normal(5000, 1)
    grid = GRID.unpack(GRID.pack(values, 1 / 4, priority), 5000)
    gaps = SPARSE.unpack(SPARSE.pack(values, 1 / 4, priority), 5000)
    assert np.array_equal(np.sign(grid), np.sign(gaps))


@pytest.mark.parametrize("density", [GRID_DENSITY_MIN, DENSITY_MAX])
def test_it_takes_at_most_two_percent_more_bytes_for_noise(density: float) -> None:
    values = normal(PIECE_VALUES)
    assert len(encode(values, GRID_WIRE, density)) <= 1.02 * len(encode(values, "sparse", density))


def test_tensors_that_have_not_changed_take_next_to_no_bytes() -> None:
    assert len(encode(np.zeros(PIECE_VALUES, np.float32), GRID_WIRE, 1 / 4)) < 100


@pytest.mark.parametrize("value", [np.nan, np.inf, -np.inf])
def test_values_that_are_not_finite_are_not_encoded(value: float) -> None:
    values = normal(5000)
    values[77] = value
    with pytest.raises(PayloadError, match="not finite"):
        sent(values, 1 / 4)


@pytest.mark.parametrize(
    ("packed", "reason"),
    [
        (LEVELS + bytes(4), "unpacks to"),
        (LEVELS + bytes(2), "expected 7"),
        (LEVELS[:2] + bytes.fromhex("807f") + bytes(3), "levels that"),
        (LEVELS + bytes([125, 0, 0]), "unknown symbol"),
        (LEVELS + bytes([0, 0, 1]), "beyond the end"),
    ],
)
def test_a_malformed_piece_is_refused(packed: bytes, reason: str) -> None:
    with pytest.raises(PayloadError, match=reason):
        decoded(packed, 8)


@settings(max_examples=100, deadline=None, derandomize=True)
@given(st.sampled_from([b"", LEVELS]), st.binary(min_size=3, max_size=7), st.integers(7, 9))
def test_any_piece_is_refused_or_finite(levels: bytes, rest: bytes, size: int) -> None:
    with suppress(PayloadError):
        assert np.isfinite(decoded(levels + rest, size)).sum() == size
