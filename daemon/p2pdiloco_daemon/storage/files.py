"""Atomic writes, JSON and checksummed files, and locks for a node's directory.

A file is written under a temporary name, synced, and then renamed. The head of a checksummed file
precedes its body, and consists of a header, a checksum and a record. The checksum covers the header
and the record, and the header has the body's digest and length. The body is a state or a merge, for
example, and the record is then the signed commit that certifies it.

One lock keeps a second daemon out of a node's directory. Another marks a temporary folder, such as
that of an export, as being in use, so that the folders of killed processes can be removed.

All calls block. Records are opaque bytes here.
"""

import fcntl
import hashlib
import logging
import os
import shlex
import shutil
import struct
import threading
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass
from errno import EDQUOT, EINVAL, ENOLCK, ENOSPC, ENOSYS, ENOTSUP
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import BinaryIO
from weakref import WeakValueDictionary

import numpy as np
from pydantic import BaseModel, ValidationError

from p2pdiloco.errors import DirectoryInUseError, StoreError, UserError
from p2pdiloco.optim.paging import Buffer, pieces
from p2pdiloco_daemon.storage.layout import LOCK_FILE, REMOVING_FILE
from p2pdiloco_daemon.storage.ownership import TEMPORARY_NAMES, claim_directory
from p2pdiloco_daemon.storage.scratch import Scratch

logger = logging.getLogger(__name__)

RECORD_BYTES_MAX = 1 << 20
"""The largest record. A merge record has a few kilobytes, so a header that announces more than this
is damaged."""

_MAGIC = b"PDF1"
_HEADER = struct.Struct("<4sIQIQ32s")
"""The header of a checksummed file: magic, fragment, version, length of the record, length of the
body, and digest of the body. For a snapshot, that digest is the state's. A blake2b-256 checksum of
header and record follows, then the record, and then the body."""
_CHECKSUM_BYTES = 32
_UNFINISHED = "unfinished-export-"


_write_locks: WeakValueDictionary[Path, threading.Lock] = WeakValueDictionary()
"""The lock of each file that is being written. An entry disappears with its last writer."""
_write_locks_guard = threading.Lock()


@dataclass(frozen=True, slots=True)
class Entry:
    """The verified head of a checksummed file, and the place of its body."""

    path: Path
    version: int
    record: bytes
    digest: str
    body_bytes: int

    @property
    def body_offset(self) -> int:
        return _HEADER.size + _CHECKSUM_BYTES + len(self.record)


@contextmanager
def disk_access(path: Path) -> Iterator[None]:
    """Turns the operating system's errors into StoreError."""
    try:
        yield
    except OSError as error:
        advice = "free some space" if error.errno in (ENOSPC, EDQUOT) else "check the disk"
        raise StoreError(
            f"Cannot use {path}: {error.strerror or error}. "
            f"What was there before is kept; {advice}."
        ) from error


@contextmanager
def logging_store_errors() -> Iterator[None]:
    """Logs a StoreError as a warning and continues after the block."""
    try:
        yield
    except StoreError as error:
        logger.warning("%s", error)


def lock_directory(directory: Path, *, to_remove: bool = False) -> BinaryIO:
    """Locks the directory until the returned file is closed, and removes half-written files.

    Raises UserError if another process has the lock, if the user's own files are in the way, or if
    the run is partly removed, and StoreError if the disk fails.
    """
    with disk_access(directory):
        claim_directory(directory)
        file = (directory / LOCK_FILE).open("a+b", buffering=0)
        try:
            _take_lock(file, directory)
            if (directory / REMOVING_FILE).exists() and not to_remove:
                raise UserError(
                    f"the run in {directory} is partly removed; finish that first: "
                    f"p2pdiloco remove {shlex.quote(str(directory))}"
                )
            for name in TEMPORARY_NAMES:  # Only now is it certain that nobody is writing them.
                (directory / name).unlink(missing_ok=True)
        except BaseException:
            file.close()
            raise
    return file


def _take_lock(file: BinaryIO, directory: Path) -> None:
    """Locks the open lock file, and writes this process's id into it. Raises UserError."""
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        file.seek(0)
        owner = file.read().decode(errors="replace").strip()
        raise DirectoryInUseError(
            f"{directory} is in use by another p2pdiloco daemon (process {owner or 'unknown'}). "
            "If it is the one that you meant to start, `p2pdiloco status` shows what it is doing. "
            "Otherwise stop it, or start this one with another directory."
        ) from None
    except OSError as error:
        if error.errno not in (ENOLCK, ENOSYS, ENOTSUP):
            raise
        raise UserError(
            f"the file system of {directory} has no locks ({error.strerror}), which keep two "
            "nodes from writing the same files; choose a --dir on a local disk"
        ) from error
    file.truncate(0)
    file.write(f"{os.getpid()}\n".encode())


