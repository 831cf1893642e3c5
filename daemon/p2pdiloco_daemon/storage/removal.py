"""Deletes a run from a peer's directory, in steps that may be interrupted and repeated.

1. The spec is renamed to `REMOVING_FILE`. From then on no peer starts here and nothing is exported,
   so nobody takes half a model for a whole one.
2. The run's files are deleted; `ownership.py` lists them.
3. The owner's invite keys and records of members move to DIR/.p2pdiloco-members/ID, so that a new
   run in this directory does not take them for its own. A member's stay in place.
4. The spec is renamed to `REMOVED_FILE`, which keeps the run's name.

All calls block.
"""

import os
from collections.abc import Collection, Iterable
from contextlib import suppress
from errno import EEXIST, ENOTEMPTY
from pathlib import Path

from p2pdiloco_daemon.storage.files import (
    disk_access,
    remove_killed_exports,
    sync_folder,
)
from p2pdiloco_daemon.storage.layout import REMOVED_FILE, REMOVING_FILE, SPEC_FILE
from p2pdiloco_daemon.storage.local_runs import LocalPeer
from p2pdiloco_daemon.storage.order_file import ORDERS_FILE
from p2pdiloco_daemon.storage.ownership import OWNERS_FOLDER, files_in, run_paths

MEMBERS_FOLDER = ".p2pdiloco-members"


def remove_run(peer: LocalPeer, spared: Collection[Path]) -> None:
    """Deletes the run's files but for `spared`, under the directory's lock. Raises StoreError."""
    directory = peer.directory
    with disk_access(directory):
        _begin(directory)
        remove_killed_exports(directory)
        for path in run_paths(directory):
            _delete(path, spared)
        if not peer.is_node:
            _set_members_aside(directory, directory / MEMBERS_FOLDER / peer.run_id)
        sync_folder(directory)
        (directory / REMOVING_FILE).replace(directory / REMOVED_FILE)


def linked_files(directories: Iterable[Path]) -> set[Path]:
    """Returns the files to which the run files in these directories are symbolic links.

    Runs share a base by such links where they cannot have hard ones.
    """
    paths = (path for each in directories for path, _ in files_in(each / "run-files"))
    return {Path(os.path.realpath(path)) for path in paths if os.path.islink(path)}


def _begin(directory: Path) -> None:
    removing = directory / REMOVING_FILE
    for name in (SPEC_FILE, REMOVED_FILE):
        if (directory / name).exists() and not removing.exists():
            (directory / name).replace(removing)
    removing.touch()  # A node may never have received its spec.
    sync_folder(directory)


def _delete(path: Path, spared: Collection[Path]) -> None:
    """Deletes a file, a link, or a folder with its content."""
    if path in spared:
        return
    if path.is_symlink() or not path.is_dir():
        path.unlink(missing_ok=True)
        return
    # The marks by which a folder is known to be ours begin with a dot, and go last.
    for child in sorted(path.iterdir(), key=lambda each: each.name.startswith(".")):
        _delete(child, spared)
    try:
        path.rmdir()
    except OSError as error:
        if error.errno not in (ENOTEMPTY, EEXIST):
            raise


def _set_members_aside(directory: Path, folder: Path) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    for name in (ORDERS_FILE, OWNERS_FOLDER):
        with suppress(FileNotFoundError):
            (directory / name).replace(folder / name)
