"""Reads the sheets of an Excel workbook. Every cell becomes the text that the sheet shows.

What the workbook hides is left out: sheets, rows, and the columns that the spec does not name.
"""

import warnings
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager
from itertools import chain, islice, zip_longest
from typing import IO, TYPE_CHECKING, Any

from p2pdiloco.data.cells import Row, column_name
from p2pdiloco.data.formats.header import (
    ABOVE_HEADER,
    HEAD_ROWS,
    Header,
    find_header,
    named_rows,
    positions,
    with_unnamed,
)
from p2pdiloco.data.formats.unpacking import UnpackedSize, damaged
from p2pdiloco.data.limits import NotDataError
from p2pdiloco.data.paths import shown
from p2pdiloco.data.records import DataReport, Omission
from p2pdiloco.data.row_shapes.rows import BAD_ROWS_MAX, Shapes
from p2pdiloco.errors import UserError
from p2pdiloco.files.exclusions import describes_data
from p2pdiloco.files.splits import EVALUATION_SPLITS, split_in

if TYPE_CHECKING:
    from p2pdiloco.data.formats.sheet_cells import SheetRow

NOTES_MAX = 2
"""The most merged cells in a column of notes. A column with more belongs to the table."""

_HIDDEN = "a row or column that the sheet hides; unhide it to train on it"
_NO_RESULTS = Omission(
    "formulas that have no saved result (open the workbook, recalculate and save it)"
)


def sheets(
    file: IO[bytes], shapes: Shapes, report: DataReport, place: str, size: UnpackedSize
) -> Iterator[tuple[str, str | None, Iterator[Row]]]:
    """Yields the place, split and rows of each visible sheet whose columns match `shapes`."""
    from openpyxl import load_workbook

    with _parsing(place):
        book = load_workbook(file, read_only=True, data_only=True, keep_links=False)
    visible = [sheet for sheet in book.worksheets if sheet.sheet_state == "visible"]
    has_training = any(split_in(sheet.title) not in EVALUATION_SPLITS for sheet in visible)
    mismatches = []
    has_table = False
    for sheet in book.worksheets:
        where = f"{place}, sheet {shown(sheet.title)}"
        if sheet not in visible:
            report.skip(Omission("a hidden sheet"), where)
            continue
        rows = _filled_rows(sheet, where, report, size)
        head = list(islice(rows, HEAD_ROWS))
        if not head:
            continue
        split = split_in(sheet.title) if has_training else None
        notes = _note_columns(head, shapes)
        header, num_above = _header(head, notes, sheet.max_column or 0, shapes)
        for column in notes:
            report.skip(Omission("a merged note beside the table"), f"{where}, column {column + 1}")
        hidden = notes | _columns_left_out(head[0].hidden_columns, header, shapes, where, report)
        header = header._replace(titles=_shown(header.titles, 0, hidden))
        body = chain(head[num_above:], rows)
        if not (shapes.takes_any or shapes.matching(with_unnamed(header.names))):
            mismatches.append(shapes.mismatch(list(filter(None, header.titles))))
            # Its rows count as bad rows only if they look like training data.
            is_other = split in EVALUATION_SPLITS or describes_data(sheet.title)
            is_lost = not is_other and _has_texts(head[num_above:])
            report.skip_table(mismatches[-1], where, _num_rows(sheet, body) if is_lost else 0)
            continue
        has_table = True
        for row in head[:num_above][:-1]:
            report.skip(ABOVE_HEADER, _origin(where, row))
        if head[num_above:]:
            report.note_part("sheet", sheet.title, split)
            cells = _visible_cells(body, len(header.titles), hidden, where, report)
            yield where, split, named_rows(cells, header, shapes, report, where)
    if not has_table:
        raise NotDataError(place, "; ".join(mismatches[:3]) or "the file has no rows")


def _note_columns(head: list[SheetRow], shapes: Shapes) -> set[int]:
    """Returns the columns beside the table: they hold nothing but a few merged cells."""
    texts = defaultdict[int, set[str]](set)
    plain = set()
    for row in head:
        for column, cell in enumerate(row.cells):
            if cell and column in row.merged_columns:
                texts[column].add(column_name(cell))
            elif cell:
                plain.add(column)
    few = {column for column in texts.keys() - plain if len(texts[column]) <= NOTES_MAX}
    return {column for column in few if shapes.columns.isdisjoint(texts[column])}


