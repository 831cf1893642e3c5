"""Reads the kernel's count of the bytes that processes have written to storage."""

from contextlib import suppress
from pathlib import Path

import psutil


def tree_written_bytes(pid: int | None = None) -> int | None:
    """Counts a process and its descendants, or returns None where the system does not. Blocks.

    Linux counts a page each time it gets dirty, also through a mapping, and adds the count of a
    child that has ended to its parent's. Pages that were deleted before write-back are subtracted.
    """
    if not psutil.LINUX:
        return None
    leader, counts = psutil.Process(pid), []
    for process in (leader, *leader.children(recursive=True)):
        with suppress(OSError, KeyError):  # it has just ended, or there is no such count
            rows = Path(f"/proc/{process.pid}/io").read_text().splitlines()
            io = {key: int(value) for key, value in map(str.split, rows)}
            counts.append(io["write_bytes:"] - io["cancelled_write_bytes:"])
    return sum(counts) if counts else None
