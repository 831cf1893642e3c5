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
from typing import NamedTuple, TypeAlias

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

_SKIPPED = 63
_SKIP = _SKIPPED << 2

_LEVEL_MIN = 0x0080
"""The bit pattern of the smallest positive normal bf16. Some machines flush smaller numbers to
zero."""
_LEVEL_MAX = 0x7F7F
"""The bit pattern of the largest finite bf16."""

_TIE_RANKS = np.arange(CHUNK_VALUES, dtype=np.int32) * 2531 % CHUNK_VALUES
"""Decides between equal magnitudes, which abound in merges. Steps of the golden ratio spread the
winners evenly over the chunk, and so over the tensors that share it."""
_COLUMN_OF_RANK = np.argsort(_TIE_RANKS).astype(np.int32)


class Entries(NamedTuple):
    """The values of a piece that are not zero, by rising position."""

    positions: Positions
    values: Vector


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
        positions, sent = self.entries(packed, num_values)
        values = np.zeros(num_values, np.float32)
        values[positions] = sent
        return values

    def entries(self, packed: Bytes, num_values: int) -> Entries:
        """Works like `unpack`, but returns only the values that were sent, with their positions."""
        start = _level_bytes(num_values)
        if packed.size < start:
            raise PayloadError(f"a sparse piece of {packed.size} bytes; its levels take {start}")
        levels = packed[:start].view(np.uint16).reshape(-1, 2)
        if ((levels < _LEVEL_MIN) | (levels > _LEVEL_MAX)).any():
            raise PayloadError("sparse levels that are not positive, out of range or not finite")
        positions, codes = _from_symbols(packed[start:])
        if positions.size and positions[-1] >= num_values:
            raise PayloadError(f"a value at position {positions[-1]} of a piece of {num_values}")
        table = widen(np.concatenate([levels, levels | np.uint16(0x8000)], axis=1))
        return Entries(positions, table.take(positions // CHUNK_VALUES * 4 + codes))


SPARSE = Sparse()


def bytes_per_value(density: float) -> float:
    """Estimates the size after zstd: the entropy of random positions, 2 bits each, and levels."""
    position_bits = -density * math.log2(density) - (1 - density) * math.log2(1 - density)
    return (position_bits + 2 * density) / 8 + 4 / CHUNK_VALUES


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
    return np.sort(_COLUMN_OF_RANK.take(keys[:, first:] & (CHUNK_VALUES - 1)), axis=1)


def _quantize(values: Vector, positions: Positions) -> tuple[_Halves, Positions, Bytes]:
    """Returns the levels of these chunks, and the positions and 2-bit codes of nonzero values."""
    kept = values.take(positions)
    check_finite(kept)
    magnitudes = np.abs(kept)
    is_sent = magnitudes >= np.finfo(np.float32).smallest_normal
    magnitudes *= is_sent
    levels, smallest_high = _fit_levels(magnitudes)
    codes = (kept < 0) * np.uint8(2) + (magnitudes >= smallest_high[:, None])
    sent = slice(None) if is_sent.all() else np.flatnonzero(is_sent)
    return levels.reshape(-1), positions.reshape(-1)[sent], codes.reshape(-1)[sent]


def _fit_levels(magnitudes: Vector) -> tuple[_Halves, Vector]:
    """Returns each row's two levels of least squared error, and its smallest high-level magnitude.

    Every split of the sorted nonzero magnitudes is tried. A few outliers, such as a small tensor of
    another scale, therefore get a level of their own.
    """
    falling = np.sort(magnitudes, axis=1)[:, ::-1]
    sum_high = falling.astype(np.float64).cumsum(axis=1)
    sum_low = sum_high[:, -1:] - sum_high
    num_high = np.arange(1.0, falling.shape[1] + 1)
    num_low = np.maximum(np.count_nonzero(magnitudes, axis=1)[:, None] - num_high, 1)
    low = sum_low / num_low
    high = sum_high / num_high
    best = np.arange(len(falling)), (low * sum_low + high * sum_high).argmax(axis=1)
    bits = np.stack([low[best], high[best]], axis=1).astype(np.float32).view(np.uint32)
    return ((bits + 0x8000) >> 16).clip(_LEVEL_MIN, _LEVEL_MAX).astype(np.uint16), falling[best]


def _to_symbols(positions: Positions, codes: Bytes) -> Bytes:
    gaps = np.diff(positions, prepend=-1) - 1
    skips = gaps // _SKIPPED
    symbols = np.full(gaps.size + skips.sum(), _SKIP, np.uint8)
    symbols[(skips + 1).cumsum() - 1] = (gaps - skips * _SKIPPED).astype(np.uint8) * 4 + codes
    return symbols


def _from_symbols(symbols: Bytes) -> tuple[Positions, Bytes]:
    if symbols.size and (symbols.max() > _SKIP or symbols[-1] == _SKIP):
        raise PayloadError("a sparse piece with an unknown symbol, or one that ends in a gap")
    is_value = symbols != _SKIP
    ends = (symbols // 4 + is_value).astype(np.intp).cumsum()
    found = np.flatnonzero(is_value)
    return ends.take(found) - 1, symbols.take(found) & np.uint8(3)