@contextmanager
def flocked(path: Path) -> Iterator[None]:
    """Holds an exclusive lock on the file during the block, and warns if it has to wait."""
    with disk_access(path):
        file = path.open("ab")
    with file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            logger.warning("waiting for another of the owner's commands to end")
            fcntl.flock(file, fcntl.LOCK_EX)
        yield


@contextmanager
def locked_scratch(parent: Path, prefix: str) -> Iterator[Path]:
    """Yields an empty temporary folder, which is locked while this process uses it.

    The folder is PARENT/PREFIX.../model, and its lock lies beside it. The caller may therefore
    rename the folder to keep it. Whatever is left is removed after the block.
    """
    with (
        TemporaryDirectory(prefix=prefix, dir=parent) as scratch,
        Path(scratch, "lock").open("wb") as lock,
    ):
        # Where there are no locks, no other process can get this one to remove the folder.
        with suppress(OSError):
            fcntl.flock(lock, fcntl.LOCK_EX)
        folder = Path(scratch, "model")  # Unlike `scratch`, it has the usual permissions.
        folder.mkdir()
        yield folder


def remove_killed_scratch(parent: Path, prefix: str) -> list[Path]:
    """Removes the `locked_scratch` folders of processes that were killed, and returns their
    paths."""
    removed = []
    for folder in list(parent.glob(f"{prefix}*/model")):
        with suppress(OSError):  # The folder is in use, or belongs to another user.
            with (folder.parent / "lock").open("r+b") as lock:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            shutil.rmtree(folder.parent)
            removed.append(folder.parent)
    return removed


def unfinished_export(parent: Path) -> AbstractContextManager[Path]:
    """Returns a locked temporary folder in which an export is built before it is renamed."""
    return locked_scratch(parent, _UNFINISHED)


def remove_killed_exports(directory: Path) -> list[Path]:
    """Removes what killed exports to `directory` have left, and returns the removed paths."""
    return remove_killed_scratch(directory if directory.exists() else directory.parent, _UNFINISHED)


def require_free_directory(directory: Path) -> None:
    """Raises UserError unless `directory` has a name, and is missing or empty."""
    if not directory.name:
        raise UserError(
            f"{directory} cannot be replaced by the export; name a new directory, for example "
            f"{directory / 'model'}"
        )
    if directory.exists() and (not directory.is_dir() or any(directory.iterdir())):
        raise UserError(f"{directory} exists and is not empty; choose another place for the export")


def files_below(folder: Path) -> list[Path]:
    """Returns the sorted files and links at any depth, apart from those in forbidden folders.

    Raises OSError if a folder cannot be read for another reason. `rglob` would call it empty.
    """

    def fail(error: OSError) -> None:
        if not isinstance(error, PermissionError):
            raise error

    return sorted(
        parent / name for parent, _, names in folder.walk(on_error=fail) for name in names
    )


def versioned(folder: Path, version: int, kind: str) -> Path:
    """Returns the path of a version's file. `kind` is its suffix, such as "merge"."""
    return folder / f"{version:010d}.{kind}"


def versions_in(folder: Path, kind: str) -> list[int]:
    """Lists the versions of all files of a kind, readable or not, in ascending order.

    Raises OSError if the disk fails, so that a stored log is not taken for an empty one.
    """
    try:
        names = [path.stem for path in folder.iterdir() if path.suffix == f".{kind}"]
    except FileNotFoundError, NotADirectoryError, PermissionError:
        return []
    # Only names that `versioned` would give count, so that each version leads back to its file.
    return sorted(int(name) for name in names if name.isdecimal() and name == f"{int(name):010d}")


def pack_head(
    fragment: int, version: int, record: bytes, body: Sequence[Buffer], digest: str
) -> bytes:
    """Returns the head of a checksummed file, which precedes `body`."""
    assert len(record) <= RECORD_BYTES_MAX
    body_bytes = sum(len(part) for part in body)
    header = _HEADER.pack(_MAGIC, fragment, version, len(record), body_bytes, bytes.fromhex(digest))
    return header + _checksum(header, record) + record


