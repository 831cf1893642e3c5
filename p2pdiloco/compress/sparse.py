"""The codec `sparse`: the largest values of each chunk, in 2 bits.

As in SparseLoCo (arXiv 2508.15706), a value that is sent keeps its sign and gets one of two
magnitudes, which are fitted to its chunk.

    levels    for each chunk, the low and the high magnitude as bf16
    symbols   a byte each: gap << 2 | is_negative << 1 | is_high   skips `gap` <= 62 zeros, sets one
                           252                                     skips 63 zeros

Gaps are nearly geometric, so zstd's Huffman stage brings the symbols close to their entropy. They
cannot express a repeated position, and the decoder needs neither the density nor any arithmetic on
floats. What is not sent must be carried over, by error_feedback.py or difference.py.
"""

import math
from dataclasses import dataclass
from typing import NamedTuple, TypeAlias, TypeVar

import numpy as np
import numpy.typing as npt

from p2pdiloco.compress.bf16 import widen
from p2pdiloco.compress.quantize import Bytes, Vector, check_finite
from p2pdiloco.errors import PayloadError

CHUNK_VALUES = 4096
"""The top-k selection and the two magnitudes apply to chunks of this many values."""
DENSITY_MIN = 1 / 256
DENSITY_DEFAULT = 1 / 32
DENSITY_MAX = 1 / 2

Positions: TypeAlias = npt.NDArray[np.intp]
_Halves: TypeAlias = npt.NDArray[np.uint16]
_T = TypeVar("_T", bound=np.generic)

_SKIPPED = 63
_SKIP = _SKIPPED << 2

_LEVEL_MIN = 0x0080
"""The bit pattern of the smallest positive normal bf16. Some machines flush smaller numbers to
zero."""
_LEVEL_MAX = 0x7F7F
"""The bit pattern of the largest finite bf16."""

_TIE_STEP = 2531
_TIE_RANKS = np.arange(CHUNK_VALUES, dtype=np.int32) * _TIE_STEP % CHUNK_VALUES
"""Decides between equal magnitudes, which abound in merges. Steps of the golden ratio spread the
winners evenly over the chunk, and so over the tensors that share it."""
_RANK_TO_COLUMN = np.int32(pow(_TIE_STEP, -1, CHUNK_VALUES))
"""The factor that turns a rank back into its column, modulo the length of a chunk."""


class Entries(NamedTuple):
    """The values of a piece that are not zero, by rising position."""

    positions: Positions
    values: Vector

    def dense(self, num_values: int) -> Vector:
        """Returns the whole piece, with its zeros."""
        piece = np.zeros(num_values, np.float32)
        np.add.at(piece, self.positions, self.values)  # This is faster than an assignment.
        return piece


@dataclass(frozen=True, slots=True)
class Sparse:
    code = 4
    is_coarse = True

    def packed_bytes(self, num_values: int) -> int:
        """Returns an upper bound, since the size depends on the values and the density."""
        num_symbols = _num_kept(num_values, DENSITY_MAX) + num_values // _SKIPPED
        return _level_bytes(num_values) + num_symbols

    def pack(
        self, values: Vector, density: float = DENSITY_DEFAULT, priority: Vector | None = None
    ) -> Bytes:
        """Packs the values of largest magnitude, or those where `priority` is largest
        in magnitude."""
        if not DENSITY_MIN <= density <= DENSITY_MAX:
            raise ValueError(f"expected a density from 1/256 to 1/2, got {density}")
        chosen = _largest(values if priority is None else priority, density)
        if not chosen:
            return np.empty(0, np.uint8)
        parts = [_quantize(values, positions) for positions in chosen]
        levels, positions, codes = map(np.concatenate, zip(*parts, strict=True))
        return np.concatenate([levels.view(np.uint8), _to_symbols(positions, codes)])

    def unpack(self, packed: Bytes, num_values: int) -> Vector:
        return self.entries(packed, num_values).dense(num_values)

    def entries(self, packed: Bytes, num_values: int) -> Entries:
        """Works like `unpack`, but returns only the values that were sent, with their positions."""
        levels, positions, codes = _parse(packed, num_values)
        table = widen(np.concatenate([levels, levels | np.uint16(0x8000)], axis=1))
        # The table has a row for each chunk, and a column for each code.
        bounds = positions.searchsorted(CHUNK_VALUES * np.arange(len(table) + 1))
        rows = np.arange(0, table.size, 4, dtype=np.min_scalar_type(table.size))
        cells = rows.repeat(bounds[1:] - bounds[:-1]) + codes
        return Entries(positions, gather(table, cells))

    def is_sent(self, packed: Bytes, num_values: int) -> npt.NDArray[np.bool_]:
        """Returns where `unpack` is not zero, without looking up the values."""
        _, positions, _ = _parse(packed, num_values)
        is_sent = np.zeros(num_values, np.bool_)
        is_sent[positions] = True
        return is_sent


SPARSE = Sparse()


def bytes_per_value(density: float) -> float:
    """Estimates the size after zstd: the entropy of random positions, 2 bits each, and levels."""
    position_bits = -density * math.log2(density) - (1 - density) * math.log2(1 - density)
    return (position_bits + 2 * density) / 8 + 4 / CHUNK_VALUES


def gather(values: npt.NDArray[_T], indices: npt.NDArray[np.integer]) -> npt.NDArray[_T]:
    """Works like `take` for indices that are known to be in range, in half the time."""
    return values.take(indices, mode="wrap")


def _num_kept(num_values: int, density: float) -> int:
    return math.ceil(num_values * density)


