"""Saves the options of the last `join` or `bootstrap`, so that the next start can repeat them.

The service that starts a node at login repeats them too. DIR/join-options.json holds no invite, and
nothing that the node remembers by itself. The paths of `join --data` are in
DIR/run-files/own-paths.json. All calls block.
"""

import json
from collections.abc import Sequence
from pathlib import Path

from p2pdiloco.errors import UserError
from p2pdiloco.spec.files import RunFiles
from p2pdiloco_daemon.storage.files import disk_access, logging_store_errors, write_whole
from p2pdiloco_daemon.storage.layout import OPTIONS_FILE

PATHS_FILE = "own-paths.json"


def remember_options(directory: Path, words: Sequence[str], name: str = OPTIONS_FILE) -> None:
    """Saves the options in a directory that the caller has locked.

    A failure is only logged, so that a full disk does not keep the node from starting.
    """
    with logging_store_errors():
        write_whole(directory / name, json.dumps(list(words)).encode(), ())


def remembered_options(directory: Path, name: str = OPTIONS_FILE) -> tuple[str, ...] | None:
    """Returns the saved options, or None if there are none."""
    path = directory / name
    try:
        words = json.loads(path.read_bytes())
    except FileNotFoundError:
        return None
    except (OSError, ValueError, RecursionError) as error:
        raise UserError(f"{path} cannot be read ({error}); remove it") from error
    if not (isinstance(words, list) and all(isinstance(word, str) for word in words)):
        raise UserError(f"{path} is damaged; remove it")
    return tuple(words)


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