def _header(
    head: list[SheetRow], notes: set[int], num_columns: int, shapes: Shapes
) -> tuple[Header, int]:
    """Returns a sheet's header, and how many rows of `head` come before the data.

    `head` has the sheet's first rows that are not empty, and `notes` the columns to ignore.
    `num_columns` is the width that the sheet declares.
    """
    # A column that the spec names by its position may be empty in all the first rows.
    unnamed = with_unnamed([""] * num_columns) if shapes.has_header else positions(num_columns)
    wanted = (number for number, name in enumerate(unnamed, 1) if name in shapes.columns)
    width = max([len(head[-1].cells), *wanted])
    rows: list[list[str]] = []
    previous = 0
    for row in head:
        if row.number > previous + 1:
            rows.append([])
        rows.append(_shown(row.cells, width, notes))
        previous = row.number
    header = find_header(rows, shapes)
    return header, sum(map(bool, rows[: header.row + 1]))


def _columns_left_out(
    hidden: Collection[int], header: Header, shapes: Shapes, place: str, report: DataReport
) -> set[int]:
    """Returns the hidden columns that the spec does not name, and reports those with a title."""
    names = with_unnamed(header.names)
    named = set(chain.from_iterable(shapes.named))
    left_out = set(hidden) - {column for column, name in enumerate(names) if name in named}
    for column, title in enumerate(header.titles):
        if title and column in left_out:
            report.skip(_HIDDEN, f"{place}, column {shown(title)}")
    return left_out


def _shown(cells: list[str], width: int, hidden: Collection[int]) -> list[str]:
    """Returns at least `width` cells. Hidden ones are emptied, so the others keep their places."""
    padded = cells + [""] * (width - len(cells))
    return ["" if column in hidden else cell for column, cell in enumerate(padded)]


def _visible_cells(
    rows: Iterable[SheetRow], width: int, hidden: Collection[int], place: str, report: DataReport
) -> Iterator[tuple[str, list[str]]]:
    for row in rows:
        if row.is_hidden:
            report.skip(_HIDDEN, _origin(place, row))
        else:
            yield _origin(place, row), _shown(row.cells, width, hidden)


def _has_texts(rows: list[SheetRow]) -> bool:
    """Returns whether some column has a distinct text in most rows, and not just figures."""
    columns = zip_longest(*(row.cells for row in rows), fillvalue="")
    texts = ({cell for cell in column if any(map(str.isalpha, cell))} for column in columns)
    return any(2 * len(each) > len(rows) for each in texts)


def _num_rows(sheet: Any, rows: Iterable[SheetRow]) -> int:
    """Counts the visible rows. Of a long sheet, it returns the number that the sheet declares."""
    count = sum(not row.is_hidden for row in islice(rows, BAD_ROWS_MAX))
    return count if count < BAD_ROWS_MAX else max(count, sheet.max_row or 0)


def _origin(place: str, row: SheetRow) -> str:
    return f"{place}, row {row.number}"


def _filled_rows(
    sheet: Any, place: str, report: DataReport, size: UnpackedSize
) -> Iterator[SheetRow]:
    """Yields the rows that have content, and reports formulas without results."""
    from p2pdiloco.data.formats.sheet_cells import sheet_rows  # It imports openpyxl.

    rows = sheet_rows(sheet, size)
    while True:
        with _parsing(place):
            batch = list(islice(rows, HEAD_ROWS))
        if not batch:
            return
        for row in batch:
            # A column without results looks empty, so it may never be chosen.
            if row.lacks_results and not row.is_hidden:
                report.note([_NO_RESULTS], _origin(place, row))
            yield row


@contextmanager
def _parsing(place: str) -> Iterator[None]:
    """Silences openpyxl's warnings, and reports any error in parsing as a damaged file."""
    try:
        with warnings.catch_warnings(action="ignore"):  # openpyxl warns of styles and the like.
            yield
    except UserError:
        raise
    except Exception as error:  # The errors of openpyxl, XML and zip have no common base.
        raise damaged(place, error) from error
