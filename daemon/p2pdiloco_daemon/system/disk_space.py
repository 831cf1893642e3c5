"""Reads the free space of a disk. Blocks."""

import shutil
from pathlib import Path

from p2pdiloco_daemon.system import wsl


def free_disk_bytes(path: Path) -> int:
    """The bytes that can be written at a path, which need not exist yet. Raises OSError.

    WSL's own disk claims 1 TB, but is a file that grows only while its Windows drive has room.
    If distributions are on several drives, the roomiest counts, so that none is refused wrongly.
    """
    existing = next(each for each in (path, *path.absolute().parents) if each.exists())
    free = shutil.disk_usage(existing).free
    if wsl.is_wsl() and existing.stat().st_dev == wsl.ROOT.stat().st_dev:
        return min(free, max((shutil.disk_usage(d).free for d in wsl.host_drives()), default=free))
    return free


def advice_for_space() -> str:
    return "free some space" + (" on the Windows drive that holds WSL" if wsl.is_wsl() else "")
