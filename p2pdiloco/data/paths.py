"""Finds the files that the paths, folders and glob patterns of a spec stand for."""

import os
from collections.abc import Sequence
from pathlib import Path

from p2pdiloco.data.records import DataReport
from p2pdiloco.errors import UserError


def locate(name: str, base: Path) -> Path | None:
    """Returns what `name` names, relative to `base` or else to the working directory, or None."""
    paths = (root / os.path.expanduser(name) for root in (base, Path()))
    return next((path for path in paths if name and os.path.exists(path)), None)


def find_files(patterns: Sequence[str], base: Path, report: DataReport) -> list[Path]:
    """Returns each file once, in the order of the patterns and then of the names."""
    found: list[Path] = []
    for pattern in patterns:
        if (path := locate(pattern, base)) is None:
            raise UserError(f"{pattern}: no such file or folder")
        found += sorted(p for p in path.rglob("*") if p.is_file()) if path.is_dir() else [path]
    return found