def _checksum(header: bytes, record: bytes) -> bytes:
    return hashlib.blake2b(header + record, digest_size=_CHECKSUM_BYTES).digest()


def write_whole(path: Path, head: bytes, body: Sequence[Buffer]) -> None:
    """Writes `head` and then `body` to a file, atomically. Raises StoreError if the disk fails.

    Threads that write the same file take turns, because they share its temporary name.
    """
    temporary = path.with_suffix(path.suffix + ".tmp")
    with _write_lock(path), disk_access(path):
        try:
            with temporary.open("wb") as file:
                for part in (head, *body):
                    # A large body may be mapped from a scratch file. `pieces` releases the memory
                    # of each piece once it is written.
                    file.writelines(piece.data for piece in pieces(np.frombuffer(part, np.uint8)))
                file.flush()
                os.fsync(file.fileno())
            temporary.replace(path)
        except OSError:
            temporary.unlink(missing_ok=True)
            raise
        sync_folder(path.parent)


def _write_lock(path: Path) -> threading.Lock:
    with _write_locks_guard:
        return _write_locks.setdefault(path.absolute(), threading.Lock())


def sync_folder(folder: Path) -> None:
    """Makes a rename survive a power cut."""
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    except OSError as error:
        if error.errno not in (EINVAL, ENOTSUP):  # Shared folders cannot sync a directory.
            raise
    finally:
        os.close(descriptor)


def read_head(path: Path, fragment: int, version: int) -> Entry:
    """Reads a checksummed file's head. Raises StoreError unless header, record and length are
    intact."""
    with disk_access(path), path.open("rb") as file:
        header = file.read(_HEADER.size)
        checksum = file.read(_CHECKSUM_BYTES)
        if len(header) + len(checksum) < _HEADER.size + _CHECKSUM_BYTES:
            raise StoreError(f"{path} is cut short; it is skipped")
        magic, got_fragment, got_version, record_bytes, body_bytes, digest = _HEADER.unpack(header)
        record = file.read(min(record_bytes, RECORD_BYTES_MAX))
        total = os.fstat(file.fileno()).st_size
    if magic != _MAGIC or checksum != _checksum(header, record):
        raise StoreError(f"{path} is damaged: its head does not match its checksum; it is skipped")
    if (got_fragment, got_version) != (fragment, version):
        raise StoreError(
            f"{path} holds fragment {got_fragment} version {got_version}; it is skipped"
        )
    entry = Entry(path, version, record, digest.hex(), body_bytes)
    if total != entry.body_offset + body_bytes:
        raise StoreError(
            f"{path} has {total} bytes, expected {entry.body_offset + body_bytes}; it is skipped"
        )
    return entry


def read_body(entry: Entry) -> bytes | None:
    """Returns the unchecked body, or None with a warning if the disk fails."""
    with logging_store_errors(), disk_access(entry.path), entry.path.open("rb") as file:
        file.seek(entry.body_offset)
        return file.read(entry.body_bytes)
    return None


def read_large_body(entry: Entry, scratch: Scratch) -> memoryview | None:
    """Like `read_body`, but reads into a buffer that may be backed by a file, to save memory."""
    body = scratch.allocate(entry.body_bytes)
    with logging_store_errors(), disk_access(entry.path), entry.path.open("rb") as file:
        file.seek(entry.body_offset)
        return body.data[: sum(file.readinto(piece.data) for piece in pieces(body))]
    return None


def read_small(path: Path) -> bytes | None:
    """Returns a small file's content, or None with a warning if the disk fails."""
    with logging_store_errors(), disk_access(path):
        return path.read_bytes()
    return None


def read_json[ModelT: BaseModel](path: Path, kind: type[ModelT]) -> ModelT | None:
    """Reads a small JSON file. Returns None if it is missing, or with a warning if damaged."""
    content = read_small(path) if path.exists() else None
    try:
        return None if content is None else kind.model_validate_json(content)
    except ValidationError:
        warn_skipped(path, "is damaged")
        return None


def write_json(path: Path, value: BaseModel) -> None:
    """Writes a small JSON file atomically, and creates its folder. Raises StoreError."""
    with disk_access(path):
        path.parent.mkdir(exist_ok=True)
    write_whole(path, value.model_dump_json().encode(), ())


def warn_skipped(path: Path, what: str) -> None:
    logger.warning("%s %s; it is skipped", path, what)
