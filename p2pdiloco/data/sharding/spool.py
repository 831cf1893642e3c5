"""Splits rows into even samples, in bounded memory, through a temp file.

Rows are written in shuffled blocks. A sample takes one slice of every block, so it covers all the
data with one read per block rather than one per row.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import pairwise
from typing import IO

import numpy as np
import numpy.typing as npt

BLOCK_BYTES = 1 << 22
"""The bytes of rows that are held and shuffled at once. This gives each of 1,024 samples one page
of the file."""


def permutation(size: int, key: int) -> npt.NDArray[np.intp]:
    """Returns a permutation of `range(size)` that depends only on `key`.

    It sorts raw random bits, because NumPy keeps those stable across versions, unlike its shuffles.
    """
    return np.argsort(np.random.PCG64(key).random_raw(size), kind="stable")


def row_offsets(rows: list[bytes]) -> bytes:
    """Returns where each row begins and the last one ends, as little-endian int64."""
    return np.cumsum([0, *map(len, rows)]).astype("<i8").tobytes()


@dataclass(frozen=True, slots=True)
class _Block:
    """A block in the spool's file: the offsets of its rows, followed by the shuffled rows."""

    position: int
    first_row: int
    num_rows: int


class Spool:
    """Writes all of `rows` to `file`, and reads them back from there."""

    def __init__(self, file: IO[bytes], rows: Iterable[bytes]) -> None:
        self._file = file
        self._blocks: list[_Block] = []
        self.num_rows = 0
        self.num_bytes = 0
        self._pending: list[bytes] = []
        self._pending_bytes = 0
        for row in rows:
            self.add(row)
        self.flush()

    def add(self, row: bytes) -> None:
        """Adds a further row. All rows must be added and flushed before any is read."""
        self._pending.append(row)
        self._pending_bytes += len(row)
        if self._pending_bytes >= BLOCK_BYTES:
            self.flush()

    def flush(self) -> None:
        """Writes the rows that have been added as a block."""
        self._append(self._pending)
        self._pending = []
        self._pending_bytes = 0

    def __iter__(self) -> Iterator[bytes]:
        for block in self._blocks:
            yield from self._read(block, 0, block.num_rows)

    def rows_at(self, indexes: list[int]) -> list[bytes]:
        """Returns the rows at these indexes of the original, unshuffled order."""
        found = {}
        for block in self._blocks:
            wanted = [index for index in indexes if 0 <= index - block.first_row < block.num_rows]
            if wanted:
                places = np.argsort(permutation(block.num_rows, block.first_row))
                for index in wanted:
                    place = int(places[index - block.first_row])
                    (found[index],) = self._read(block, place, place + 1)
        return [found[index] for index in indexes]

    def sample(self, index: int, num_samples: int) -> Iterator[bytes]:
        """Yields one of `num_samples` disjoint samples, whose sizes differ by at most one row."""
        for block in self._blocks:
            # The first slices have one more row. The samples take turns at getting them.
            slice_rows, num_larger = divmod(block.num_rows, num_samples)
            slice_index = (index - block.first_row) % num_samples
            start = slice_index * slice_rows + min(slice_index, num_larger)
            size = slice_rows + 1 if slice_index < num_larger else slice_rows
            yield from self._read(block, start, start + size)

    def _append(self, rows: list[bytes]) -> None:
        shuffled = [rows[index] for index in permutation(len(rows), self.num_rows).tolist()]
        self._blocks.append(_Block(self._file.tell(), self.num_rows, len(rows)))
        self._file.write(row_offsets(shuffled))
        self.num_bytes += self._file.write(b"".join(shuffled))
        self.num_rows += len(rows)

    def _read(self, block: _Block, start: int, stop: int) -> list[bytes]:
        self._file.seek(block.position + 8 * start)
        offsets = np.frombuffer(self._file.read(8 * (stop - start + 1)), "<i8")
        self._file.seek(block.position + 8 * (block.num_rows + 1) + offsets.item(0))
        data = self._file.read(offsets.item(-1) - offsets.item(0))
        bounds = (offsets - offsets[0]).tolist()
        return [data[begin:end] for begin, end in pairwise(bounds)]
