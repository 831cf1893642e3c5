"""Allocates large vectors, and walks them piece by piece so that few pieces stay in memory.

The `Allocator` here gives plain memory. That of the daemon's `storage.scratch` may give a *paged*
buffer, which is backed by a file. `pieces` drops each part of such a buffer from memory after use,
and from then on that part may be read but not written.
"""

from collections.abc import Iterable, Iterator
from typing import Any

import numpy as np
import numpy.typing as npt

from p2pdiloco.compress.codec import PIECE_VALUES
from p2pdiloco.compress.yield_points import yield_point

type Buffer = bytes | bytearray | memoryview

_PIECE_BYTES = 4 * PIECE_VALUES


class PagedBuffer:
    """The base class of buffers that can drop parts of themselves from memory."""

    def release(self, start: int, stop: int) -> None:
        """Drops the bytes between these offsets from memory. They can still be read."""
        raise NotImplementedError


class Allocator:
    """Allocates vectors in plain memory."""

    saves_memory = False
    """Whether memory is so short that nothing should be cached."""

    def allocate(self, num_bytes: int) -> npt.NDArray[np.uint8]:
        """Returns writable zeros."""
        return np.zeros(num_bytes, np.uint8)

    def collect(
        self, parts: Iterable[npt.NDArray[np.float32]], num_values: int
    ) -> npt.NDArray[np.float32]:
        """Concatenates codec-sized pieces into a new vector. If that `is_paged`, it must not be
        written afterwards."""
        values = self.allocate(4 * num_values).view(np.float32)
        start = 0
        for part in parts:
            assert part.dtype == np.float32 and part.size == min(PIECE_VALUES, num_values - start)
            self._put(values, start, part)
            start += part.size
        assert start == num_values
        return values

    def _put(
        self, values: npt.NDArray[np.float32], start: int, part: npt.NDArray[np.float32]
    ) -> None:
        values[start : start + part.size] = part


def release(values: npt.NDArray[Any] | memoryview) -> None:
    """Drops a contiguous part of a paged buffer from memory. Other kinds of memory are unaffected.

    The part can still be read, but must never be written again.
    """
    mapping = buffer_of(values)
    if isinstance(mapping, PagedBuffer):
        start = np.asarray(values).ctypes.data - np.asarray(mapping).ctypes.data
        mapping.release(start, start + values.nbytes)


def pieces[T: np.generic](values: npt.NDArray[T]) -> Iterator[npt.NDArray[T]]:
    """Yields consecutive views of a flat array, and releases each when the next is requested.

    For a float32 array, the views are the codec's pieces.
    """
    size = _PIECE_BYTES // values.itemsize
    releases = is_paged(values)
    for start in range(0, values.size, size):
        yield_point()
        yield values[start : start + size]
        if releases:
            # A buffer releases only whole blocks, and one may reach back into the previous piece.
            release(values[max(0, start - size) : start + size])
    release(values)  # A page fault may have brought released neighbours back.


def is_paged(values: npt.NDArray[Any]) -> bool:
    """Returns whether the values are in a paged buffer, where each can be written only once."""
    return isinstance(buffer_of(values), PagedBuffer)


def buffer_of(values: npt.NDArray[Any] | memoryview) -> object:
    """Returns the object that owns the memory of `values`, or None if an array owns it."""
    owner: object = values
    while isinstance(owner, np.ndarray | memoryview):
        owner = owner.base if isinstance(owner, np.ndarray) else owner.obj
    return owner
