"""Reads the first rows of the largest data files, and notes where they have pictures."""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice
from pathlib import Path

from pydantic import JsonValue

from p2pdiloco.data.cells import Binary, Row, check_value, column_name, is_blank
from p2pdiloco.data.chat.conversations import Cells, holds_messages
from p2pdiloco.data.formats.decoding import check_encoding
from p2pdiloco.data.limits import RowError
from p2pdiloco.data.pictures.placement import Placement
from p2pdiloco.data.pictures.reader import list_picture_sources
from p2pdiloco.data.pictures.references import (
    is_url,
    listed_references,
    looks_like_picture,
    unwrapped,
)
from p2pdiloco.data.pictures.rows import PICTURE_COLUMNS
from p2pdiloco.data.reader import FileReader
from p2pdiloco.data.records import DataReport
from p2pdiloco.data.rows import Shapes
from p2pdiloco.data.sources import Source
from p2pdiloco.data.table import EXAMPLE_CHARACTERS_MAX, Table
from p2pdiloco.data.values import with_class_names
from p2pdiloco.errors import UserError
from p2pdiloco.spec import DataSpec

FILES_MAX = 4
"""Several files are sampled, since those of text may lie beside those with pictures."""

ROWS_MAX = 1000
BYTES_MAX = 1 << 22
"""The most rows and bytes that are sampled from a file. They take a fraction of a second to
read."""


@dataclass(frozen=True, slots=True)
class PictureSample:
    """The first rows of one file."""

    table: Table
    """The rows, with a path or a short note in place of each picture."""
    picture_columns: list[str]
    """The columns that hold pictures, the likeliest first."""
    url_columns: set[str]
    """The picture columns that hold URLs."""
    has_parts: bool
    """Whether any message has a part that is a picture."""


def sample_files(data: DataSpec, base: Path) -> Iterator[PictureSample]:
    """Yields a sample of each of the largest files. Faults are left for the reader to report."""
    if data.encoding is not None:
        check_encoding(data.encoding)
    for source in _largest_sources(data, base):
        rows = list(_Sampler(data).start_of(source))
        columns = _picture_columns(rows)
        table = Table([row.cells for row in rows])
        urls = {name for name in columns if is_url(table.examples[name])}
        columns.sort(key=lambda name: (name in urls, name not in PICTURE_COLUMNS))
        yield PictureSample(table, columns, urls, any(row.has_parts for row in rows))


@dataclass(frozen=True, slots=True)
class _SampledRow:
    cells: Cells
    picture_columns: list[str]
    has_parts: bool


class _AnyShapes(Shapes):
    takes_any = True
    takes_pictures = True


class _Sampler(FileReader[_SampledRow]):
    def __init__(self, data: DataSpec) -> None:
        super().__init__(data, _AnyShapes(DataSpec(header=data.header)), DataReport(), None)
        self._bytes_sampled = 0

    def start_of(self, source: Source) -> Iterator[_SampledRow]:
        with suppress(UserError):
            for row in islice(self._read(source), ROWS_MAX):
                yield row
                if self._bytes_sampled > BYTES_MAX:
                    return

    def _from_text(self, chunks: Iterable[str], place: str, how: str) -> Iterator[_SampledRow]:
        return iter(())

    def _from_rows(self, rows: Iterable[Row], place: str, how: str) -> Iterator[_SampledRow]:
        for _, row in rows:
            try:
                yield self._sampled(row)
            except RowError:
                yield _SampledRow({}, [], has_parts=False)

    def _sampled(self, row: JsonValue | RowError) -> _SampledRow:
        if isinstance(row, RowError):
            raise row
        check_value(row)
        self._bytes_sampled += _num_bytes(row)
        fields = row if isinstance(row, dict) else {"messages": row}
        is_chat = any(map(holds_messages, fields.values()))
        placement = Placement()
        cells: Cells = {}
        picture_columns = []
        for written, cell in fields.items():
            name = column_name(written)
            # The usual column of a chat counts in any form, such as URLs without an ending.
            picture = _first_picture(cell, is_expected=is_chat and name in PICTURE_COLUMNS)
            if picture is None:
                cells[name] = with_class_names(placement.tagged(cell))
            else:
                cells[name] = picture[:EXAMPLE_CHARACTERS_MAX]
                picture_columns.append(name)
        return _SampledRow(cells, picture_columns, placement.has_parts)


def _largest_sources(data: DataSpec, base: Path) -> list[Source]:
    # A slice such as "train[:10%]" cannot be read in part, so its split is sampled.
    split = "train" if data.split == "all" else data.split.partition("[")[0]
    try:
        sources = list_picture_sources(data.model_copy(update={"split": split}), base, DataReport())
    except UserError:
        return []
    files = [source for source in sources if source.kind in ("file", "hub")]
    files.sort(key=lambda source: -source.num_bytes)
    num_files = 1 if data.dataset else FILES_MAX
    return files[:num_files]


def _num_bytes(value: JsonValue) -> int:
    if isinstance(value, Binary):
        return len(value.data)
    if isinstance(value, dict):
        return sum(map(_num_bytes, value.values()))
    if isinstance(value, list):
        return sum(map(_num_bytes, value))
    return len(str(value))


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


def _picture_columns(rows: Sequence[_SampledRow]) -> list[str]:
    """Returns the columns in which most of the filled cells are pictures."""
    counts = Counter(name for row in rows for name in row.picture_columns)
    filled = Counter(name for row in rows for name, cell in row.cells.items() if not is_blank(cell))
    return [name for name, count in counts.items() if 2 * count > filled[name]]
