"""Changes a peer's directory from one run to the next run of the same members.

Keys, certificates, limits and run files stay. What belongs to the earlier run alone moves to the
folder `before`, from which `export` can still write its model.

The next run's files are first written to a folder of their own, so a full disk changes nothing. One
rename then commits the change. The remaining steps are renames too, and after a crash the next
start completes them. All calls block, and need the directory's lock.
"""

import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count
from pathlib import Path

from p2pdiloco.spec.files import RunFiles
from p2pdiloco.spec.signed import SignedSpec
from p2pdiloco_daemon.storage.files import disk_access, files_below, sync_folder, write_whole
from p2pdiloco_daemon.storage.layout import (
    EARLIER_RUN_MARKER,
    INNER_CHECKPOINT_FILE,
    JOIN_FILE,
    NODE_FILE,
    SEAL_FILE,
    SPEC_FILE,
    STAGED_RUN_FOLDER,
    STAGING_FOLDER,
)
from p2pdiloco_daemon.storage.order_file import ORDERS_FILE, load_revocations, write_orders

BEFORE = "before"

_DESTINATION = "destination"
"""The file among the next run's that names the folder for the earlier run."""


_OF_ONE_RUN = (
    "fragments",
    "genesis/*.state",
    NODE_FILE,
    ORDERS_FILE,
    INNER_CHECKPOINT_FILE,
    SEAL_FILE,
    "losses.json",
    "first-peer/best.model",
    "first-peer/issued.log",
    "first-peer/kept",
    "first-peer/scores.json",
    "first-peer/tally.json",
)
"""The patterns of the files that hold versions of a run's model, or are signed for its id."""


@contextmanager
def staging(directory: Path) -> Iterator[Path]:
    """Yields an empty folder for the next run's files, and commits them if the block succeeds.

    They have the same paths as in the directory, and must include the spec.
    """
    folder = directory / STAGING_FOLDER
    shutil.rmtree(folder, ignore_errors=True)
    try:
        with disk_access(directory):
            folder.mkdir()
            yield folder
            write_whole(folder / _DESTINATION, _unused_name(directory).encode(), ())
            folder.rename(directory / STAGED_RUN_FOLDER)
            sync_folder(directory)
    finally:
        shutil.rmtree(folder, ignore_errors=True)


def stage_spec(directory: Path, signed: SignedSpec) -> None:
    """Commits a member's directory to the next run. Of the orders, only the revocations stay."""
    revocations = load_revocations(directory, signed.membership_id, signed.owner)
    with staging(directory) as folder:
        write_orders(folder / ORDERS_FILE, revocations.orders)
        write_whole(folder / SPEC_FILE, signed.pack(), ())


def has_staged_run(directory: Path) -> bool:
    return (directory / STAGED_RUN_FOLDER).is_dir()


def is_changing_run(directory: Path) -> bool:
    """Returns whether the next run's files are being written or moved in, or were at a crash."""
    return (directory / STAGING_FOLDER).is_dir() or has_staged_run(directory)


def enter_staged_run(directory: Path) -> Path | None:
    """Completes a committed change, and returns the earlier run's folder. Raises StoreError.

    Returns None if no change is under way.
    """
    staged = directory / STAGED_RUN_FOLDER
    before = None
    with disk_access(directory):
        if _matches(staged, SPEC_FILE):
            before = directory / (staged / _DESTINATION).read_text()
            if not _matches(before, SPEC_FILE):
                _set_aside(directory, before)
            _move_in(staged, directory)
        if staged.exists():
            shutil.rmtree(staged)
    return before


def run_files_of(directory: Path) -> RunFiles:
    """Returns the run files of a peer's directory, which its earlier runs share."""
    own = RunFiles.in_directory(directory)
    is_set_aside = (directory / EARLIER_RUN_MARKER).exists()
    return RunFiles.in_directory(directory.resolve().parent) if is_set_aside else own


def earlier_folders(directory: Path) -> list[Path]:
    """Returns the folders of the directory's earlier runs, oldest first."""
    folders = (path.parent for path in directory.glob(f"{BEFORE}*/{EARLIER_RUN_MARKER}"))
    return sorted(folders, key=lambda folder: (len(folder.name), folder.name))


def _unused_name(directory: Path) -> str:
    names = (BEFORE if number == 1 else f"{BEFORE}-{number}" for number in count(1))
    return next(name for name in names if not (directory / name).exists())


def _set_aside(directory: Path, before: Path) -> None:
    """Moves the earlier run's files. Its spec is copied last, and so says that all have moved."""
    before.mkdir(exist_ok=True)
    (before / EARLIER_RUN_MARKER).touch()
    for pattern in _OF_ONE_RUN:
        for path in _matches(directory, pattern):
            _move(path, before / path.relative_to(directory))
    sync_folder(directory)
    for name in (JOIN_FILE, SPEC_FILE):
        for path in _matches(directory, name):
            write_whole(before / name, path.read_bytes(), ())


def _matches(directory: Path, pattern: str) -> list[Path]:
    """Returns the paths of a pattern. Raises OSError where `glob` and `exists` would find none."""
    wanted = directory / pattern
    try:
        return sorted(path for path in wanted.parent.iterdir() if path.match(wanted.name))
    except FileNotFoundError, NotADirectoryError:
        return []


def _move_in(staged: Path, directory: Path) -> None:
    """Moves the next run's files into place. The directory keeps its old spec until the last."""
    last = (staged / SPEC_FILE, staged / _DESTINATION)
    for path in files_below(staged):
        if path not in last:
            _move(path, directory / path.relative_to(staged))
    _move(staged / SPEC_FILE, directory / SPEC_FILE)


def _move(source: Path, target: Path) -> None:
    target.parent.mkdir(parents=True, exist_ok=True)
    source.replace(target)
    sync_folder(target.parent)
