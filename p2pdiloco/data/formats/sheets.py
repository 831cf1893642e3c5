"""Reads the sheets of an Excel workbook. Every cell becomes the text that the sheet shows.

What the workbook hides is left out: sheets, rows, and the columns that the spec does not name.
"""

import warnings
from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager
from itertools import chain, islice
from typing import IO, TYPE_CHECKING, Any

from p2pdiloco.data.cells import Row
from p2pdiloco.data.formats.csv_layout import TITLE_LINES_MAX, with_unnamed
from p2pdiloco.data.formats.csv_rows import named_rows
from p2pdiloco.data.formats.sheet_layout import SheetLayout, sheet_layout
from p2pdiloco.data.formats.unpacking import UnpackedSize, damaged
from p2pdiloco.data.limits import NotDataError
from p2pdiloco.data.paths import shown
from p2pdiloco.data.records import DataReport
from p2pdiloco.data.row_shapes.rows import BAD_ROWS_MAX, Shapes
from p2pdiloco.errors import UserError
from p2pdiloco.files.exclusions import describes_data
from p2pdiloco.files.splits import EVALUATION_SPLITS, split_in

if TYPE_CHECKING:
    from p2pdiloco.data.formats.sheet_cells import SheetRow

_HIDDEN = "a row or column that the sheet hides; unhide it to train on it"
_NO_RESULTS = (
    "formulas have no saved result, and count as empty (open the workbook, recalculate and save it)"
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
    tables = []
    for sheet in book.worksheets:
        where = f"{place}, sheet {shown(sheet.title)}"
        if sheet not in visible:
            report.skip("a hidden sheet", where)
            continue
        rows = _filled_rows(sheet, where, report, size)
        head = list(islice(rows, TITLE_LINES_MAX))
        if not head:
            continue
        split = split_in(sheet.title) if has_training else None
        layout = sheet_layout(head, sheet.max_column or 0, shapes)
        hidden = _columns_left_out(head[0].hidden_columns, layout, shapes, where, report)
        names = _without(layout.names, hidden)
        if not (shapes.takes_any or shapes.matching(with_unnamed(names))):
            mismatch = shapes.mismatch(
                [title for title in _without(layout.titles, hidden) if title]
            )
            mismatches.append(mismatch)
            is_lost = split not in EVALUATION_SPLITS and not describes_data(sheet.title)
            num_rows = _num_rows(sheet, chain(head[1:], rows)) if is_lost else 0
            report.skip_table(mismatch, where, num_rows)
            continue
        _report_skipped_rows(head, layout.header, where, report)
        tables.append(sheet)
        first_rows = head[layout.header.stop :]
        body = (
            (_origin(where, row), _without(row.filled(len(names), without=layout.notes), hidden))
            for row in _visible(chain(first_rows, rows), where, report)
        )
        if first_rows:
            report.note_part("sheet", sheet.title, split)
            yield where, split, named_rows(body, names, shapes, report, where)
    if not tables:
        raise NotDataError(place, "; ".join(mismatches[:3]) or "the file has no rows")


def _columns_left_out(
    hidden: Collection[int], layout: SheetLayout, shapes: Shapes, place: str, report: DataReport
) -> set[int]:
    """Returns the hidden columns that the spec does not name, and reports those with a title."""
    names = with_unnamed(layout.names)
    named = set(chain.from_iterable(shapes.named))
    left_out = set(hidden) - {column for column, name in enumerate(names) if name in named}
    for column, title in enumerate(layout.titles):
        if title and column in left_out:
            report.skip(_HIDDEN, f"{place}, column {shown(title)}")
    return left_out


def _without(cells: list[str], columns: Collection[int]) -> list[str]:
    """Empties the cells of these columns, so that the others keep their positions."""
    return ["" if column in columns else cell for column, cell in enumerate(cells)]


def _visible(rows: Iterable["SheetRow"], place: str, report: DataReport) -> Iterator["SheetRow"]:
    for row in rows:
        if row.is_hidden:
            report.skip(_HIDDEN, _origin(place, row))
        else:
            yield row


def _num_rows(sheet: Any, rows: Iterable["SheetRow"]) -> int:
    """Counts the visible rows. Of a long sheet, it returns the number that the sheet declares."""
    count = sum(not row.is_hidden for row in islice(rows, BAD_ROWS_MAX))
    return count if count < BAD_ROWS_MAX else max(count, sheet.max_row or 0)


def _report_skipped_rows(
    head: list["SheetRow"], header: range, place: str, report: DataReport
) -> None:
    """Reports the rows above the header, and the header's rows after its first."""
    for row in head[: header.start]:
        report.skip("a line above the header", _origin(place, row))
    for row in head[header.start + 1 : header.stop]:
        report.skip("a further line of the header", _origin(place, row))


def _origin(place: str, row: "SheetRow") -> str:
    return f"{place}, row {row.number}"


def _filled_rows(
    sheet: Any, place: str, report: DataReport, size: UnpackedSize
) -> Iterator["SheetRow"]:
    """Yields the rows that have content, and warns of formulas without results."""
    from p2pdiloco.data.formats.sheet_cells import sheet_rows  # It imports openpyxl.

    rows = sheet_rows(sheet, size)
    while True:
        with _parsing(place):
            batch = list(islice(rows, TITLE_LINES_MAX))
        if not batch:
            return
        for row in batch:
            # Warn for any column: one without results looks empty, so it may never be chosen.
            if row.lacks_results and not row.is_hidden:
                report.warn(_NO_RESULTS, _origin(place, row))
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
