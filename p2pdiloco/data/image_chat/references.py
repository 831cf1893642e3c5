"""Finds the file or the bytes that a row gives for a picture. Nothing is ever downloaded.

A row refers to a picture by a path, a data URL, embedded bytes, or an object that holds one of
these.
"""

import ast
import base64
import os
import re
import unicodedata
from collections import defaultdict
from functools import lru_cache
from pathlib import Path
from urllib.parse import unquote

from pydantic import JsonValue

from p2pdiloco.data.cells import Binary, NoText, abridged, column_name, is_blank, structured
from p2pdiloco.data.classification.folders import is_named_like_image
from p2pdiloco.data.image_chat.chat import Picture, load_picture
from p2pdiloco.data.limits import RowError
from p2pdiloco.data.paths import shown

PATH_CHARACTERS_MAX = 4096
"""The longest text that may be a path. No file system takes a longer one."""

NAME_CHARACTERS_SHOWN = 120
"""A message shows this much of a path or URL."""

SUBFOLDER = "images"
"""Data in LLaVA's format often names its pictures relative to such a folder beside the file."""

LEVELS_ABOVE = 2
"""Other trainers begin paths at the project's folder, as in project/data/set/rows.json."""

_KEYS = (
    *("bytes", "data", "image", "image_url", "url", "path"),
    *("source", "inline_data", "inlinedata"),
)
"""The keys under which an object holds a reference. Embedded bytes come before their old path."""

_URL = re.compile(r"(?!file:)[a-z][a-z\d+.-]{1,20}://", re.IGNORECASE)
_FILE_URL = re.compile(r"file://(localhost)?", re.IGNORECASE)
_WINDOWS_DRIVE = re.compile(r"[a-z]:[\\/]", re.IGNORECASE)
_DATA_URL = re.compile(r"data:[^,]{0,200};base64,", re.IGNORECASE)
_BARE_BASE64 = re.compile(r"iVBORw0KGgo|/9j/[24]|UklGR[\w+/]{6}XRUJQ|R0lGOD[dl]h")
"""The beginnings of PNG, JPEG, WebP and GIF files in Base64."""
_SIGNATURE = re.compile(rb"(?s)\x89PNG|\xff\xd8\xff|RIFF....WEBP|GIF8|BM|II\*|MM.\*|....ftypavif")
"""The beginnings of the usual picture files."""
_JSON_LIST = re.compile(r'\s*\[\s*["\]]')
_PYTHON_LIST = re.compile(r"\s*\[\s*'")


FOLDERS_REMEMBERED = 4096
"""The number of folders whose listings are kept, so that no row has to list its folder again."""


class PictureFiles:
    """Loads the pictures of one data file.

    `folder` is that file's folder. It is None for data in an archive or on the hub, whose paths do
    not refer to this machine. A path may also begin at a folder above it.
    `paths` gets each file that is loaded, and each place where a missing one was looked for.
    """

    def __init__(self, folder: Path | None, side_max: int, paths: set[str]) -> None:
        self._paths = paths
        self._folder = folder
        self._side_max = side_max
        self._lookup = _FileLookup()

    def load(self, reference: JsonValue) -> Picture:
        """Loads a picture.

        Raises RowError with the cause, and with the picture's name as the error's `subject`.
        """
        name = _name(reference)
        try:
            return load_picture(self._content(reference), self._side_max, name)
        except RowError as cause:
            error = RowError(f"its picture is {cause}")
            error.subject = shown(abridged(name, NAME_CHARACTERS_SHOWN))
            raise error from cause

    def _content(self, reference: JsonValue) -> Path | bytes:
        value = unwrapped(reference)
        if isinstance(value, Binary):
            return value.data
        if not isinstance(value, str) or isinstance(value, NoText) or is_blank(value):
            raise RowError("not given as a path, a data URL or embedded bytes")
        text = value.strip()
        if is_url(text):
            raise RowError("a URL, which is never fetched; download it, and give its path")
        if _is_inline(text):
            return _from_base64(text)
        return self._file(text)

    def _file(self, written: str) -> Path:
        if self._folder is None:
            raise RowError(
                "a path, which is not followed from an archive or the hub; unpack or download the "
                "data first"
            )
        names = _spellings(written)
        folders = (self._folder, self._folder / SUBFOLDER)
        places = [folder / name for name in names for folder in folders]
        # A bare name could meet an unrelated picture up there.
        if len(Path(names[-1]).parts) > 1:
            above = self._folder.resolve().parents[:LEVELS_ABOVE]
            places += [folder / names[-1] for folder in above]
        for place in places:
            file = self._lookup.find(place)
            if file:
                self._paths.add(str(file))
                return file
        self._paths.update(map(str, places))
        if _WINDOWS_DRIVE.match(written):
            raise RowError("on a drive of Windows; give its path from the folder of the data file")
        raise RowError("missing; a relative path begins at the folder of the data file")


