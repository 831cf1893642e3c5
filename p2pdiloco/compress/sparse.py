"""The codec `sparse`: the largest values of each chunk, in 2 bits.

The codec packs one *piece* of a vector at a time (codec.py), and cuts that into *chunks* of 4,096
values. As in SparseLoCo (arXiv 2508.15706), a value that is sent keeps its sign and gets one of two
magnitudes, the *levels*, which are fitted to its chunk. A *split* of the sorted magnitudes gives
the largest ones the high level, and the other nonzero ones the low level. Each level is the mean of
its magnitudes. A packed piece has two parts:

    levels    for each chunk, the low and the high magnitude as bf16
    symbols   a byte each: gap << 2 | is_negative << 1 | is_high   skips `gap` <= 62 zeros, sets one
                           252                                     skips 63 zeros

The last two bits of a symbol are the value's *code*. Values at the positions 3 and 70 thus take
three symbols: a gap of 3 with the first code, 252, and a gap of 3 with the second code.

Gaps are nearly geometric, so zstd's Huffman stage brings the symbols close to their entropy. They
cannot express a repeated position, and the decoder needs neither the density nor any arithmetic on
floats. What is not sent must be carried over, by error_feedback.py or difference.py.
At high densities, grid.py has a faster form of the same values.
"""

import math
from dataclasses import dataclass
from typing import NamedTuple, Protocol

import numpy as np
import numpy.typing as npt

from p2pdiloco.compress.dense import widen
from p2pdiloco.compress.norms import sum_of_squares
from p2pdiloco.compress.quantize import Bytes, Vector, check_finite
from p2pdiloco.errors import PayloadError

CHUNK_VALUES = 4096
"""The top-k selection and the two magnitudes apply to chunks of this many values.

Chunks ignore the boundaries of tensors. The weights of a norm layer are therefore sent only once
their accumulated change is as large as that of the matrix beside them.
"""
DENSITY_MIN = 1 / 256
DENSITY_DEFAULT = 1 / 32
DENSITY_MAX = 1 / 2

_SKIPPED = 63
_SKIP = _SKIPPED << 2
"""The symbol that sets no value, and stands for `_SKIPPED` zeros."""

KEY_MAGNITUDE = np.int32(0x7FFFF000)
"""The bits of a float32 that its key keeps; see `keys_of`."""

_TIE_STEP = 2531
_TIE_RANKS = np.arange(CHUNK_VALUES, dtype=np.int32) * _TIE_STEP % CHUNK_VALUES
"""Decides between equal magnitudes, which abound in merges. Steps of the golden ratio spread the
winners evenly over the chunk, and so over the tensors that share it."""
_RANK_TO_COLUMN = np.int32(pow(_TIE_STEP, -1, CHUNK_VALUES))
"""The factor that turns a rank back into its column, modulo the length of a chunk."""

_LEVEL_MIN = 0x0080
"""The bit pattern of the smallest positive normal bf16. Some machines flush smaller numbers to
zero."""
_LEVEL_MAX = 0x7F7F
"""The bit pattern of the largest finite bf16."""

_STRIDE = 32
"""The distance between the splits that `fit_levels_quickly` tries first."""

type Levels = npt.NDArray[np.uint16]
type _Doubles = npt.NDArray[np.float64]

type Positions = npt.NDArray[np.intp]
type Mask = npt.NDArray[np.bool_]
type Keys = npt.NDArray[np.int32]


class Totals(NamedTuple):
    """The number of values that a sparse piece carries, and the sum of their squares."""

    num_sent: int
    squares: float


class Fit(NamedTuple):
    """Each chunk's levels, and the smallest magnitude that gets the high one."""

    levels: Levels
    smallest_high: Vector


class SparsePiece(Protocol):
    """The values that one piece of a sparse payload carries, after they have been checked."""

    @property
    def num_bytes(self) -> int:
        """The memory that the piece takes."""

    def totals(self) -> Totals: ...

    def dense(self) -> Vector:
        """Returns the whole piece, with its zeros."""

    def is_sent(self) -> Mask:
        """Returns where `dense` is not zero."""

    def within(self, mask: Mask) -> SparsePiece:
        """Returns the piece without the values at which `mask` is false."""

    def add_to(self, total: Vector, factor: float) -> None:
        """Adds factor * `dense` to `total`, by one multiplication and one addition in float32."""

    def add_where_sent(self, total: Vector, amount: float) -> None:
        """Adds `amount` to `total` wherever the piece has a value."""


