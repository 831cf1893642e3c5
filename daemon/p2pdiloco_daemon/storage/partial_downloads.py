"""Keeps the partial downloads of states, so that a failed fetch or a restart can resume them.

A download has two files in its fragment's folder:

    VERSION.part     the state's bytes, each chunk at its offset
    VERSION.chunks   the offsets and digests of the chunks that were written

A chunk is written before its digest. A chunk that does not match its digest after a crash is
fetched again.
"""

import asyncio
import hashlib
import struct
import weakref
from collections.abc import Sequence
from concurrent.futures import Executor
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from p2pdiloco.optim.paging import Buffer, release
from p2pdiloco.protocol.events import SnapshotInfo
from p2pdiloco_bootstrap.http.download import DonorSlots, Download
from p2pdiloco_daemon.storage.disk_queue import DiskQueue
from p2pdiloco_daemon.storage.files import (
    disk_access,
    logging_store_errors,
    read_small,
    versioned,
    versions_in,
)
from p2pdiloco_daemon.storage.scratch import is_large
from p2pdiloco_daemon.storage.store import Store

STATE_CHUNKS_IN_FLIGHT_MAX = 8
"""The most chunks in flight for all downloads of states together. Merges have a separate limit. In
a shared queue, each merge would wait behind two dozen chunks, which take 40 s at 5 Mbit/s, and the
other fragments would fall behind."""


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


@dataclass(frozen=True, slots=True)
class PartialDownload:
    """A state whose download is running or was interrupted."""

    part: PartInfo
    body: Download


class PartialDownloads:
    """Tracks one partial download per fragment, and saves its chunks as they arrive."""

    def __init__(self, store: Store, disk: DiskQueue, worker: Executor) -> None:
        self._files = PartFiles(store.folders)
        self._disk = disk
        self._scratch = store.scratch
        self._worker = worker
        self._arriving: dict[int, PartialDownload] = {}
        self._slots = asyncio.Semaphore(STATE_CHUNKS_IN_FLIGHT_MAX)
        self._donor_slots = DonorSlots()

    async def download(self, fragment: int, part: PartInfo, num_zeros: int = 0) -> Download:
        """Returns the download of a state, filled with the chunks that have arrived earlier.

        The state's last `num_zeros` bytes are known to be zero.
        """
        known = self._arriving.get(fragment)
        if known and known.part == part:
            return known.body
        body = await self._empty(part.num_bytes, num_zeros)
        body.slots = self._slots
        body.donor_slots = self._donor_slots
        if body.num_chunks > 1:  # A single chunk cannot be resumed.
            # A reference cycle would keep the state until the garbage collector runs.
            body.on_chunk = partial(self._keep_chunk, fragment, part, weakref.proxy(body))
            wanted = memoryview(body.data)[: body.num_bytes_wanted]
            found = await self._disk.run(self._open, fragment, part, wanted)
            body.add_kept(found)
        self._arriving[fragment] = PartialDownload(part, body)
        return body

    def drop(self, fragment: int) -> None:
        """Discards a download that is complete or corrupt."""
        self._arriving.pop(fragment, None)
        self._disk.save(_name(fragment), self._files.drop, fragment)

    def reached(self, fragment: int, version: int) -> None:
        """Discards the download if merges have brought the fragment to its version or beyond."""
        arriving = self._arriving.get(fragment)
        if arriving and arriving.part.version <= version:
            self.drop(fragment)

    def begun(self, fragment: int) -> SnapshotInfo | None:
        """Returns which state of the fragment is partly downloaded, if any is. This blocks."""
        arriving = self._arriving.get(fragment)
        part = arriving.part if arriving else self._files.info(fragment)
        return SnapshotInfo(part.version, part.state_digest) if part else None

    async def _empty(self, num_bytes: int, num_zeros: int) -> Download:
        """Returns a new download. A large one gets its buffer from the scratch files."""
        if not is_large(num_bytes):
            return Download(num_bytes, None, num_zeros)
        buffer = await self._disk.run(self._scratch.allocate, num_bytes)
        return Download(num_bytes, buffer.data, num_zeros)

    def _open(self, fragment: int, part: PartInfo, buffer: memoryview) -> list[tuple[int, int]]:
        """Reads the saved chunks of this state into `buffer`, and returns their offsets and sizes.

        If the files are of another state, they are started afresh.
        """
        with logging_store_errors():
            if self._files.info(fragment) == part:
                return self._files.read(fragment, part, buffer)
            self._files.begin(fragment, part)
        return []

    def _keep_chunk(self, fragment: int, part: PartInfo, body: Download, chunk: int) -> None:
        """Queues a chunk for saving. If the disk is busy, the chunk is not saved."""
        span = body.span(chunk)
        data = memoryview(body.data)[span]
        if not self._disk.is_busy:  # An unsaved chunk can be fetched again.
            self._disk.save(
                _name(fragment), self._save_chunk, fragment, part.version, span.start, data
            )
        else:
            self._worker.submit(release, data)

    def _save_chunk(self, fragment: int, version: int, offset: int, chunk: memoryview) -> None:
        try:
            self._files.save_chunk(fragment, version, offset, chunk)
        finally:
            release(chunk)


class PartFiles:
    """Stores at most one partial download in each fragment's folder. All calls block."""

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


def _name(fragment: int) -> str:
    return f"arriving state of fragment {fragment}"


def _chunk_digest(chunk: Buffer) -> bytes:
    return hashlib.blake2b(chunk, digest_size=16).digest()
