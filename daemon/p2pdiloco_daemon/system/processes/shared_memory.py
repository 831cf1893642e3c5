"""The memory through which the daemon and a child process exchange fragments.

It is one anonymous file with two areas, each of which has one flat float32 vector per fragment. The
daemon writes `incoming`, and the child installs from it. The child writes `outgoing`, and the
daemon copies from it. There is no lock, because messages say who may touch which vector.

A child that needs the weights only once gets them in a plain file, from `open_weights_file`.
"""

import importlib
import mmap
import os
import secrets
import sys
import tempfile
import weakref
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import IO

import numpy as np
import numpy.typing as npt

from p2pdiloco.optim.paging import buffer_of, pieces
from p2pdiloco_daemon.system.kernel import memfd_create
from p2pdiloco_daemon.system.sensors import free_host_bytes

Vector = npt.NDArray[np.float32]

_MOVED_VALUES = 1 << 20
"""The number of values that `move_out` copies at a time. Only these are in memory twice."""


class SharedTensors:
    """Both areas of the memory file behind `fd`, one float32 vector per fragment in each."""

    def __init__(self, fd: int, fragment_sizes: Sequence[int]) -> None:
        self._memory = _Mapping(fd, memory_bytes(fragment_sizes))
        self._memory.fd = os.dup(fd)  # Another thread may write after the caller closes `fd`.
        weakref.finalize(self._memory, os.close, self._memory.fd)
        values = np.frombuffer(self._memory, dtype="<f4")
        bounds = np.cumsum([*fragment_sizes, *fragment_sizes])[:-1].tolist()
        vectors = np.split(values, bounds)
        self.incoming: tuple[Vector, ...] = tuple(vectors[: len(fragment_sizes)])
        self.outgoing: tuple[Vector, ...] = tuple(vectors[len(fragment_sizes) :])

    def discard(self, vector: Vector) -> None:
        """Frees the pages that lie wholly within `vector`, a part of this memory, where that is
        supported.

        The content of `vector` is undefined afterwards.
        """
        offset = self._memory.offset_of(vector)
        start = offset + -offset % mmap.PAGESIZE  # rounded up to a page
        length = (offset + vector.nbytes - start) // mmap.PAGESIZE * mmap.PAGESIZE
        if length > 0 and hasattr(mmap, "MADV_REMOVE"):
            with suppress(OSError):  # Some sandboxes do not implement it.
                self._memory.madvise(mmap.MADV_REMOVE, start, length)

    def move_out(self, vector: Vector) -> Vector:
        """Returns a private copy of a part of this memory, and discards the part."""
        copy = np.empty_like(vector)
        for start in range(0, vector.size, _MOVED_VALUES):
            span = slice(start, start + _MOVED_VALUES)
            copy[span] = vector[span]
            self.discard(vector[span])
        return copy


def fill(target: Vector, parts: Iterable[Vector]) -> None:
    """Copies consecutive parts into a vector, which may be in shared memory."""
    memory = buffer_of(target)
    start = 0
    for part in parts:
        destination = target[start : start + part.size]
        if not (isinstance(memory, _Mapping) and memory.write_to_file(destination, part)):
            destination[:] = part
        start += part.size


def memory_bytes(fragment_sizes: Sequence[int]) -> int:
    """Returns the size of both areas together, at four bytes a value."""
    return 2 * 4 * sum(fragment_sizes)


def open_memory_file(num_bytes: int) -> int:
    """Returns the descriptor of an anonymous file of `num_bytes` zeros.

    A file with a size is never written to a disk, and on macOS it can only be mapped. An empty file
    can be used in any way.
    """
    if sys.platform == "linux":
        fd = memfd_create("p2pdiloco-learner")
    elif num_bytes:
        posix = importlib.import_module("_posixshmem")  # `SharedMemory` hides its descriptor
        name = f"/p2pdiloco-{secrets.token_hex(8)}"
        fd = posix.shm_open(name, os.O_CREAT | os.O_EXCL | os.O_RDWR, mode=0o600)
        posix.shm_unlink(name)
    else:
        with tempfile.TemporaryFile() as file:
            fd = os.dup(file.fileno())
    os.ftruncate(fd, num_bytes)
    return fd


def open_weights_file(anchors: Sequence[Vector], directory: Path, spare_bytes: int) -> IO[bytes]:
    """Returns an unnamed file that passes the anchors to a child. This blocks, and raises OSError.

    The file is in memory, or in `directory` if less than `spare_bytes` of memory would stay free.
    """
    num_bytes = sum(anchor.nbytes for anchor in anchors)
    parts = (piece.data for anchor in anchors for piece in pieces(anchor))
    if free_host_bytes() >= spare_bytes + num_bytes:
        fd = open_memory_file(num_bytes)
        with mmap.mmap(fd, num_bytes) as memory:
            for part in parts:
                memory.write(part)
        return open(fd, "rb", buffering=0)
    file = tempfile.TemporaryFile(dir=directory)  # noqa: SIM115  # the caller closes it
    try:
        file.writelines(parts)
        file.flush()
    except OSError:
        file.close()
        raise
    return file


def mapped_anchors(fd: int, sizes: Sequence[int]) -> list[Vector]:
    """Maps a file of `open_weights_file` as fragments of these sizes."""
    weights = mmap.mmap(fd, 4 * sum(sizes), access=mmap.ACCESS_READ)
    return np.split(np.frombuffer(weights, np.float32), np.cumsum(sizes)[:-1])


class _Mapping(mmap.mmap):
    """A mapping of a memory file, with a descriptor of that file."""

    fd: int

    def offset_of(self, vector: Vector) -> int:
        return vector.ctypes.data - np.frombuffer(self, np.uint8).ctypes.data

    def write_to_file(self, destination: Vector, values: Vector) -> bool:
        """Writes a part of this memory by a system call, and returns whether that was possible.

        Through the mapping, each discarded page would cost a page fault, and be cleared first.
        """
        assert values.shape == destination.shape
        data = np.ascontiguousarray(values, np.float32).data
        offset = self.offset_of(destination)
        return sys.platform == "linux" and os.pwrite(self.fd, data, offset) == data.nbytes