@dataclass(frozen=True, slots=True)
class Entries:
    """A `SparsePiece` that lists its values by rising position."""

    positions: Positions
    values: Vector
    size: int

    @property
    def num_bytes(self) -> int:
        return self.positions.nbytes + self.values.nbytes

    def totals(self) -> Totals:
        return Totals(self.values.size, sum_of_squares(self.values))

    def dense(self) -> Vector:
        piece = np.zeros(self.size, np.float32)
        np.add.at(piece, self.positions, self.values)  # This is faster than an assignment.
        return piece

    def is_sent(self) -> Mask:
        is_sent = np.zeros(self.size, np.bool_)
        is_sent[self.positions] = True
        return is_sent

    def within(self, mask: Mask) -> Entries:
        kept = np.flatnonzero(_gather(mask, self.positions))
        return Entries(_gather(self.positions, kept), _gather(self.values, kept), self.size)

    def add_to(self, total: Vector, factor: float) -> None:
        np.add.at(total, self.positions, self.values * np.float32(factor))

    def add_where_sent(self, total: Vector, amount: float) -> None:
        np.add.at(total, self.positions, np.float32(amount))


@dataclass(frozen=True, slots=True)
class Sparse:
    """The `Quantizer` that writes a piece as levels and symbols."""

    code = 4
    is_coarse = True

    def packed_bytes(self, num_values: int) -> int:
        """Returns an upper bound, since the size depends on the values and the density."""
        num_symbols = num_kept(num_values, DENSITY_MAX) + num_values // _SKIPPED
        return level_bytes(num_values) + num_symbols

    def pack(
        self, values: Vector, density: float = DENSITY_DEFAULT, priority: Vector | None = None
    ) -> Bytes:
        """Packs the values of largest magnitude, or those where `priority` is largest
        in magnitude."""
        chosen = _largest(values if priority is None else priority, density)
        if not chosen:
            return np.empty(0, np.uint8)
        parts = [_quantize(values, positions) for positions in chosen]
        levels, positions, codes = map(np.concatenate, zip(*parts, strict=True))
        return np.concatenate([levels.view(np.uint8), _to_symbols(positions, codes)])

    def unpack(self, packed: Bytes, num_values: int) -> Vector:
        return self.entries(packed, num_values).dense()

    def entries(self, packed: Bytes, num_values: int) -> Entries:
        """Works like `unpack`, but returns only the values that were sent, with their positions."""
        levels, positions, codes = _parse(packed, num_values)
        table = widen(np.concatenate([levels, levels | np.uint16(0x8000)], axis=1))
        # The table has a row for each chunk, and a column for each code: low, high, -low, -high.
        # `cells` has each value's flat index in it: the start of its chunk's row, plus its code.
        bounds = positions.searchsorted(CHUNK_VALUES * np.arange(len(table) + 1))
        rows = np.arange(0, table.size, 4, dtype=np.min_scalar_type(table.size))
        cells = rows.repeat(bounds[1:] - bounds[:-1]) + codes
        return Entries(positions, _gather(table, cells), num_values)


SPARSE = Sparse()


def bytes_per_value(density: float) -> float:
    """Estimates the size after zstd: the entropy of random positions, 2 bits each, and levels."""
    position_bits = -density * math.log2(density) - (1 - density) * math.log2(1 - density)
    return (position_bits + 2 * density) / 8 + 4 / CHUNK_VALUES


def num_kept(num_values: int, density: float) -> int:
    """Returns how many values are sent. Raises ValueError for a density that is out of range."""
    if not DENSITY_MIN <= density <= DENSITY_MAX:
        raise ValueError(f"expected a density from 1/256 to 1/2, got {density}")
    return math.ceil(num_values * density)


