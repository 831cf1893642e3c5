"""Stores the run's files. A file gets its name only once its digest has been verified.

An unfinished file is `partial/SHA256` and holds the file's first bytes, so any source can resume
it. A finished file may be a link to a user's own file, so it is only ever replaced or unlinked, and
never written to. All disk access happens in threads and in small blocks, so that every call can be
cancelled.
"""

import asyncio
import hashlib
import logging
import os
from collections.abc import AsyncIterator, Callable, Collection, Iterable
from contextlib import suppress
from pathlib import Path

from p2pdiloco.errors import StoreError
from p2pdiloco.spec import RunFile
from p2pdiloco.spec.files import RunFiles
from p2pdiloco_daemon.storage.files import disk_access
from p2pdiloco_daemon.system.disk import free_disk_bytes
from p2pdiloco_daemon.training.reporting.provision_report import ProvisionReport

BLOCK_BYTES = 8 << 20


logger = logging.getLogger(__name__)


class FileStore:
    """The run's files in a node's directory. Methods that write raise StoreError if that fails."""

    def __init__(self, root: Path, report: ProvisionReport) -> None:
        self.root = root
        self.served: dict[str, Path] = {}
        """The paths of the verified files by SHA-256. Only these are served to peers."""
        self._held: set[RunFile] = set()
        self._report = report

    def has(self, file: RunFile) -> bool:
        return file in self._held

    def missing(self, files: Iterable[RunFile]) -> list[RunFile]:
        return [file for file in files if not self.has(file)]

    async def scan(self, files: Iterable[RunFile]) -> None:
        """Registers those of `files` that are on disk and intact, and removes the damaged ones."""
        unchecked = self.missing(files)
        found = await asyncio.to_thread(
            lambda: [file for file in unchecked if os.path.lexists(self.root / file.name)]
        )
        for file in found:
            if await self._matches(file, self.root / file.name):
                self._hold(file)
            else:
                logger.warning("%s is damaged and will be fetched again", self.root / file.name)
                await self.remove(file)

    async def keep_only(self, files: Collection[RunFile]) -> None:
        """Removes whatever was fetched of a base, whole or in part, and is not among `files`."""
        for file in self._held.difference(files):
            await self.remove(file)
        kept = {self.root / file.name for file in files} | set(map(self.partial, files))
        for pattern in ("base/*", "partial/*"):
            for path in await asyncio.to_thread(list, self.root.glob(pattern)):
                if path not in kept:
                    await _on_disk(path, _unlink)

    async def has_room_for(self, files: Iterable[RunFile], spare_bytes: int) -> bool:
        """Returns whether the disk would still have `spare_bytes` free with these files on it."""
        with disk_access(self.root):
            lacking_bytes = await asyncio.to_thread(RunFiles(self.root).lacking_bytes, files)
            free_bytes = await asyncio.to_thread(free_disk_bytes, self.root)
        return lacking_bytes + spare_bytes <= free_bytes

    async def adopt(self, file: RunFile, sources: Iterable[Path]) -> bool:
        """Links or copies the first of `sources` that has the file's digest.

        Returns whether the store now has the file.
        """
        for source in sources:
            if await self._matches(file, source):
                return await self._link_or_copy(file, source)
        return False

    def withdraw(self, files: Iterable[RunFile]) -> None:
        """Stops serving the files, which are about to be deleted."""
        self._held.difference_update(files)
        self.served.clear()
        self.served.update({held.sha256: self.root / held.name for held in self._held})

    async def remove(self, file: RunFile) -> None:
        self.withdraw([file])
        await _on_disk(self.root / file.name, _unlink)

    async def discard(self, file: RunFile) -> None:
        """Removes a file, and also its partial download."""
        await self.remove(file)
        await _on_disk(self.partial(file), _unlink)

    def partial(self, file: RunFile) -> Path:
        return RunFiles(self.root).partial(file)

    async def resume_offset(self, file: RunFile) -> int:
        """Returns the number of the file's bytes that have arrived."""
        return await _on_disk(self.partial(file), _size_or_zero)

    async def append(self, file: RunFile, data: bytes | memoryview) -> None:
        await _on_disk(self.partial(file), lambda path: _append(path, data))

    async def finish(self, file: RunFile) -> bool:
        """Verifies the partial file and gives it its name, or discards it and returns False."""
        partial = self.partial(file)
        if not await self._matches(file, partial):
            await _on_disk(partial, _unlink)
            return False
        # No fsync is needed, because `scan` detects a file that a power cut has damaged.
        await _on_disk(self.root / file.name, partial.replace)
        self._hold(file)
        return True

    def _hold(self, file: RunFile) -> None:
        self._held.add(file)
        self.served[file.sha256] = self.root / file.name

    async def _link_or_copy(self, file: RunFile, source: Path) -> bool:
        await _on_disk(self.partial(file), _unlink)
        with suppress(StoreError):
            await _on_disk(self.root / file.name, lambda path: _link(source.resolve(), path))
            self._hold(file)
            return True
        with disk_access(source), self._report.working(f"Copying {file.name}") as progress:
            async for end, block in _blocks(source, file.num_bytes):
                await self.append(file, block)
                progress(end, file.num_bytes)
        return await self.finish(file)

    async def _matches(self, file: RunFile, path: Path) -> bool:
        """Returns whether `path` can be read, and has the size and digest of `file`."""
        digest = hashlib.sha256()
        with suppress(OSError):
            stat = await asyncio.to_thread(path.stat)
            if stat.st_size == file.num_bytes:
                with self._report.working(f"Checking {file.name}") as progress:
                    async for end, block in _blocks(path, file.num_bytes):
                        await asyncio.to_thread(digest.update, block)
                        progress(end, file.num_bytes)
                return digest.hexdigest() == file.sha256
        return False


async def _on_disk[T](path: Path, action: Callable[[Path], T]) -> T:
    """Runs `action(path)` in a thread, after creating the path's folder."""
    with disk_access(path):
        await asyncio.to_thread(path.parent.mkdir, parents=True, exist_ok=True)
        return await asyncio.to_thread(action, path)


async def _blocks(path: Path, num_bytes: int) -> AsyncIterator[tuple[int, bytes]]:
    """Yields a pair for each block of the file: the offset of the block's end, and its bytes."""
    for offset in range(0, num_bytes, BLOCK_BYTES):
        block = await asyncio.to_thread(_read, path, offset)
        yield offset + len(block), block


def _size_or_zero(path: Path) -> int:
    return path.stat().st_size if path.exists() else 0


def _read(path: Path, offset: int) -> bytes:
    with path.open("rb") as file:
        file.seek(offset)
        return file.read(BLOCK_BYTES)


def _append(path: Path, data: bytes | memoryview) -> None:
    with path.open("ab") as file:
        file.write(data)


def _unlink(path: Path) -> None:
    path.unlink(missing_ok=True)


def _link(source: Path, path: Path) -> None:
    """Makes a hard link, which outlives its source, or a symbolic link if that is impossible."""
    try:
        path.hardlink_to(source)
    except OSError:
        path.symlink_to(source)
