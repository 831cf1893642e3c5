"""Allocates large buffers in scratch files, for a node that is short of memory.

Each buffer is a private mapping of an unnamed file in the node's directory, so a crash leaves
nothing behind. `release` copies the written pages to the file and drops them from memory, and the
kernel reads them back on demand. That costs one write for each merge.

The file is never written through the mapping. A full disk therefore cannot raise SIGBUS, and the
bytes just stay in memory. All calls block.
"""

import logging
import mmap
import os
import sys
import tempfile
import threading
import weakref
from pathlib import Path

import numpy as np
import numpy.typing as npt

from p2pdiloco.optim.paging import Allocator, PagedBuffer, buffer_of

LARGE_BYTES = 8 << 20
"""The smallest buffer that is worth a file: the state of a fragment with a million parameters."""

IS_SUPPORTED = sys.platform == "linux"
"""Only on Linux does MADV_DONTNEED drop the pages of a private mapping."""

_BLOCK_BYTES = 1 << 18
"""The unit of `release`, a multiple of every page size."""

logger = logging.getLogger(__name__)


class Scratch(Allocator):
    """Allocates buffers in `directory`, or in plain memory without one."""

    def __init__(self, directory: Path | None = None) -> None:
        self._directory = directory if IS_SUPPORTED else None
        self.saves_memory = directory is not None
        self._files: dict[_File, weakref.ref[_Mapping]] = {}
        """Each file, and the buffer that uses it. A later `allocate` closes the files of dead
        buffers. A buffer often dies on the event loop, where closing its file would wait for the
        disk."""
        self._lock = threading.Lock()
        self._has_warned = False

    @property
    def num_bytes(self) -> int:
        """The total size of the scratch files."""
        return sum(file.num_bytes for file in list(self._files))

    def allocate(self, num_bytes: int) -> npt.NDArray[np.uint8]:
        """Returns a writable buffer of zeros."""
        if self._directory and is_large(num_bytes):
            try:
                return np.frombuffer(self._map(self._directory, num_bytes), np.uint8)
            except OSError as error:
                if not self._has_warned:
                    _warn(self._directory, error)
                self._has_warned = True
        return super().allocate(num_bytes)

    def _put(
        self, values: npt.NDArray[np.float32], start: int, part: npt.NDArray[np.float32]
    ) -> None:
        """Writes values straight to the file, which saves a page fault and two copies per page."""
        mapping = buffer_of(values)
        file = mapping.file if isinstance(mapping, _Mapping) else None
        if not (file and file.keep(4 * start, part.data.cast("B"))):
            super()._put(values, start, part)

    def _map(self, directory: Path, num_bytes: int) -> _Mapping:
        """Returns a mapping of a new file, and closes the files that are no longer in use."""
        with self._lock:
            self._files = {file: user for file, user in self._files.items() if user() is not None}
            file = _File(directory, num_bytes)
            mapping = _Mapping(file.fd, num_bytes, access=mmap.ACCESS_COPY)
            mapping.file = file
            self._files[file] = weakref.ref(mapping)
            self._has_warned = False
            return mapping


def is_large(num_bytes: int) -> bool:
    """Returns whether a buffer of this size is worth keeping out of memory."""
    return num_bytes >= LARGE_BYTES


class _File:
    """An unnamed file with its space reserved, and the blocks that were written to it."""

    def __init__(self, directory: Path, num_bytes: int) -> None:
        self.num_bytes = num_bytes
        self._directory = directory
        self._written: set[int] = set()
        self._has_failed = False
        with tempfile.TemporaryFile(dir=directory) as file:
            os.posix_fallocate(file.fileno(), 0, num_bytes)
            self.fd = os.dup(file.fileno())
        weakref.finalize(self, os.close, self.fd)

    def keep(self, offset: int, blocks: memoryview) -> bool:
        """Writes whole blocks unless they were written before.

        Returns whether they are in the file.
        """
        if offset not in self._written and not self._has_failed:
            try:
                if os.pwrite(self.fd, blocks, offset) == len(blocks):
                    self._written.update(range(offset, offset + len(blocks), _BLOCK_BYTES))
            except OSError as error:
                self._has_failed = True
                _warn(self._directory, error)
        return offset in self._written


class _Mapping(mmap.mmap, PagedBuffer):
    """A private mapping of a scratch file, whose blocks can be dropped from memory."""

    file: _File

    def release(self, start: int, stop: int) -> None:
        """Moves the blocks that lie wholly between these offsets from memory to the file."""
        first_offset = start + -start % _BLOCK_BYTES  # This rounds up to the next block.
        for offset in range(first_offset, stop, _BLOCK_BYTES):
            block = memoryview(self)[offset : offset + _BLOCK_BYTES]
            if offset + len(block) <= stop and self.file.keep(offset, block):
                self.madvise(mmap.MADV_DONTNEED, offset, len(block))


def _warn(directory: Path, error: OSError) -> None:
    logger.warning(
        "cannot write to %s (%s); the node takes up to 8 more bytes of memory per parameter until "
        "there is room on the disk",
        directory,
        error.strerror or error,
    )
