"""Detects binary formats, and unpacks compressed files and archives.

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
from collections.abc import Callable, Container, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import PurePath, PurePosixPath
from typing import IO, Any, cast

from p2pdiloco.data.export_files import BESIDE_CONVERSATIONS, beside_conversations
from p2pdiloco.data.ignored import PRIVATE, private_in_archive
from p2pdiloco.data.limits import CHUNK_BYTES, NotDataError
from p2pdiloco.errors import UserError
from p2pdiloco.files import exclusions
from p2pdiloco.files.by_products import by_products
from p2pdiloco.files.gitignore import IGNORE_FILE
from p2pdiloco.files.splits import splits_of_files

UNPACKED_RATIO_MAX = 200
"""The most that a file may expand when it is unpacked. Real text packs to a third, and repetitive
tables to a fiftieth."""

UNPACKED_BYTES_FREE = 1 << 28
"""The unpacked size that is exempt from `UNPACKED_RATIO_MAX`, however small the packed file is."""

LAYERS_MAX = 4
"""The most nested layers of packing. A compressed file in a compressed tar archive has three."""

MEMBER_BYTES = 2048
"""The size added for each file of an archive, so that their number is bounded too."""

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
_OFFICE = (
    "an office document or e-book; convert docx or EPUB to text with markitdown, and save a table "
    "as xlsx or CSV"
)
_UNSUPPORTED = {
    "a PDF file; extract its text first, for example with markitdown or pdftotext": rb"%PDF-\d",
    _OFFICE: rb"\xd0\xcf\x11\xe0|\{\\rtf1",
    "a 7z or RAR archive; unpack it first": rb"7z\xbc\xaf|Rar!\x1a",
    "an image, not text": rb"\x89PNG|\xff\xd8\xff|GIF8[79]a",
    "an SQLite database; export its table as CSV": rb"SQLite format 3\x00",
    "a Python pickle, which is never loaded; save the rows as JSON Lines": rb"\x80[\x02-\x05]",
    exclusions.KEY_FILE: rb"\x08\x01\x12\x40",  # An Ed25519 private key, as libp2p stores it.
}
"""Maps what a user is told about an unusable format to the pattern of that format's first bytes."""
_LINK = "a link or device in an archive"
_DAMAGE = (OSError, EOFError, zlib.error, lzma.LZMAError, zipfile.BadZipFile, tarfile.TarError)

Member = tuple[str, int, str | None, IO[bytes] | str]
"""A file in an archive: its name, size and split, and its content or why it is skipped."""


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


def is_workbook(file: IO[bytes], size: UnpackedSize) -> bool:
    """Returns whether a zip archive is an Excel workbook.

    A workbook's files are also counted in `size`, which raises UserError for a decompression bomb.
    That has to happen here, because a workbook is not read through `members`.
    """
    with suppress(*_DAMAGE, ValueError, NotImplementedError), zipfile.ZipFile(file) as archive:
        entries = archive.infolist()
        if "xl/workbook.xml" in archive.namelist() and all(map(_unpacks_in_pieces, entries)):
            for entry in entries:
                size.declare(MEMBER_BYTES + entry.file_size)
            return True
    return False


def members(file: IO[bytes], kind: str, place: str, size: UnpackedSize) -> Iterator[Member]:
    """Yields the files of an archive in the order of their names. Nothing is extracted to disk.

    `kind` is "zip" or "tar".
    """
    try:
        if kind == "zip":
            yield from _zip_members(file, place, size)
        else:
            yield from _tar_members(file, size)
    except (*_DAMAGE, ValueError, NotImplementedError) as error:
        raise damaged(place, error) from error


def member_start(file: IO[bytes], kind: str, name: str, place: str, size: int) -> bytes:
    """Returns the first bytes of a file in an archive that `members` has accepted, if it has it."""
    try:
        if kind == "zip":
            with zipfile.ZipFile(file) as zipped:
                return _start_of(zipped.open(name), size)
        file.seek(0)
        with tarfile.open(fileobj=file, mode="r:") as archive:
            return _start_of(archive.extractfile(name), size)
    except KeyError:
        return b""
    except _DAMAGE as error:
        raise damaged(place, error) from error


def _start_of(member: IO[bytes] | None, size: int) -> bytes:
    with member or io.BytesIO() as content:
        return content.read(size)


def damaged(place: str, error: Exception) -> UserError:
    return UserError(
        f"{place}: cannot be read ({str(error)[:200].strip()}); "
        "if it is truncated or damaged, copy or download it again"
    )


def _zip_members(file: IO[bytes], place: str, size: UnpackedSize) -> Iterator[Member]:
    with zipfile.ZipFile(file) as archive:
        entries = [entry for entry in archive.infolist() if not entry.filename.endswith("/")]
        names = [entry.filename for entry in entries]
        if "[Content_Types].xml" in names or "mimetype" in names:
            raise NotDataError(place, _OFFICE)
        if any(entry.flag_bits & 1 for entry in entries):
            raise NotDataError(place, "an encrypted archive; unpack it first")
        if not all(map(_unpacks_in_pieces, entries)):
            raise NotDataError(place, "a zip archive with an unusual method; unpack it first")
        if any(name.endswith("/data.pkl") for name in names):
            raise NotDataError(place, "a PyTorch file, not text")
        size.declare(sum(MEMBER_BYTES + entry.file_size for entry in entries))
        causes = _excluded(names, archive.open)
        splits = _splits(names, causes)
        for entry in sorted(entries, key=lambda entry: entry.filename):
            cause = causes.get(entry.filename)
            if not cause and _is_link(entry):
                cause = _LINK
            split = splits.get(entry.filename)
            yield entry.filename, entry.file_size, split, cause or archive.open(entry)


