"""A disk that has no room, for as long as a test wants it."""

import errno
from pathlib import Path

import pytest


class FullDisk:
    """Renaming a finished file into place is what fails."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.is_full = False
        self.only_for = ""
        replace = Path.replace

        def replace_if_there_is_room(path: Path, target: Path) -> Path:
            if self.is_full and self.only_for in target.name:
                raise OSError(errno.ENOSPC, "No space left on device")
            return replace(path, target)

        monkeypatch.setattr(Path, "replace", replace_if_there_is_room)
