"""Tells p2pdiloco's files from the user's own in a directory that is given to a peer.

Before a directory is first used, it is checked for the names that a peer writes, and then marked.
From then on those names belong to p2pdiloco, and no other name is touched. The directory itself is
closed to other accounts, since it holds the data.

`run_paths` lists what the directory holds of its run alone, which is what `remove` deletes. It
follows no link. `runs` imports this module, so it imports little. All calls block.
"""

import json
import logging
import os
import stat
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

import msgpack

from p2pdiloco.errors import UserError
from p2pdiloco_daemon.storage.directories import is_open_to_others, make_private
from p2pdiloco_daemon.storage.layout import (
    EARLIER_RUN_MARKER,
    JOIN_FILE,
    SPEC_FILE,
    STAGED_RUN_FOLDER,
    STAGING_FOLDER,
)
from p2pdiloco_daemon.system.log_file import LOG_FILE, OLDER_LOG_FILE

MARKER = ".p2pdiloco"
"""The empty file that marks a directory. It is created first, so that no crash can leave our files
in an unmarked directory."""

RELAY_FILE = "relay.json"

_FILES = (
    *("inner.safetensors", "join.json", "listen.json", "node.json", "peers.json", "run.spec"),
    *("certificate.bin", "orders.log", "join-options.json", "partners.json", "losses.json"),
    *("node-control.json", "node-traffic.json", "node-page.json", "follow.json"),
)
TEMPORARY_NAMES = tuple(f"{name}.tmp" for name in _FILES)
_FOLDERS = ("fragments", "genesis", "run-files", "first-peer", "compiled-kernels")
RESERVED_NAMES = (
    "lock",
    LOG_FILE,
    OLDER_LOG_FILE,
    *_FOLDERS,
    *_FILES,
    *TEMPORARY_NAMES,
)
"""The names that a peer may overwrite. Key files are not among them, because an existing key is
read and never replaced."""
_LASTING_NAMES = (
    *("lock", "join.json", "listen.json", "certificate.bin", "orders.log", "follow.json"),
    *("join-options.json", "node-control.json", "node-traffic.json", "first-peer", "run.spec"),
)
"""These hold the membership and the machine's settings, or `removal.py` treats them by itself."""
_REMOVABLE_NAMES = tuple(name for name in RESERVED_NAMES if name not in _LASTING_NAMES)


OWNERS_FOLDER = "first-peer"

_MEMBER_RECORDS = ("owner.json", "members.json", "issued.log")
"""The files of the owner's folder that stay, together with the keys."""


logger = logging.getLogger(__name__)


def claim_directory(directory: Path) -> None:
    """Creates and marks the directory, and closes it to other accounts.

    Raises UserError if it has a file of the user's under one of the reserved names, or if it is a
    folder that all accounts share.
    """
    if not is_ours(directory):
        _claim_unused(directory)
        return
    make_private(directory)
    if not (directory / MARKER).exists():
        # A peer writes `run-files` after the spec, so without a spec that folder is the user's.
        if not _has_signed_spec(directory):
            require_absent(directory, ["run-files"])
        with suppress(OSError):  # A full disk must not keep a node from resuming.
            (directory / MARKER).touch()


def require_absent(directory: Path, names: Iterable[str]) -> None:
    """Raises a UserError that lists those of `names` that exist in `directory`."""
    taken = sorted(name for name in names if os.path.lexists(directory / name))
    if taken:
        raise UserError(
            f"{directory} already contains {', '.join(taken)}, which p2pdiloco would overwrite; "
            "choose another --dir, or move what is listed elsewhere"
        )


def refuse_relay(directory: Path) -> None:
    """Raises UserError for a relay's directory, which has a node's key and run but no model."""
    with suppress(OSError, ValueError, RecursionError):
        match json.loads((directory / RELAY_FILE).read_bytes()):
            case {"listen": str(), "port": int(), "announced": list()}:
                raise UserError(
                    f"{directory} belongs to a relay, which has no model and no page; "
                    "`p2pdiloco relay` starts it, and a node needs another directory"
                )


def is_ours(directory: Path) -> bool:
    """Returns whether a peer has used the directory.

    The marker is lost if the files are copied with `cp DIR/*`, so the run's own files count too.
    """
    return (directory / MARKER).is_file() or _has_joined(directory) or _has_signed_spec(directory)


def run_paths(directory: Path) -> list[Path]:
    """Returns the files and folders of the directory's run."""
    names = []
    with suppress(OSError):
        names = sorted(os.listdir(directory))
    removable = (*_REMOVABLE_NAMES, STAGED_RUN_FOLDER, STAGING_FOLDER)
    paths = [directory / name for name in names if name in removable]
    if any(name.startswith("before") for name in names):
        paths += [marker.parent for marker in directory.glob(f"before*/{EARLIER_RUN_MARKER}")]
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


def _claim_unused(directory: Path) -> None:
    with suppress(FileExistsError):  # If it is a file, the next error says more.
        directory.mkdir(mode=0o700, parents=True)
    require_absent(directory, RESERVED_NAMES)
    has_files = any(directory.iterdir())
    if not has_files:  # Nobody depends on its mode, such as the sticky bit of a new tmpfs.
        with suppress(OSError):
            directory.chmod(0o700)
    if directory.stat().st_mode & stat.S_ISVTX:
        raise UserError(
            f"{directory} is shared by several accounts, and a run's files belong to one; "
            f"choose a folder within it, such as --dir {directory / 'p2pdiloco'}"
        )
    had_open_files = has_files and is_open_to_others(directory)
    make_private(directory)
    (directory / MARKER).touch()
    if is_open_to_others(directory):
        logger.warning(
            "%s cannot be closed to other accounts, because its file system has no permissions or "
            "it belongs to another account; on a shared machine, choose another --dir",
            directory,
        )
    elif had_open_files:
        logger.warning(
            "%s holds a run from now on, so other accounts cannot open your own files there either",
            directory,
        )


def _has_joined(directory: Path) -> bool:
    with suppress(OSError, ValueError, RecursionError):
        match json.loads((directory / JOIN_FILE).read_bytes()):
            case {"run_id": str(), "owner": str(), "bootstraps": list()}:
                return True
    return False


def _has_signed_spec(directory: Path) -> bool:
    """Returns whether `run.spec` has the form of a signed spec. Its reader verifies it."""
    with suppress(OSError, ValueError, RecursionError, msgpack.UnpackException):
        match msgpack.unpackb((directory / SPEC_FILE).read_bytes()):
            case {"spec": bytes(), "owner": str(), "signature": bytes()}:
                return True
    return False


def _lasts(path: Path) -> bool:
    return path.suffix == ".key" or path.name in _MEMBER_RECORDS
