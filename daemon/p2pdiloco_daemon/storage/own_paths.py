"""Saves the paths that were given to `join --data`, so that a later `join` can repeat them.

They are in DIR/run-files/own-paths.json. All calls block.
"""

import json
from collections.abc import Sequence

from p2pdiloco.spec.files import RunFiles
from p2pdiloco_daemon.storage.files import disk_access, write_whole

PATHS_FILE = "own-paths.json"


def remembered_paths(files: RunFiles) -> list[str]:
    try:
        return [str(name) for name in json.loads((files.root / PATHS_FILE).read_bytes())]
    except OSError, ValueError, TypeError:
        return []


def remember_paths(files: RunFiles, paths: Sequence[str]) -> None:
    """Saves the paths, or raises StoreError."""
    # Unchanged paths are not written, so that a full disk does not keep a node from resuming.
    if list(paths) != remembered_paths(files):
        with disk_access(files.root):
            files.root.mkdir(exist_ok=True)
        write_whole(files.root / PATHS_FILE, json.dumps(list(paths)).encode(), ())
