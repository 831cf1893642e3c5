"""Reads the free space of a disk, and recognizes the errors of a full disk."""

import errno
import shutil
from dataclasses import dataclass
from pathlib import Path

from p2pdiloco_daemon.system import wsl

_FULL = (errno.ENOSPC, errno.EDQUOT)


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
