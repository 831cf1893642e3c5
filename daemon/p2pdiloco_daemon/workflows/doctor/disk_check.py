"""Checks the free space in a node's directory, and the features of its file system."""

import fcntl
import os
import stat
import tempfile
from collections.abc import Callable
from contextlib import chdir, suppress
from dataclasses import dataclass
from pathlib import Path

from rich.filesize import decimal

from p2pdiloco.errors import UserError
from p2pdiloco_bootstrap.libp2p.p2pd.control_sockets import holds_sockets
from p2pdiloco_daemon.storage.ownership import RESERVED_NAMES, is_ours, require_absent
from p2pdiloco_daemon.system.disk import advice_for_space, free_disk_bytes
from p2pdiloco_daemon.workflows.doctor.finding import Finding, Level

LOW_BYTES = 200_000_000
"""With less free space than this, even the checkpoints of a small run may not fit."""

SOCKETS = "unix sockets"
LOCKS = "locks"
MODES = "private files"
SYMBOLIC_LINKS = "symbolic links"
HARD_LINKS = "hard links"
NAMES = "names with : or ?"


@dataclass(frozen=True, slots=True, kw_only=True)
class Disk:
    """What was found out about a node's directory."""

    directory: Path
    free_bytes: int = 0
    obstacle: str | None = None
    """Why no node can use the directory."""
    lacks: tuple[str, ...] = ()
    """The features that the file system does not support, such as `LOCKS`."""
    holds_model: bool = False
    """Whether a node already stores its model there, and so needs no further space."""


def examine_disk(directory: Path) -> Disk:
    """Examines the directory without creating it or leaving anything behind. This blocks."""
    directory = directory.absolute()
    free_bytes = 0
    try:
        existing = next(path for path in (directory, *directory.parents) if os.path.lexists(path))
        free_bytes = free_disk_bytes(existing)
        with tempfile.TemporaryDirectory(prefix=".p2pdiloco-doctor-", dir=existing) as folder:
            lacks = _lacks(Path(folder))
        if not is_ours(directory):
            require_absent(directory, RESERVED_NAMES)
        holds_model = any(directory.glob("fragments/*/*.snapshot"))
    except OSError as error:
        obstacle = f"{directory} cannot be written: {error.strerror}"
        return Disk(directory=directory, free_bytes=free_bytes, obstacle=obstacle)
    except UserError as error:
        return Disk(directory=directory, obstacle=str(error).partition("; ")[0])
    return Disk(directory=directory, free_bytes=free_bytes, lacks=lacks, holds_model=holds_model)


def _lacks(folder: Path) -> tuple[str, ...]:
    """Tests each file system feature in an empty folder, and returns those that fail."""
    path = folder / "file"
    with path.open("wb", buffering=0) as file:
        file.write(b"x")
        os.fsync(file.fileno())
        tests: dict[str, Callable[[], object]] = {
            LOCKS: lambda: fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB),
            MODES: lambda: _is_made_private(path),
            SOCKETS: lambda: _takes_socket(folder),
            SYMBOLIC_LINKS: lambda: (folder / "symbolic").symlink_to(path),
            HARD_LINKS: lambda: (folder / "hard").hardlink_to(path),
            NAMES: lambda: (folder / "a:b?").touch(),
        }
        return tuple(name for name, test in tests.items() if not _succeeds(test))


def _succeeds(test: Callable[[], object]) -> bool:
    """Whether the test neither raises OSError nor returns False."""
    with suppress(OSError):
        return test() is not False
    return False


def _is_made_private(path: Path) -> bool:
    path.chmod(0o600)
    return stat.S_IMODE(path.stat().st_mode) & 0o077 == 0


def _takes_socket(folder: Path) -> bool:
    """Binds a socket by a relative path, since a long path is not the file system's fault."""
    with chdir(folder):
        return holds_sockets(Path())


def disk_finding(disk: Disk, needed_bytes: int | None) -> Finding:
    elsewhere = "choose another --dir"
    if disk.obstacle:
        return Finding("disk", Level.PROBLEM, disk.obstacle, f"fix that, or {elsewhere}")
    text = f"{decimal(disk.free_bytes)} free in {disk.directory}"
    needed_bytes = None if disk.holds_model else needed_bytes
    if needed_bytes:
        text += f"; this run needs about {decimal(needed_bytes)}"
    if disk.lacks:
        text += f"; the file system has no {', '.join(disk.lacks)}"
    if LOCKS in disk.lacks:
        return Finding("disk", Level.PROBLEM, text, f"{elsewhere}, on a local disk")
    if disk.free_bytes < (needed_bytes or LOW_BYTES):
        level = Level.PROBLEM if needed_bytes else Level.WARNING
        return Finding("disk", level, text, f"{advice_for_space()}, or {elsewhere}")
    if MODES in disk.lacks:
        advice = (
            f"a node works there, but other users can read its key; if there are any, {elsewhere}"
        )
        return Finding("disk", Level.WARNING, text, advice)
    return Finding("disk", Level.OK, text + (", which a node does without" if disk.lacks else ""))
