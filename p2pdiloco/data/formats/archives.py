"""Lists and opens the files of a zip or tar archive, and sifts them by the rules for folders."""

import tarfile
import zipfile
from collections import defaultdict
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import PurePath, PurePosixPath
from typing import IO, NamedTuple, cast

from p2pdiloco.data.export_files import BESIDE_CONVERSATIONS, beside_conversations
from p2pdiloco.data.formats.unpacking import OFFICE, UnpackedSize, naming_damage
from p2pdiloco.data.ignored import PRIVATE, private_in_archive
from p2pdiloco.data.limits import CHUNK_BYTES, NotDataError
from p2pdiloco.data.records import Omission
from p2pdiloco.files import exclusions
from p2pdiloco.files.by_products import by_products
from p2pdiloco.files.splits import splits_of_files

MEMBER_BYTES = 2048
"""The size added for each file of an archive, so that their number is bounded too."""

_LINK = "a link or device in an archive"
_UNIX_LINK = 0xA
"""The type of a symbolic link, which is in the top four bits of a zip entry's attributes."""


class Member(NamedTuple):
    """A file in an archive."""

    path: PurePath
    num_bytes: int
    open: Callable[[], IO[bytes]]
    is_regular: bool


class Archive:
    """A "zip" or "tar" archive, whose size counts towards `size`. Nothing is extracted to disk."""

    def __init__(self, file: IO[bytes], kind: str, place: str, size: UnpackedSize) -> None:
        self._place = place
        self._members: dict[PurePath, Member] = {}
        with naming_damage(place):
            for member in _zip_members(file, place) if kind == "zip" else _tar_members(file):
                size.declare(MEMBER_BYTES + max(0, member.num_bytes))
                self._members[member.path] = member
        self.is_workbook = kind == "zip" and PurePosixPath("xl/workbook.xml") in self._members

    def members(self) -> Iterator[tuple[Member, str | None, IO[bytes] | str]]:
        """Yields each file by name, with its split and its content or why it is skipped."""
        causes = self._causes()
        splits = splits_of_files([path for path in self._members if path not in causes])
        for path in sorted(self._members, key=str):
            member = self._members[path]
            with naming_damage(self._place):
                content = causes.get(path) or member.open()
            yield member, splits.get(path), content

    def start(self, path: PurePath, size: int) -> bytes:
        """Returns the first bytes of a file, or nothing if there is no such file to read."""
        member = self._members.get(path)
        if not (member and member.is_regular):
            return b""
        with naming_damage(self._place), member.open() as content:
            return content.read(size)

    def _causes(self) -> dict[PurePath, str]:
        """Returns the files to skip, with the causes."""
        paths = list(self._members)
        peers = {path.parent for path in paths if path.name in exclusions.PEER_FILES}
        metadata = exclusions.metadata_names(path.name for path in paths)
        names_by_folder = defaultdict[PurePath, list[str]](list)
        causes: dict[PurePath, str] = {}
        for path, member in self._members.items():
            names_by_folder[path.parent].append(path.name)
            if any(exclusions.is_hidden(part) for part in path.parts if part != ".."):
                causes[path] = Omission(exclusions.HIDDEN)
            elif peers and peers.intersection(path.parents):
                causes[path] = f"part of {exclusions.PEER_DIRECTORY}"
            elif cause := exclusions.private_name(path.name):
                causes[path] = cause
            elif path.name in metadata:
                causes[path] = Omission(metadata[path.name])
            elif not member.is_regular:
                causes[path] = _LINK

        def remaining() -> list[PurePath]:
            return [path for path in paths if path not in causes]

        private = private_in_archive(remaining(), partial(self.start, size=CHUNK_BYTES))
        causes |= dict.fromkeys(private, PRIVATE)
        causes |= dict.fromkeys(beside_conversations(paths, self.start), BESIDE_CONVERSATIONS)
        found = by_products(remaining(), names_by_folder.__getitem__)
        return causes | {path: cause for path, (cause, _) in found.items()}


def _zip_members(file: IO[bytes], place: str) -> Iterator[Member]:
    archive = zipfile.ZipFile(file)
    names = archive.namelist()
    if "xl/workbook.xml" not in names and ("[Content_Types].xml" in names or "mimetype" in names):
        raise NotDataError(place, OFFICE)
    for entry in archive.infolist():
        if entry.flag_bits & 1:
            raise NotDataError(place, "an encrypted archive; unpack it first")
        # With other methods, such as bzip2, one small read may unpack any amount into memory.
        if entry.compress_type not in (zipfile.ZIP_STORED, zipfile.ZIP_DEFLATED):
            raise NotDataError(place, "a zip archive with an unusual method; unpack it first")
        if entry.filename.endswith("/data.pkl"):
            raise NotDataError(place, "a PyTorch file, not text")
        if not entry.filename.endswith("/"):
            opener = partial(archive.open, entry)
            is_regular = entry.external_attr >> 28 != _UNIX_LINK
            yield Member(_path(entry.filename), entry.file_size, opener, is_regular)


def _tar_members(file: IO[bytes]) -> Iterator[Member]:
    archive = tarfile.TarFile(fileobj=file)
    for entry in archive:
        if not entry.isdir():
            opener = cast(Callable[[], IO[bytes]], partial(archive.extractfile, entry))
            yield Member(_path(entry.name), entry.size, opener, entry.isfile())
    file.seek(archive.offset)
    if file.read(tarfile.BLOCKSIZE) != bytes(tarfile.BLOCKSIZE):
        raise tarfile.ReadError("the end of the archive is missing")


def _path(name: str) -> PurePath:
    return PurePosixPath(name.replace("\\", "/").lstrip("/"))
