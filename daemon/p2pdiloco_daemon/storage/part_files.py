"""Stores a partly downloaded state in two files, so that a restart can resume the download.

    VERSION.part     the state's bytes, each chunk at its offset
    VERSION.chunks   the offsets and digests of the chunks that were written

A chunk is written before its digest. A chunk that does not match its digest after a crash is
fetched again. All calls block.
"""

import hashlib
import struct
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from p2pdiloco.optim.paging import Buffer, release
from p2pdiloco_daemon.storage.files import (
    disk_access,
    logging_store_errors,
    read_small,
    versioned,
    versions_in,
)

_HEAD = struct.Struct("<4sQ32s")
"""The start of VERSION.chunks: magic, length of the whole state, and the state's digest."""
_MAGIC = b"PDP1"
_NOTE = struct.Struct("<QI16s")
"""The entry of each chunk, after the head: its offset, its length and its digest."""


@dataclass(frozen=True, slots=True)
class PartInfo:
    """Identifies a partly downloaded state."""

    version: int
    state_digest: str
    num_bytes: int


class PartFiles:
    """Stores at most one partial download in each fragment's folder."""

    def __init__(self, folders: Sequence[Path]) -> None:
        self._folders = folders

    def begin(self, fragment: int, part: PartInfo) -> None:
        """Creates the files of a new download, and removes those of the fragment's earlier one."""
        self.drop(fragment)
        notes = self._notes(fragment, part.version)
        digest = bytes.fromhex(part.state_digest)
        with disk_access(notes):
            self._body(fragment, part.version).touch()
            notes.write_bytes(_HEAD.pack(_MAGIC, part.num_bytes, digest))

    def save_chunk(self, fragment: int, version: int, offset: int, chunk: Buffer) -> None:
        """Saves a chunk without syncing it.

        After a power cut, the chunk is merely fetched again.
        """
        body = self._body(fragment, version)
        note = _NOTE.pack(offset, len(chunk), _chunk_digest(chunk))
        with disk_access(body):
            with body.open("r+b") as file:
                file.seek(offset)
                file.write(chunk)
            with self._notes(fragment, version).open("ab") as file:
                file.write(note)

    def info(self, fragment: int) -> PartInfo | None:
        """Returns the state that is partly on disk, if any."""
        for version in reversed(versions_in(self._folders[fragment], "chunks")):
            notes = read_small(self._notes(fragment, version))
            if notes and len(notes) >= _HEAD.size:
                magic, num_bytes, digest = _HEAD.unpack_from(notes)
                if magic == _MAGIC:
                    return PartInfo(version, digest.hex(), num_bytes)
        return None

    def read(self, fragment: int, part: PartInfo, buffer: memoryview) -> list[tuple[int, int]]:
        """Reads the saved chunks into `buffer`. Returns (offset, size) of each intact one."""
        notes = read_small(self._notes(fragment, part.version)) or b""
        body = self._body(fragment, part.version)
        found: dict[int, int] = {}
        # A crash may have cut the last entry short.
        num_entries = max(0, (len(notes) - _HEAD.size) // _NOTE.size)
        entries = notes[_HEAD.size :][: num_entries * _NOTE.size]
        with logging_store_errors(), disk_access(body), body.open("rb", buffering=0) as file:
            for offset, size, digest in _NOTE.iter_unpack(entries):
                if offset + size > len(buffer):
                    continue
                chunk = buffer[offset : offset + size]
                file.seek(offset)
                if file.readinto(chunk) == size and _chunk_digest(chunk) == digest:
                    found[offset] = size
                    release(chunk)
        return sorted(found.items())

    def drop(self, fragment: int) -> None:
        """Deletes the fragment's partial download. Open readers are not affected."""
        folder = self._folders[fragment]
        with disk_access(folder):
            for kind in ("part", "chunks"):
                for version in versions_in(folder, kind):
                    versioned(folder, version, kind).unlink()

    def _body(self, fragment: int, version: int) -> Path:
        return versioned(self._folders[fragment], version, "part")

    def _notes(self, fragment: int, version: int) -> Path:
        return versioned(self._folders[fragment], version, "chunks")


def _chunk_digest(chunk: Buffer) -> bytes:
    return hashlib.blake2b(chunk, digest_size=16).digest()
