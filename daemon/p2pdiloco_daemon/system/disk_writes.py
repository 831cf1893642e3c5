"""Reads the kernel's count of the bytes that processes have written to storage."""

import asyncio
from collections import deque
from contextlib import suppress
from pathlib import Path

import psutil

SAMPLE_S = 60.0
SAMPLES_PER_DAY = 24 * 60


def tree_written_bytes(pid: int | None = None) -> int | None:
    """Returns the bytes that a process and its descendants have written, or None if unknown.

    Linux counts a page each time it gets dirty, also through a mapping, and adds the count of an
    ended child to its parent's. Pages that were deleted before write-back are subtracted. Other
    systems have no such count. This blocks.
    """
    if not psutil.LINUX:
        return None
    leader = psutil.Process(pid)
    counts = []
    for process in (leader, *leader.children(recursive=True)):
        # The process has just ended, or the kernel has no such count.
        with suppress(OSError, KeyError):
            rows = Path(f"/proc/{process.pid}/io").read_text().splitlines()
            io = {key: int(value) for key, value in map(str.split, rows)}
            counts.append(io["write_bytes:"] - io["cancelled_write_bytes:"])
    return sum(counts) if counts else None


class DayOfWrites:
    """Tracks the bytes that this process tree has written in the last 24 hours, while `run`
    runs."""

    def __init__(self) -> None:
        self._counts = deque[int](maxlen=1 + SAMPLES_PER_DAY)

    @property
    def num_bytes(self) -> int | None:
        return max(0, self._counts[-1] - self._counts[0]) if self._counts else None

    async def run(self) -> None:
        while (count := await asyncio.to_thread(tree_written_bytes)) is not None:
            self._counts.append(count)
            await asyncio.sleep(SAMPLE_S)