def level_bytes(num_values: int) -> int:
    return 4 * -(-num_values // CHUNK_VALUES)


def as_chunks(values: Vector) -> list[tuple[int, Vector]]:
    """Returns the whole chunks and the tail, each as its start and a view with a row per chunk."""
    tail = values.size - values.size % CHUNK_VALUES
    blocks = [(0, values[:tail].reshape(-1, CHUNK_VALUES)), (tail, values[None, tail:])]
    return [(start, chunks) for start, chunks in blocks if chunks.size]


def keys_of(chunks: Vector) -> Keys:
    """Returns distinct integers that order each row by magnitude. NaN counts as largest.

    Each key is a magnitude whose last 12 bits are replaced by a code for its column, so magnitudes
    within 0.05 % may tie. This avoids the slow `argpartition`, and also the runs of equal keys that
    slow down `partition`.
    """
    keys = chunks.view(np.int32) & KEY_MAGNITUDE
    keys |= _TIE_RANKS[: chunks.shape[1]]
    return keys


def read_levels(packed: Bytes) -> Levels:
    """Returns the levels that these bytes hold. Raises PayloadError if any is invalid."""
    levels = packed.view(np.uint16).reshape(-1, 2)
    if ((levels < _LEVEL_MIN) | (levels > _LEVEL_MAX)).any():
        raise PayloadError("sparse levels that are not positive, out of range or not finite")
    return levels


def fit_levels(rising: Vector) -> Fit:
    """Returns the levels of least squared error for these sorted magnitudes, a row per chunk.

    Every split is tried. A few outliers, such as a small tensor of another scale, therefore get a
    level of their own.
    """
    falling = rising[:, ::-1]
    sum_high = falling.astype(np.float64).cumsum(axis=1)
    num_high = np.arange(1.0, falling.shape[1] + 1)
    return _Splits(sum_high, num_high, sum_high[:, -1:], _count_nonzero(rising)).fit(falling)


def fit_levels_quickly(rising: Vector) -> Fit:
    """Works like `fit_levels`, but first tries only the splits between blocks of `_STRIDE`.

    It then tries all splits within three blocks: the two on either side of the best split so far,
    and the block of the largest magnitudes, which holds any outliers.
    """
    num_chunks, width = rising.shape
    if width % _STRIDE:
        zeros = np.zeros((num_chunks, -width % _STRIDE), np.float32)
        rising = np.concatenate([zeros, rising], axis=1)
    blocks = rising.reshape(num_chunks, -1, _STRIDE)
    sums = np.einsum("cbv->cb", blocks, dtype=np.float64)[:, ::-1]
    sums_through = sums.cumsum(axis=1)
    total = sums_through[:, -1:]
    count = _count_nonzero(rising)
    num_high = np.arange(1.0, rising.shape[1] + 1).reshape(-1, _STRIDE)
    best = _Splits(sums_through, num_high[:, -1], total, count).best

    chunks = np.arange(num_chunks)[:, None]
    tried = np.minimum(best[:, None] + np.arange(-1, 2), len(num_high) - 1)
    tried[:, 0] = 0  # Blocks are numbered from the largest magnitudes down.
    falling = blocks[:, ::-1, ::-1][chunks, tried]
    sum_high = falling.cumsum(axis=2, dtype=np.float64) + (sums_through - sums)[chunks, tried, None]
    rows = (num_chunks, -1)
    splits = _Splits(sum_high.reshape(rows), num_high[tried].reshape(rows), total, count)
    return splits.fit(falling.reshape(rows))


class _Splits:
    """Compares splits, which are given by the sum and the number of their high magnitudes.

    `total` and `count` are the sum and the number of all nonzero magnitudes.
    """

    def __init__(
        self, sum_high: _Doubles, num_high: _Doubles, total: _Doubles, count: _Doubles | float
    ) -> None:
        sum_low = total - sum_high
        self._low = sum_low / np.maximum(count - num_high, 1)
        self._high = sum_high / num_high
        # The squared error is least where the levels explain the largest sum of squares.
        explained = np.multiply(self._low, sum_low, out=sum_low)
        explained += self._high * sum_high
        self.best: npt.NDArray[np.intp] = explained.argmax(axis=1)

    def fit(self, smallest_high: Vector) -> Fit:
        """Returns the best split's fit, given the smallest high magnitude of each split."""
        best = np.arange(self.best.size), self.best
        means = np.array([self._low[best], self._high[best]], np.float32).T
        rounded = (means.view(np.uint32) + 0x8000) >> 16
        bounded = np.minimum(np.maximum(rounded, _LEVEL_MIN), _LEVEL_MAX)
        return Fit(bounded.astype(np.uint16), smallest_high[best])


def _gather[T: np.generic](
    values: npt.NDArray[T], indices: npt.NDArray[np.integer]
) -> npt.NDArray[T]:
    """Works like `take` for indices that are known to be in range, in half the time."""
    taken: npt.NDArray[T] = values.take(indices, mode="wrap")
    return taken


def _largest(values: Vector, density: float) -> list[Positions]:
    """Returns the positions to keep, as [chunks, k] arrays for the whole chunks and the tail."""
    return [
        _largest_columns(chunks, density) + (start + CHUNK_VALUES * np.arange(len(chunks)))[:, None]
        for start, chunks in as_chunks(values)
    ]


def _largest_columns(chunks: Vector, density: float) -> npt.NDArray[np.int32]:
    """Returns the columns of each row's largest magnitudes, in rising order."""
    first = chunks.shape[1] - num_kept(chunks.shape[1], density)
    keys = keys_of(chunks)
    keys.partition(first, axis=1)
    columns = keys[:, first:] * _RANK_TO_COLUMN  # An overflow leaves the last 12 bits right.
    columns &= CHUNK_VALUES - 1
    columns.sort(axis=1)
    return columns


def _quantize(values: Vector, positions: Positions) -> tuple[Levels, Positions, Bytes]:
    """Returns the levels of these chunks, and the positions and 2-bit codes of nonzero values."""
    kept = _gather(values, positions)
    check_finite(kept)
    magnitudes = np.abs(kept)
    is_sent = magnitudes >= np.finfo(np.float32).smallest_normal
    sends_all = is_sent.all()
    if not sends_all:
        magnitudes *= is_sent
    levels, smallest_high = fit_levels(np.sort(magnitudes, axis=1))
    is_negative = (kept < 0).view(np.uint8)
    is_high = (magnitudes >= smallest_high[:, None]).view(np.uint8)
    codes = is_negative * np.uint8(2) + is_high
    if sends_all:
        return levels.ravel(), positions.ravel(), codes.ravel()
    sent = np.flatnonzero(is_sent)
    return levels.ravel(), _gather(positions, sent), _gather(codes, sent)


def _to_symbols(positions: Positions, codes: Bytes) -> Bytes:
    """Returns a symbol for each value, preceded by as many `_SKIP` as its gap needs."""
    gaps = positions.astype(np.int32)
    gaps[1:] -= gaps[:-1] + 1
    skips = gaps // _SKIPPED
    value_symbols: Bytes = (gaps - skips * _SKIPPED).astype(np.uint8) * np.uint8(4) + codes
    if not skips.any():
        return value_symbols
    places = (skips + 1).cumsum() - 1
    symbols = np.full(places[-1] + 1, _SKIP, np.uint8)
    symbols[places] = value_symbols
    return symbols


def _parse(packed: Bytes, num_values: int) -> tuple[Levels, Positions, Bytes]:
    """Returns a piece's levels, positions and codes. Raises PayloadError if any is invalid."""
    start = level_bytes(num_values)
    if packed.size < start:
        raise PayloadError(f"a sparse piece of {packed.size} bytes; its levels take {start}")
    levels = read_levels(packed[:start])
    positions, codes = _from_symbols(packed[start:])
    if positions.size and positions[-1] >= num_values:
        raise PayloadError(f"a value at position {positions[-1]} of a piece of {num_values}")
    return levels, positions, codes


def _from_symbols(symbols: Bytes) -> tuple[Positions, Bytes]:
    """Reverses `_to_symbols`. Each symbol advances by its gap, and by 1 more if it sets a value."""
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
    return _gather(positions, found), _gather(codes, found)


def _count_nonzero(rising: Vector) -> _Doubles | float:
    """Counts the nonzero values of each sorted row. Without any zero, one number serves all."""
    width = float(rising.shape[1])
    if rising[:, 0].all():
        return width
    counts: _Doubles = width - (rising != 0).argmax(axis=1, keepdims=True)
    return counts