def listed_references(cell: JsonValue) -> list[JsonValue]:
    """Returns the references in a cell of the picture column, which has one or a list of them."""
    if isinstance(cell, str) and _JSON_LIST.match(cell):
        cell = structured(cell, "the list of pictures")
    elif isinstance(cell, str) and _PYTHON_LIST.match(cell):
        cell = _from_python_list(cell)
    if isinstance(cell, list):
        return cell
    return [] if is_blank(cell) else [cell]


def unwrapped(reference: JsonValue) -> JsonValue:
    """Returns the path, URL or bytes inside an object, or None if the object has none."""
    if not isinstance(reference, dict):
        return reference
    fields = {column_name(key): value for key, value in reference.items()}
    embedded = fields.get("bytes")
    if type(embedded) is str and embedded and not _is_inline(embedded.strip()):
        # Bytes that are valid UTF-8, such as a saved error page, were read as text. They are still
        # the picture's content, and never a path.
        return Binary(embedded.encode(errors="replace"))
    values = (unwrapped(fields.get(key)) for key in _KEYS)
    return next((value for value in values if not is_blank(value)), None)


def is_url(text: str) -> bool:
    return bool(_URL.match(text))


def looks_like_picture(reference: JsonValue) -> bool:
    """Tells from the value alone whether it gives a picture. No file is opened."""
    value = unwrapped(reference)
    if isinstance(value, Binary):
        return bool(_SIGNATURE.match(value.data))
    if not isinstance(value, str):
        return False
    text = value.strip()
    if _is_inline(text):
        return not text.startswith(("data:audio", "data:video"))
    path = text.partition("?")[0] if is_url(text) else text
    return len(path) <= PATH_CHARACTERS_MAX and "\n" not in path and is_named_like_image(path)


def _name(reference: JsonValue) -> str:
    """Returns the path or URL of a picture for messages, or "" if it has only its content."""
    value = unwrapped(reference)
    if isinstance(value, Binary) and isinstance(reference, dict):
        value = reference.get("path")
    if not isinstance(value, str) or isinstance(value, NoText) or _is_inline(value.strip()):
        return ""
    return value.strip()


def _is_inline(text: str) -> bool:
    return bool(_DATA_URL.match(text) or _BARE_BASE64.match(text))


def _from_base64(text: str) -> bytes:
    encoded = "".join(text.rpartition(",")[2].split())
    padding = "=" * (-len(encoded) % 4)
    try:
        return base64.b64decode(encoded + padding, validate=True)
    except ValueError as error:
        raise RowError("inline data that is not valid Base64") from error


def _spellings(written: str) -> list[str]:
    """Returns the path as it is written, and then as Windows would understand it."""
    scheme = _FILE_URL.match(written)
    path = unquote(written[scheme.end() :]) if scheme else written
    return [path, path.replace("\\", "/")]


def _from_python_list(text: str) -> list[JsonValue]:
    """Parses a list of paths as pandas writes it into a CSV file."""
    try:
        return [str(item) for item in ast.literal_eval(text.strip())]
    except (ValueError, TypeError, SyntaxError, RecursionError, MemoryError) as error:
        raise RowError("the list of pictures cannot be parsed; write it as JSON") from error


class _FileLookup:
    """Finds files whose paths are spelt as on Windows or macOS.

    Those systems ignore the case of letters, and macOS also whether an accent is a character of its
    own. A table that was written there may therefore differ from the names on a Linux disk.
    """

    def __init__(self) -> None:
        self._names_in = lru_cache(FOLDERS_REMEMBERED)(_names_by_folded_name)

    def find(self, path: Path) -> Path | None:
        """Returns the file that `path` means, or None if there is no such file, or several."""
        if os.path.isfile(path):
            return path
        found = Path()
        for part in path.parts:
            if os.path.lexists(found / part):
                found /= part
                continue
            names = self._names_in(found).get(_folded(part), [])
            if len(names) != 1:
                return None
            found /= names[0]
        return found if os.path.isfile(found) else None


def _names_by_folded_name(folder: Path) -> dict[str, list[str]]:
    try:
        listing = os.listdir(folder)
    except OSError:
        return {}
    names = defaultdict(list)
    for name in listing:
        names[_folded(name)].append(name)
    return dict(names)


def _folded(name: str) -> str:
    return unicodedata.normalize("NFD", name).casefold()
