"""Passes a model's fragments to a child process, as an unnamed file of float32 values."""

import mmap
from collections.abc import Sequence
from pathlib import Path
from tempfile import TemporaryFile
from typing import IO

import numpy as np

from p2pdiloco.optim.paging import pieces
from p2pdiloco_daemon.system.memory import free_host_bytes
from p2pdiloco_daemon.system.processes.shared_memory import Vector, open_memory_file


def open_weights_file(anchors: Sequence[Vector], directory: Path, spare_bytes: int) -> IO[bytes]:
    """Returns a file with the anchors. This blocks, and raises OSError.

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
    file = TemporaryFile(dir=directory)  # noqa: SIM115  # the caller closes it
    try:
        file.writelines(parts)
        file.flush()
    except OSError:
        file.close()
        raise
    return file


def mapped_anchors(fd: int, sizes: Sequence[int]) -> list[Vector]:
    """Maps such a file as fragments of these sizes."""
    weights = mmap.mmap(fd, 4 * sum(sizes), access=mmap.ACCESS_READ)
    return np.split(np.frombuffer(weights, np.float32), np.cumsum(sizes)[:-1])