def _level_bytes(num_values: int) -> int:
    return 4 * -(-num_values // CHUNK_VALUES)


def _largest(values: Vector, density: float) -> list[Positions]:
    """Returns the positions to keep, as [chunks, k] arrays for the whole chunks and the tail."""
    tail = values.size - values.size % CHUNK_VALUES
    blocks = [(0, values[:tail].reshape(-1, CHUNK_VALUES)), (tail, values[None, tail:])]
    return [
        _largest_columns(chunks, density) + (start + CHUNK_VALUES * np.arange(len(chunks)))[:, None]
        for start, chunks in blocks
        if chunks.size
    ]


def _largest_columns(chunks: Vector, density: float) -> npt.NDArray[np.int32]:
    """Returns the columns of each row's largest magnitudes, in rising order. NaN counts as largest.

    Each key is a magnitude whose last 12 bits are replaced by a code for its column, so magnitudes
    within 0.05 % may tie. This avoids the slow `argpartition`, and also the runs of equal keys that
    slow down `partition`.
    """
    width = chunks.shape[1]
    first = width - _num_kept(width, density)
    keys = chunks.view(np.int32) & np.int32(0x7FFFF000)
    keys |= _TIE_RANKS[:width]
    keys.partition(first, axis=1)
    columns = keys[:, first:] * _RANK_TO_COLUMN  # An overflow leaves the last 12 bits right.
    columns &= CHUNK_VALUES - 1
    columns.sort(axis=1)
    return columns


def _quantize(values: Vector, positions: Positions) -> tuple[_Halves, Positions, Bytes]:
    """Returns the levels of these chunks, and the positions and 2-bit codes of nonzero values."""
    kept = gather(values, positions)
    check_finite(kept)
    magnitudes = np.abs(kept)
    is_sent = magnitudes >= np.finfo(np.float32).smallest_normal
    sends_all = is_sent.all()
    if not sends_all:
        magnitudes *= is_sent
    levels, smallest_high = _fit_levels(magnitudes)
    is_negative = (kept < 0).view(np.uint8)
    is_high = (magnitudes >= smallest_high[:, None]).view(np.uint8)
    codes = is_negative * np.uint8(2) + is_high
    if sends_all:
        return levels.ravel(), positions.ravel(), codes.ravel()
    sent = np.flatnonzero(is_sent)
    return levels.ravel(), gather(positions, sent), gather(codes, sent)


def _fit_levels(magnitudes: Vector) -> tuple[_Halves, Vector]:
    """Returns each row's two levels of least squared error, and its smallest high-level magnitude.

    Every split of the sorted nonzero magnitudes is tried. A few outliers, such as a small tensor of
    another scale, therefore get a level of their own.
    """
    rising = np.sort(magnitudes, axis=1)
    falling = rising[:, ::-1]
    sum_high = falling.astype(np.float64).cumsum(axis=1)
    sum_low = sum_high[:, -1:] - sum_high
    num_high = np.arange(1.0, falling.shape[1] + 1)
    num_low = falling.shape[1] - num_high
    if not rising[:, 0].all():
        num_zeros = (rising != 0).argmax(axis=1, keepdims=True)
        num_low = num_low - num_zeros.astype(np.float64)
    num_low[num_low < 1] = 1
    low = sum_low / num_low
    high = sum_high / num_high
    # The squared error is least where the levels explain the largest sum of squares.
    explained = np.multiply(low, sum_low, out=sum_low)
    explained += np.multiply(high, sum_high, out=sum_high)
    best = np.arange(len(falling)), explained.argmax(axis=1)
    bits = np.stack([low[best], high[best]], axis=1).astype(np.float32).view(np.uint32)
    return ((bits + 0x8000) >> 16).clip(_LEVEL_MIN, _LEVEL_MAX).astype(np.uint16), falling[best]


def _to_symbols(positions: Positions, codes: Bytes) -> Bytes:
    gaps = positions.astype(np.int32)
    gaps[1:] -= gaps[:-1] + 1
    skips = gaps // _SKIPPED
    setting: Bytes = (gaps - skips * _SKIPPED).astype(np.uint8) * np.uint8(4) + codes
    if not skips.any():
        return setting
    places = (skips + 1).cumsum() - 1
    symbols = np.full(places[-1] + 1, _SKIP, np.uint8)
    symbols[places] = setting
    return symbols


def _parse(packed: Bytes, num_values: int) -> tuple[_Halves, Positions, Bytes]:
    """Returns a piece's levels, positions and codes. Raises PayloadError if any is invalid."""
    start = _level_bytes(num_values)
    if packed.size < start:
        raise PayloadError(f"a sparse piece of {packed.size} bytes; its levels take {start}")
    levels = packed[:start].view(np.uint16).reshape(-1, 2)
    if ((levels < _LEVEL_MIN) | (levels > _LEVEL_MAX)).any():
        raise PayloadError("sparse levels that are not positive, out of range or not finite")
    positions, codes = _from_symbols(packed[start:])
    if positions.size and positions[-1] >= num_values:
        raise PayloadError(f"a value at position {positions[-1]} of a piece of {num_values}")
    return levels, positions, codes


def _from_symbols(symbols: Bytes) -> tuple[Positions, Bytes]:
    if symbols.size and (symbols.max() > _SKIP or symbols[-1] == _SKIP):
        raise PayloadError("a sparse piece with an unknown symbol, or one that ends in a gap")
    is_value = symbols != _SKIP
    steps = (symbols // 4 + is_value.view(np.uint8)).astype(np.intp)
    steps[:1] -= 1  # The walk starts before position 0.
    positions = steps.cumsum(out=steps)
    codes = symbols & np.uint8(3)
    if is_value.all():
        return positions, codes
    found = np.flatnonzero(is_value)
    return gather(positions, found), gather(codes, found)
