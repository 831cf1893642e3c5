"""Tells binary formats apart, opens compressed files and archives, and refuses bombs.

Throughout, `place` is the name by which error messages refer to the file.
"""

import bz2
import gzip
import io
import lzma
import re
import shutil
import tarfile
import tempfile
import zipfile
import zlib
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import PurePath, PurePosixPath
from typing import IO, Any, NamedTuple, cast

from p2pdiloco.data.chat_exports import BESIDE_CONVERSATIONS, beside_conversations
from p2pdiloco.data.ignored import PRIVATE, private_in_archive
from p2pdiloco.data.limits import CHUNK_BYTES, NotDataError
from p2pdiloco.data.records import Omission
from p2pdiloco.errors import UserError
from p2pdiloco.files import exclusions
from p2pdiloco.files.by_products import by_products
from p2pdiloco.files.splits import splits_of_files

UNPACKED_RATIO_MAX = 200
"""The most that a file may expand when it is unpacked. Real text packs to a third, and repetitive
tables to a fiftieth."""

UNPACKED_BYTES_FREE = 1 << 28
"""The unpacked size that is exempt from `UNPACKED_RATIO_MAX`, however small the packed file is."""

LAYERS_MAX = 4
"""The most nested layers of packing. A compressed file in a compressed tar archive has three."""

LINE_BYTES = 64
"""The least size that a line of text counts as, since parsing has a fixed cost for each line."""

COMPRESSIONS = ("gzip", "bzip2", "xz", "zstd")
_FORMATS = {
    "gzip": rb"\x1f\x8b",
    "bzip2": rb"BZh[1-9](1AY&SY|\x17rE8P)",
    "xz": rb"\xfd7zXZ\x00",
    "zstd": rb"\x28\xb5\x2f\xfd|[\x50-\x5f]\x2a\x4d\x18",
    "zip": rb"PK(\x03\x04|\x05\x06)",
    "tar": rb".{257}ustar(\x00|  \x00)",
    "Parquet": rb"PAR1[\x00-\x09\x0e-\x1f]",
    "Arrow": rb"ARROW1\x00|\xff\xff\xff\xff...\x00",
}
OFFICE = (
    "an office document or e-book; convert docx or EPUB to text with markitdown, and save a table "
    "as xlsx or CSV"
)
_UNSUPPORTED = {
    "a PDF file; extract its text first, for example with markitdown or pdftotext": rb"%PDF-\d",
    OFFICE: rb"\xd0\xcf\x11\xe0|\{\\rtf1",
    "a 7z or RAR archive; unpack it first": rb"7z\xbc\xaf|Rar!\x1a",
    "an image, not text": rb"\x89PNG|\xff\xd8\xff|GIF8[79]a",
    "an SQLite database; export its table as CSV": rb"SQLite format 3\x00",
    "a Python pickle, which is never loaded; save the rows as JSON Lines": rb"\x80[\x02-\x05]",
    exclusions.KEY_FILE: rb"\x08\x01\x12\x40",  # An Ed25519 private key, as libp2p stores it.
}
"""Maps what a user is told about an unusable format to the pattern of that format's first bytes."""
_DAMAGE = (OSError, EOFError, zlib.error, lzma.LZMAError, zipfile.BadZipFile, tarfile.TarError)


MEMBER_BYTES = 2048
"""The size added for each file of an archive, so that their number is bounded too."""

_LINK = "a link or device in an archive"
_UNIX_LINK = 0xA
"""The type of a symbolic link, which is in the top four bits of a zip entry's attributes."""


class ArchiveMember(NamedTuple):
    """A file in an archive."""

    path: PurePath
    num_bytes: int
    open: Callable[[], IO[bytes]]
    is_regular: bool


class UnpackedSize:
    """Counts what one file unpacks to, and refuses a decompression bomb."""

    def __init__(self, place: str, packed_bytes: int) -> None:
        self._place = place
        self._packed_bytes = packed_bytes
        self._num_read = 0
        self._num_unpacked = 0
        self._num_declared = 0

    def note_read(self, num_bytes: int) -> None:
        """Counts packed bytes that have been read from the file."""
        self._num_read = min(self._packed_bytes, self._num_read + num_bytes)

    def add(self, num_bytes: int) -> None:
        """Counts unpacked bytes, and checks them against the packed bytes that were read so far.

        Padding at the end of the file therefore cannot raise the limit.
        """
        self._num_unpacked += num_bytes
        self._require_ratio(self._num_unpacked, self._num_read)

    def add_content(self, content: bytes) -> None:
        """Counts unpacked content, as at least `LINE_BYTES` for each of its lines."""
        num_lines = max(content.count(b"\n"), content.count(b"\r"))
        self.add(max(len(content), LINE_BYTES * num_lines))

    def declare(self, num_bytes: int) -> None:
        """Counts a size that an index announces, before any of it is read."""
        self._num_declared += num_bytes
        self._require_ratio(self._num_declared, self._packed_bytes)

    def _require_ratio(self, unpacked: int, packed: int) -> None:
        if unpacked > max(UNPACKED_BYTES_FREE, UNPACKED_RATIO_MAX * packed):
            raise UserError(
                f"{self._place}: unpacks to more than {UNPACKED_RATIO_MAX} times its size; "
                "if that is intended, unpack it yourself"
            )


