"""Finds a file whose path is spelt as on Windows or macOS.

Those systems ignore the case of letters, and macOS also whether an accent is a character of its
own. A table that was written there may therefore differ from the names on a Linux disk.
"""

import os
import unicodedata
from collections import defaultdict
from functools import lru_cache
from pathlib import Path

FOLDERS_REMEMBERED = 4096
"""The number of folders whose listings are kept, so that no row has to list its folder again."""


class FileLookup:
    """Looks up paths, and remembers the folders that it had to list."""

    def __init__(self) -> None:
        self._names_in = lru_cache(FOLDERS_REMEMBERED)(_names_by_folded_name)

    def find(self, path: Path) -> Path | None:
        """Returns the file that `path` means, or None if there is no such file, or several."""
        if os.path.isfile(path):
            return path
        found = Path()
        for part in path.parts:
            if os.path.lexists(found / part):
                found /= part
                continue
            names = self._names_in(found).get(_folded(part), [])
            if len(names) != 1:
                return None
            found /= names[0]
        return found if os.path.isfile(found) else None


def _names_by_folded_name(folder: Path) -> dict[str, list[str]]:
    try:
        listing = os.listdir(folder)
    except OSError:
        return {}
    names = defaultdict(list)
    for name in listing:
        names[_folded(name)].append(name)
    return dict(names)


def _folded(name: str) -> str:
    return unicodedata.normalize("NFD", name).casefold()
