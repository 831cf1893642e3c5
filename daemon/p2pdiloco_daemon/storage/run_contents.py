"""Lists what a peer's directory holds of its run alone, which is what `remove` deletes.

Only names that belong to p2pdiloco are listed; see `ownership.py`. No link is followed. `runs`
imports this module, so it needs only the standard library. All calls block.
"""

import os
import stat
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

from p2pdiloco_daemon.storage.ownership import REMOVABLE_NAMES

OWNERS_FOLDER = "first-peer"

_MEMBER_RECORDS = ("owner.json", "members.json", "issued.log")
"""The files of the owner's folder that stay, together with the keys."""
_STAGED = (".p2pdiloco-next", ".p2pdiloco-next.tmp")
_EARLIER_RUNS = "before*/.p2pdiloco-before"
"""These are the folders of `succession.py`."""


def run_paths(directory: Path) -> list[Path]:
    """Returns the files and folders of the directory's run."""
    names = []
    with suppress(OSError):
        names = sorted(os.listdir(directory))
    paths = [directory / name for name in names if name in (*REMOVABLE_NAMES, *_STAGED)]
    if any(name.startswith("before") for name in names):
        paths += [marker.parent for marker in directory.glob(_EARLIER_RUNS)]
    owners = directory / OWNERS_FOLDER
    if OWNERS_FOLDER in names and not owners.is_symlink():
        with suppress(OSError):
            paths += [each for each in sorted(owners.iterdir()) if not _lasts(each)]
    return paths


def files_in(path: str | Path) -> Iterator[tuple[str, os.stat_result]]:
    """Yields the path itself if it is no folder, and otherwise the files and links at any depth."""
    with suppress(OSError):  # A running peer may delete files at any time.
        status = os.lstat(path)
        if not stat.S_ISDIR(status.st_mode):
            yield str(path), status
            return
        for name in os.listdir(path):
            yield from files_in(f"{path}/{name}")


def own_bytes(files: Iterable[tuple[str, os.stat_result]]) -> int:
    """Returns the space that deleting the files would free. A hard link elsewhere frees none."""
    links = Counter((s.st_dev, s.st_ino, s.st_nlink, s.st_size) for _, s in files)
    return sum(size for (_, _, num_links, size), found in links.items() if found >= num_links)


def _lasts(path: Path) -> bool:
    return path.suffix == ".key" or path.name in _MEMBER_RECORDS