def binary_format(head: bytes, place: str) -> str | None:
    """Returns the name of a supported binary format, or None for a file that may be text.

    Raises UserError for a known format that is not supported.
    """
    if head.startswith(b"version https://git-lfs.github.com/spec/"):
        raise UserError(f"{place}: a Git LFS pointer, not the data itself; run `git lfs pull`")
    for cause, pattern in _UNSUPPORTED.items():
        if re.match(pattern, head):
            raise NotDataError(place, cause)
    return next((name for name, magic in _FORMATS.items() if re.match(magic, head, re.S)), None)


def metered(
    stream: IO[bytes], place: str, count: Callable[[bytes], None], can_seek: bool = False
) -> io.BufferedReader:
    """Wraps a stream so that it can be peeked at, counts its bytes and raises only UserError."""
    return io.BufferedReader(_Metered(stream, place, count, can_seek), CHUNK_BYTES)


def decompressed(stream: IO[bytes], compression: str) -> IO[bytes]:
    if compression == "zstd":
        import pyarrow  # Unlike the reader of `zstandard`, it notices a truncated file.

        return cast(IO[bytes], pyarrow.CompressedInputStream(stream, "zstd"))
    module = {"gzip": gzip, "bzip2": bz2, "xz": lzma}[compression]
    return cast(IO[bytes], module.open(stream))


@contextmanager
def seekable(stream: IO[bytes]) -> Iterator[IO[bytes]]:
    """Yields the stream if it can seek, or else a copy of it in an unnamed temporary file."""
    if stream.seekable():
        yield stream
        return
    with tempfile.TemporaryFile() as copy:
        shutil.copyfileobj(stream, copy)
        copy.seek(0)
        yield copy


def damaged(place: str, error: Exception) -> UserError:
    return UserError(
        f"{place}: cannot be read ({str(error)[:200].strip()}); "
        "if it is truncated or damaged, copy or download it again"
    )


class Archive:
    """A "zip" or "tar" archive, whose size counts towards `size`. Nothing is extracted to disk.

    Its files are sifted by the rules for folders.
    """

    def __init__(self, file: IO[bytes], kind: str, place: str, size: UnpackedSize) -> None:
        self._place = place
        self._members: dict[PurePath, ArchiveMember] = {}
        with _naming_damage(place):
            for member in _zip_members(file, place) if kind == "zip" else _tar_members(file):
                size.declare(MEMBER_BYTES + max(0, member.num_bytes))
                self._members[member.path] = member
        self.is_workbook = kind == "zip" and PurePosixPath("xl/workbook.xml") in self._members

    def members(self) -> Iterator[tuple[ArchiveMember, str | None, IO[bytes] | str]]:
        """Yields each file by name, with its split and its content or why it is skipped."""
        causes = self._causes()
        splits = splits_of_files([path for path in self._members if path not in causes])
        for path in sorted(self._members, key=str):
            member = self._members[path]
            with _naming_damage(self._place):
                content = causes.get(path) or member.open()
            yield member, splits.get(path), content

    def start(self, path: PurePath, size: int) -> bytes:
        """Returns the first bytes of a file, or nothing if there is no such file to read."""
        member = self._members.get(path)
        if not (member and member.is_regular):
            return b""
        with _naming_damage(self._place), member.open() as content:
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


@contextmanager
def _naming_damage(place: str) -> Iterator[None]:
    """Turns the errors of reading an archive into a UserError that names it."""
    try:
        yield
    except UserError:
        raise
    except (*_DAMAGE, ValueError, NotImplementedError) as error:
        raise damaged(place, error) from error


class _Metered(io.RawIOBase):
    """A raw stream that passes all it reads to `count`, and turns read errors into UserError."""

    def __init__(
        self, stream: IO[bytes], place: str, count: Callable[[bytes], None], can_seek: bool
    ) -> None:
        self._stream = stream
        self._place = place
        self._count = count
        self._can_seek = can_seek

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return self._can_seek

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        return self._stream.seek(offset, whence) if self._can_seek else 0

    def readinto(self, buffer: Any) -> int:
        try:
            content = self._stream.read(min(len(buffer), CHUNK_BYTES))
        except _DAMAGE as error:
            raise damaged(self._place, error) from error
        self._count(content)
        buffer[: len(content)] = content
        return len(content)


def _zip_members(file: IO[bytes], place: str) -> Iterator[ArchiveMember]:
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
            yield ArchiveMember(_member_path(entry.filename), entry.file_size, opener, is_regular)


def _tar_members(file: IO[bytes]) -> Iterator[ArchiveMember]:
    archive = tarfile.TarFile(fileobj=file)
    for entry in archive:
        if not entry.isdir():
            opener = cast(Callable[[], IO[bytes]], partial(archive.extractfile, entry))
            yield ArchiveMember(_member_path(entry.name), entry.size, opener, entry.isfile())
    file.seek(archive.offset)
    if file.read(tarfile.BLOCKSIZE) != bytes(tarfile.BLOCKSIZE):
        raise tarfile.ReadError("the end of the archive is missing")


def _member_path(name: str) -> PurePath:
    return PurePosixPath(name.replace("\\", "/").lstrip("/"))
