"""Reads rows from CSV and TSV as spreadsheets save them. Every cell stays a string."""

import csv
from collections.abc import Iterable, Iterator
from itertools import islice

from pydantic import JsonValue

from p2pdiloco.data.cells import Row, column_name
from p2pdiloco.data.formats.csv_layout import (
    SEP_LINE,
    CsvLayout,
    filled_width,
    positions,
    with_unnamed,
)
from p2pdiloco.data.formats.decoding import split_lines
from p2pdiloco.data.limits import ROW_CHARACTERS_MAX, TOO_LARGE, RowError
from p2pdiloco.data.records import DataReport
from p2pdiloco.data.row_shapes.rows import Shapes
from p2pdiloco.errors import UserError

_QUOTE_ADVICE = 'a quote is not closed, or one inside a quoted cell is not doubled ("")'
_BEYOND_NAMES = (
    "a row fills a column that has no name; if its cells have slipped, quote those that hold a "
    "separator"
)


def csv_rows(
    chunks: Iterable[str], layout: CsvLayout, shapes: Shapes, report: DataReport, place: str
) -> Iterator[Row]:
    """Yields the rows below the header, and reports the lines above it as skipped."""
    lines = split_lines(chunks, place)
    for number, line in enumerate(islice(lines, layout.last_header_line), 1):
        is_filled = line.strip(layout.delimiter + " \n") and not SEP_LINE.match(line)
        if is_filled and number < layout.header_line:
            report.skip("a line above the header", f"{place}, line {number}")
    rows = _aligned(_parsed(lines, layout, place), layout.names, shapes, report)
    yield from named_rows(rows, layout.names, shapes, report, place)


def named_rows(
    rows: Iterable[tuple[str, list[str] | RowError]],
    names: list[str],
    shapes: Shapes,
    report: DataReport,
    place: str,
) -> Iterator[Row]:
    """Yields each row's cells under the header's names. Skips blank rows and repeated headers."""
    duplicates = sorted(name for name in shapes.columns if names.count(name) > 1)
    if duplicates:
        raise UserError(f"{place}: the header has column {duplicates[0]} twice; rename one")
    for origin, cells in rows:
        if isinstance(cells, RowError):
            yield origin, cells
        elif not any(map(str.strip, cells)):
            continue
        elif shapes.has_header and _repeats_header(cells, names):
            report.skip("the header a second time", origin)
        else:
            yield origin, _by_name(cells, names, shapes)


def _aligned(
    rows: Iterable[tuple[str, list[str] | None]],
    names: list[str],
    shapes: Shapes,
    report: DataReport,
) -> Iterator[tuple[str, list[str] | RowError]]:
    """Yields the rows, with a RowError for each whose cells may have slipped into other columns.

    A row may lack unnamed columns at its end, and may have extra empty cells. A row that fills an
    unnamed column at the end either has a note there or has slipped, so it gets a warning unless
    the spec uses that column.
    """
    usual = "the header has" if shapes.has_header else "most rows have"
    num_named = filled_width(names)
    used = (number for number, key in enumerate(with_unnamed(names), 1) if key in shapes.columns)
    num_expected = max([num_named, *used])
    for origin, cells in rows:
        if cells is None:
            yield origin, RowError(_QUOTE_ADVICE)
            continue
        width = filled_width(cells)
        is_too_short = len(cells) < num_named
        is_too_long = len(cells) > len(names) and width > num_named
        if width and (is_too_short or is_too_long):
            counts = f"{usual} {len(names)} cells and the row has {len(cells)}"
            yield origin, RowError(f"{counts}; quote cells that hold a separator or line break")
        else:
            if width > num_expected:
                report.warn(_BEYOND_NAMES, origin)
            yield origin, cells


def _repeats_header(cells: list[str], names: list[str]) -> bool:
    return all(column_name(cell) == name for cell, name in zip(cells, names, strict=False))


def _by_name(cells: list[str], names: list[str], shapes: Shapes) -> dict[str, JsonValue]:
    """Returns a row's cells by name. An empty cell is left out if its column has no name."""
    written = names + [""] * (len(cells) - len(names))
    keys = with_unnamed(written) if shapes.has_header else positions(len(written))
    columns = zip(written, keys, cells, strict=False)
    return {key: cell for name, key, cell in columns if name or cell.strip()}


def _parsed(
    lines: Iterable[str], layout: CsvLayout, place: str
) -> Iterator[tuple[str, list[str] | None]]:
    """Yields the place and the cells of each row.

    The cells are None for a one-line row with invalid quoting. If such a row spans several lines,
    UserError is raised.
    """
    num_characters = 0

    def bounded() -> Iterator[str]:
        nonlocal num_characters
        for line in lines:
            num_characters += len(line)
            if num_characters > ROW_CHARACTERS_MAX:
                raise UserError(f"{origin}: a quote is not closed, or {TOO_LARGE}")
            yield line

    reader = csv.reader(
        bounded(),
        delimiter=layout.delimiter,
        quoting=csv.QUOTE_MINIMAL if layout.has_quoting else csv.QUOTE_NONE,
        skipinitialspace=layout.has_padding,
        strict=True,
    )
    while True:
        first_line = reader.line_num + 1
        num_characters = 0
        origin = f"{place}, line {layout.last_header_line + first_line}"
        try:
            yield origin, next(reader)
        except StopIteration:
            return
        except csv.Error as error:
            if reader.line_num > first_line:
                raise UserError(f"{origin}: {_QUOTE_ADVICE}; correct the row") from error
            yield origin, None
