"""Keeps the partial downloads of states, so that a failed fetch or a restart can resume them."""

import asyncio
import weakref
from concurrent.futures import Executor
from dataclasses import dataclass
from functools import partial

from p2pdiloco.optim.paging import release
from p2pdiloco.protocol.events import SnapshotInfo
from p2pdiloco_bootstrap.http.download import DonorSlots, Download
from p2pdiloco_daemon.storage.disk_queue import DiskQueue
from p2pdiloco_daemon.storage.files import logging_store_errors
from p2pdiloco_daemon.storage.part_files import PartFiles, PartInfo
from p2pdiloco_daemon.storage.scratch import Scratch, is_large

STATE_CHUNKS_IN_FLIGHT_MAX = 8
"""The most chunks in flight for all downloads of states together. Merges have a separate limit. In
a shared queue, each merge would wait behind two dozen chunks, which take 40 s at 5 Mbit/s, and the
other fragments would fall behind."""


@dataclass(frozen=True, slots=True)
class PartialDownload:
    """A state whose download is running or was interrupted."""

    part: PartInfo
    body: Download


class PartialDownloads:
    """Tracks one partial download per fragment, and saves its chunks as they arrive."""

    def __init__(
        self, files: PartFiles, disk: DiskQueue, scratch: Scratch, worker: Executor
    ) -> None:
        self._files = files
        self._disk = disk
        self._scratch = scratch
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


def _name(fragment: int) -> str:
    return f"arriving state of fragment {fragment}"
