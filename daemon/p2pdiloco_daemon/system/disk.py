"""Reads a disk's free space and the bytes written to it, and recognizes a full disk's errors."""

import asyncio
import errno
import shutil
from collections import deque
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import psutil

from p2pdiloco_daemon.system import wsl

_FULL = (errno.ENOSPC, errno.EDQUOT)

SAMPLE_S = 60.0
SAMPLES_PER_DAY = 24 * 60


@dataclass(frozen=True, slots=True)
class SaveFailure:
    """Why something could not be saved. `reason` is for people, and code must not depend on it."""

    reason: str
    is_disk_full: bool = False


def free_disk_bytes(path: Path) -> int:
    """Returns the bytes that can be written at a path, which need not exist yet.

    This blocks, and raises OSError. WSL's own disk claims 1 TB, but it is a file that can grow only
    while its Windows drive has room. If distributions are on several drives, the drive with the
    most room counts, so that no run is refused wrongly.
    """
    existing = next(each for each in (path, *path.absolute().parents) if each.exists())
    free = shutil.disk_usage(existing).free
    if wsl.is_wsl() and existing.stat().st_dev == wsl.ROOT.stat().st_dev:
        free_on_windows = (shutil.disk_usage(drive).free for drive in wsl.host_drives())
        return min(free, max(free_on_windows, default=free))
    return free


def advice_for_space() -> str:
    return "free some space" + (" on the Windows drive that holds WSL" if wsl.is_wsl() else "")


def is_disk_full(error: BaseException | None) -> bool:
    """Returns whether the error, or any error that has caused it, reports a full disk or quota."""
    if error is None:
        return False
    return (isinstance(error, OSError) and error.errno in _FULL) or is_disk_full(error.__cause__)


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
