"""Finds where the sampled rows of a file have pictures."""

from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass

from pydantic import JsonValue

from p2pdiloco.data.cells import is_blank
from p2pdiloco.data.chat.conversations import Cells, holds_messages
from p2pdiloco.data.image_chat.placement import Placement
from p2pdiloco.data.image_chat.references import (
    is_url,
    listed_references,
    looks_like_picture,
    unwrapped,
)
from p2pdiloco.data.image_chat.rows import PICTURE_COLUMNS
from p2pdiloco.data.limits import RowError
from p2pdiloco.data.row_shapes.values import with_class_names
from p2pdiloco.data.tables.file_sample import FileSample
from p2pdiloco.data.tables.table import EXAMPLE_CHARACTERS_MAX, Table


@dataclass(frozen=True, slots=True)
class PictureSample:
    """Some rows of one file."""

    table: Table
    """The rows, with a path or a short note in place of each picture."""
    picture_columns: list[str]
    """The columns that hold pictures, the likeliest first."""
    url_columns: set[str]
    """The picture columns that hold URLs."""
    has_parts: bool
    """Whether any message has a part that is a picture."""


def picture_sample(file: FileSample) -> PictureSample:
    """Describes the pictures in a file's sample. Faults are left for the reader to report."""
    rows = []
    for row in file.rows:
        with suppress(RowError):
            rows.append(_described(row.cells))
    columns = _picture_columns(rows)
    table = Table([row.cells for row in rows])
    urls = {name for name in columns if is_url(table.examples[name])}
    columns.sort(key=lambda name: (name in urls, name not in PICTURE_COLUMNS))
    return PictureSample(table, columns, urls, any(row.has_parts for row in rows))


@dataclass(frozen=True, slots=True)
class _PictureRow:
    cells: Cells
    picture_columns: list[str]
    has_parts: bool


def _described(row: Cells) -> _PictureRow:
    is_chat = any(map(holds_messages, row.values()))
    placement = Placement()
    cells: Cells = {}
    picture_columns = []
    for name, cell in row.items():
        # The usual column of a chat counts in any form, such as URLs without an ending.
        picture = _first_picture(cell, is_expected=is_chat and name in PICTURE_COLUMNS)
        if picture is None:
            cells[name] = with_class_names(placement.tagged(cell))
        else:
            cells[name] = picture[:EXAMPLE_CHARACTERS_MAX]
            picture_columns.append(name)
    return _PictureRow(cells, picture_columns, placement.has_parts)


def _first_picture(cell: JsonValue, *, is_expected: bool) -> str | None:
    """Returns the path or URL of a cell's first picture, or a note for one that is embedded."""
    try:
        references = listed_references(cell)
    except RowError:  # It is a text that merely begins like a list.
        return None
    first = unwrapped(references[0]) if references else None
    if isinstance(first, str) and first.strip() and (is_expected or looks_like_picture(first)):
        return str(first)
    return None


def _picture_columns(rows: Sequence[_PictureRow]) -> list[str]:
    """Returns the columns in which most of the filled cells are pictures."""
    counts = Counter(name for row in rows for name in row.picture_columns)
    filled = Counter(name for row in rows for name, cell in row.cells.items() if not is_blank(cell))
    return [name for name, count in counts.items() if 2 * count > filled[name]]
