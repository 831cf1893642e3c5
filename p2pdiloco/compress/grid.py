"""Encodes a sparse payload of high density as a grid of digits.

It keeps the same values as sparse.py, but has a digit for every value instead of a list of gaps.
Coding then needs no indexing, only elementwise operations, which numpy runs many times faster.
As in sparse.py, a piece consists of chunks, each with two magnitudes, its *levels*. A *key* is an
integer that orders a chunk's values by magnitude (`keys_of`).

    levels    for each chunk, the low and the high magnitude as bf16
    symbols   a byte each: 25 a + 5 b + c, with one digit from each third of the piece
    digit     0: not sent   1: low   2: high   3: -low   4: -high

The digits of a piece are cut into three equal thirds, and symbol i holds digit i of each. The last
third is filled up with zeros. The decoder uses only integers.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from p2pdiloco.compress.dense import widen
from p2pdiloco.compress.quantize import Bytes, Vector, WireFormat, check_finite
from p2pdiloco.compress.sparse import (
    CHUNK_VALUES,
    DENSITY_DEFAULT,
    KEY_MAGNITUDE,
    Keys,
    Levels,
    Mask,
    Totals,
    as_chunks,
    fit_levels_quickly,
    keys_of,
    level_bytes,
    num_kept,
    read_levels,
)
from p2pdiloco.errors import PayloadError

GRID_WIRE: WireFormat = "sparse grid"
"""A replica chooses this codec by the density, so it is not among those that a spec may name."""
GRID_DENSITY_MIN = 1 / 4
"""At lower densities, zstd compresses a grid clearly worse than a list of gaps."""

_NUM_SYMBOLS = 5**3
_NORMAL_KEY_MIN = 0x00800000
"""The key of the smallest normal float32. Smaller values are not sent."""


@contextmanager
def _unbuffered() -> Iterator[None]:
    """Keeps numpy from copying chunks into longer buffers, which slows broadcasts down."""
    before = np.setbufsize(CHUNK_VALUES)
    try:
        yield
    finally:
        np.setbufsize(before)


@dataclass(frozen=True, slots=True)
class Digits:
    """A `SparsePiece` with a row of digits for each chunk. Zeros fill up the last row."""

    levels: Levels
    digits: Bytes
    size: int

    @property
    def num_bytes(self) -> int:
        return self.digits.nbytes

    def totals(self) -> Totals:
        num_sent = _row_sums((self.digits != 0).view(np.uint8))
        num_low = _row_sums(self.digits & np.uint8(1))
        low, high = widen(self.levels).astype(np.float64).T
        squares = num_low * low * low + (num_sent - num_low) * high * high
        return Totals(int(num_sent.sum()), float(squares.sum()))

    @_unbuffered()
    def dense(self) -> Vector:
        low = self.levels[:, :1]
        high = self.levels[:, 1:]
        # This builds the bits of bf16 without a branch, modulo 2^16. A nonzero digit starts at the
        # high level, an odd digit turns that into the low level, and one above 2 sets the sign bit.
        halves = _times(self.digits != 0, high)
        halves += _times(self.digits & np.uint8(1), low - high)
        halves += _times(self.digits > 2, np.uint16(0x8000))
        return widen(halves.ravel()[: self.size])

    def is_sent(self) -> Mask:
        is_sent: Mask = self.digits.ravel()[: self.size] != 0
        return is_sent

    def within(self, mask: Mask) -> Digits:
        digits = self.digits.copy()
        digits.ravel()[: self.size] *= mask.view(np.uint8)
        return Digits(self.levels, digits, self.size)

    def add_to(self, total: Vector, factor: float) -> None:
        values = self.dense()
        values *= np.float32(factor)
        total += values

    def add_where_sent(self, total: Vector, amount: float) -> None:
        total += self.is_sent() * np.float32(amount)


@dataclass(frozen=True, slots=True)
class Grid:
    """The codec that writes a piece as levels and digits. It has the methods of `sparse.Sparse`."""

    code = 5
    is_coarse = True

    def packed_bytes(self, num_values: int) -> int:
        return level_bytes(num_values) + -(-num_values // 3)

    @_unbuffered()
    def pack(
        self, values: Vector, density: float = DENSITY_DEFAULT, priority: Vector | None = None
    ) -> Bytes:
        if priority is not None and priority is not values:
            values = values * _is_largest(priority, density)
        parts = [_quantize(chunks, density) for _, chunks in as_chunks(values)]
        levels, digits = zip(*parts, strict=True)
        filler = np.zeros(-values.size % 3, np.uint8)
        first, second, third = np.concatenate([*digits, filler]).reshape(3, -1)
        symbols = first * np.uint8(25) + second * np.uint8(5) + third
        return np.concatenate([*levels, symbols])

    def unpack(self, packed: Bytes, num_values: int) -> Vector:
        return self.entries(packed, num_values).dense()

    def entries(self, packed: Bytes, num_values: int) -> Digits:
        expected = self.packed_bytes(num_values)
        if packed.size != expected:
            raise PayloadError(f"a sparse grid of {packed.size} bytes; expected {expected}")
        levels = read_levels(packed[: level_bytes(num_values)])
        symbols = packed[levels.nbytes :]
        if symbols.max() >= _NUM_SYMBOLS:
            raise PayloadError("a sparse grid with an unknown symbol")
        first_two = symbols // np.uint8(5)
        first = first_two // np.uint8(5)
        second = first_two - first * np.uint8(5)
        third = symbols - first_two * np.uint8(5)
        filler = np.zeros(-num_values % CHUNK_VALUES, np.uint8)
        digits = np.concatenate([first, second, third, filler])
        if digits[num_values:].any():
            raise PayloadError(f"a value beyond the end of a piece of {num_values}")
        rows = digits[: num_values + filler.size].reshape(-1, CHUNK_VALUES)
        return Digits(levels, rows, num_values)


GRID = Grid()


def _largest(keys: Keys, density: float) -> Keys:
    """Returns the keys to keep in each row. The smallest of them comes first."""
    first = keys.shape[1] - num_kept(keys.shape[1], density)
    return np.partition(keys, first, axis=1)[:, first:]


def _is_largest(values: Vector, density: float) -> Mask:
    """Returns where a value is among the share `density` of its chunk with the largest keys."""
    blocks = (keys_of(chunks) for _, chunks in as_chunks(values))
    return np.concatenate([(keys >= _largest(keys, density)[:, :1]).ravel() for keys in blocks])


def _quantize(chunks: Vector, density: float) -> tuple[Bytes, Bytes]:
    """Returns the packed levels and the digits of these chunks."""
    is_negative = (chunks < 0).view(np.uint8)
    keys = keys_of(chunks)
    kept = _largest(keys, density)
    smallest_sent = np.maximum(kept[:, :1], _NORMAL_KEY_MIN)
    # The magnitudes are read from the keys, which is exact enough: a level has even fewer bits.
    magnitudes = kept & KEY_MAGNITUDE
    if kept[:, 0].min() < _NORMAL_KEY_MIN:
        magnitudes *= magnitudes >= _NORMAL_KEY_MIN
    magnitudes.sort(axis=1)
    rising = magnitudes.view(np.float32)
    check_finite(rising[:, -1])
    levels, smallest_high = fit_levels_quickly(rising)
    # The digit is 2 * is_negative + 1 + is_high, or 0 for a value that is not sent.
    digits = is_negative + is_negative
    digits += np.uint8(1)
    digits += (keys >= smallest_high.view(np.int32)[:, None]).view(np.uint8)
    digits *= (keys >= smallest_sent).view(np.uint8)
    return levels.ravel().view(np.uint8), digits.ravel()


def _times(flags: Mask | Bytes, factor: Levels | np.uint16) -> npt.NDArray[np.uint16]:
    """Returns `factor` where a flag is set, and 0 elsewhere."""
    product = flags.view(np.uint8).astype(np.uint16)
    product *= factor
    return product


def _row_sums(flags: Bytes) -> npt.NDArray[np.int64]:
    """Counts each row's ones. Most sums are taken in bytes, because widening them is slow."""
    partial = flags.reshape(len(flags), -1, 128).sum(axis=2, dtype=np.uint8)
    counts: npt.NDArray[np.int64] = partial.sum(axis=1, dtype=np.int64)
    return counts