def _is_link(entry: zipfile.ZipInfo) -> bool:
    """Returns whether the Unix file type, in the top bits of the attributes, is a symbolic link."""
    return entry.external_attr >> 28 == 0xA


def _unpacks_in_pieces(entry: zipfile.ZipInfo) -> bool:
    """Returns whether zipfile can unpack this entry in pieces of a limited size.

    With other methods, such as bzip2, one small read may unpack any amount of data into memory.
    """
    return entry.compress_type in (zipfile.ZIP_STORED, zipfile.ZIP_DEFLATED)


def _tar_members(file: IO[bytes], size: UnpackedSize) -> Iterator[Member]:
    with tarfile.open(fileobj=file, mode="r:") as archive:
        for entry in archive:
            size.declare(MEMBER_BYTES + max(0, entry.size))
        file.seek(archive.offset)
        if file.read(tarfile.BLOCKSIZE) != bytes(tarfile.BLOCKSIZE):
            raise tarfile.ReadError("the end of the archive is missing")
        entries = {entry.name: entry for entry in archive if not entry.isdir()}
        regular = [name for name, entry in entries.items() if entry.isfile()]
        causes = _excluded(regular, archive.extractfile)
        splits = _splits(regular, causes)
        for name, entry in sorted(entries.items()):
            content = archive.extractfile(entry) if entry.isfile() else None
            yield name, entry.size, splits.get(name), causes.get(name) or content or _LINK


def _splits(names: list[str], skipped: Container[str]) -> dict[str, str]:
    """Returns the split of each file that has one. The rules are those for folders."""
    paths = {name: PurePosixPath(name.replace("\\", "/")) for name in names if name not in skipped}
    splits = splits_of_files(list(paths.values()))
    return {name: splits[path] for name, path in paths.items() if path in splits}


def _excluded(names: list[str], open_file: Callable[[str], IO[bytes] | None]) -> dict[str, str]:
    """Returns the files of an archive to skip, with the causes. The rules are those for folders."""
    paths = {name: PurePosixPath(name.replace("\\", "/")) for name in names}
    peer_folders = {path.parent for path in paths.values() if path.name in exclusions.PEER_FILES}
    metadata = exclusions.metadata_names(path.name for path in paths.values())
    causes: dict[str, str] = {}
    for name, path in paths.items():
        if any(exclusions.is_hidden(part) for part in path.parts if part != ".."):
            causes[name] = exclusions.HIDDEN
        elif peer_folders and peer_folders.intersection(path.parents):
            causes[name] = f"part of {exclusions.PEER_DIRECTORY}"
        else:
            cause = exclusions.private_name(path.name) or metadata.get(path.name)
            if cause:
                causes[name] = cause
    causes |= dict.fromkeys(_private_names(paths, causes, open_file), PRIVATE)
    name_by_path = {path: name for name, path in paths.items()}
    beside = beside_conversations(
        name_by_path, lambda path, size: _start_of(open_file(name_by_path[path]), size)
    )
    causes |= {name: BESIDE_CONVERSATIONS for name, path in paths.items() if path in beside}
    return causes | _by_product_causes(paths, causes)


def _private_names(
    paths: Mapping[str, PurePath],
    skipped: Container[str],
    open_file: Callable[[str], IO[bytes] | None],
) -> list[str]:
    """Returns the files that a `.gitignore` in the archive excludes, or that are named like
    secrets."""
    ignore_files = {}
    for name, path in paths.items():
        if path.name == IGNORE_FILE:
            rules = _start_of(open_file(name), CHUNK_BYTES)
            ignore_files["/" / path] = rules.decode("utf-8-sig", "replace")
    remaining = {name: "/" / path for name, path in paths.items() if name not in skipped}
    private = private_in_archive(remaining.values(), ignore_files)
    return [name for name, path in remaining.items() if path in private]


def _by_product_causes(paths: Mapping[str, PurePath], skipped: Container[str]) -> dict[str, str]:
    """Returns the causes for skipping model files, logs and workbooks, by name.

    `paths` has every file of the archive by name, and `skipped` the names already left out.
    """
    names_by_folder = defaultdict[PurePath, list[str]](list)
    for path in paths.values():
        names_by_folder[path.parent].append(path.name)
    name_by_path = {path: name for name, path in paths.items() if name not in skipped}
    found = by_products(list(name_by_path), lambda folder: names_by_folder[folder])
    causes = {}
    for path, name in name_by_path.items():
        if path in found:
            cause, _ = found[path]
            causes[name] = cause
    return causes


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
