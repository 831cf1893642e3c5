"""Reads rows from CSV and TSV as spreadsheets save them. Every cell stays a string."""

import csv
import io
import re
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import islice

from p2pdiloco.data.cells import Row, column_name
from p2pdiloco.data.formats.decoding import split_lines
from p2pdiloco.data.limits import ROW_CHARACTERS_MAX, TOO_LARGE, NotDataError, RowError
from p2pdiloco.data.records import DataReport
from p2pdiloco.data.rows import Shapes
from p2pdiloco.errors import UserError

TITLE_LINES_MAX = 20
"""The header is looked for in this many lines."""

_DELIMITERS = ",\t;|"
_SEP_LINE = re.compile(r'"?sep=([^"\n])"?[,;\t]*\n', re.IGNORECASE)
_QUOTE_ADVICE = 'a quote is not closed, or one inside a quoted cell is not doubled ("")'


@dataclass(frozen=True, slots=True)
class CsvLayout:
    """The dialect and header of a table. `header_line` counts from 1."""

    delimiter: str
    header_line: int
    names: list[str]
    has_quoting: bool
    has_padding: bool


def csv_layout(head: str, ending: str, shapes: Shapes, place: str) -> CsvLayout | None:
    """Returns the layout of the table that begins with `head`, or None if it is no table."""
    csv.field_size_limit(max(csv.field_size_limit(), ROW_CHARACTERS_MAX))
    declared = _SEP_LINE.match(head)
    is_table = bool(declared) or ending in (".csv", ".tsv")
    delimiters = declared[1] if declared else "\t,;|" if ending == ".tsv" else _DELIMITERS
    lines = head.split("\n")
    if declared:
        lines[0] = ""
    layouts = [layout for d in delimiters for layout in _headers(lines, d, shapes)]
    if not is_table:
        layouts = [
            layout
            for layout in layouts
            if layout.delimiter != "|"
            and (layout.header_line == 1 or ending in (".txt", ""))
            and _is_regular("\n".join(lines[layout.header_line - 1 :]), layout.delimiter, 2)
            and all(name.count("_") < 3 for name in layout.names)
        ]
    if not layouts and (is_table or (shapes.takes_any and looks_like_table(head))):
        likely = _likeliest_layout(lines, delimiters)
        if shapes.takes_any:
            return likely
        names = _cells(lines[likely.header_line - 1], likely.delimiter)
        raise NotDataError(place, f"in the header line, {shapes.mismatch(names)}")
    return min(layouts, key=lambda one: (len(one.names) == 1, one.header_line), default=None)


def looks_like_table(head: str) -> bool:
    """Tells whether a text has a line of short names above rows with as many cells."""
    header = re.match(r'"?\w+"?([,;\t])("?\w+"?\1)*"?\w+"?\n', head[:1000])
    return header is not None and _is_regular(head, header[1], 3)


def csv_rows(
    chunks: Iterable[str], layout: CsvLayout, shapes: Shapes, report: DataReport, place: str
) -> Iterator[Row]:
    lines = split_lines(chunks, place)
    for number, line in enumerate(islice(lines, layout.header_line - 1), 1):
        if line.strip(layout.delimiter + " \n") and not _SEP_LINE.match(line):
            report.skip("a line above the header", f"{place}, line {number}")
    next(lines)
    yield from named_rows(_parsed(lines, layout, place), layout.names, shapes, report, place)


def header_among(rows: list[list[str]]) -> int:
    """Returns the index of the first row that is as wide as most. Those above it are titles."""
    widths = [_width(row) for row in rows]
    counts = Counter(filter(None, widths))
    usual = max(counts, key=lambda width: (counts[width], width), default=0)
    return next(index for index, width in enumerate(widths) if width >= usual)


def named_rows(
    rows: Iterable[tuple[str, list[str] | None]],
    names: list[str],
    shapes: Shapes,
    report: DataReport,
    place: str,
) -> Iterator[Row]:
    """Gives the cells of each row the names of the header."""
    if twice := sorted(name for name in shapes.columns if names.count(name) > 1):
        raise UserError(f"{place}: the header has column {twice[0]} twice; rename one")
    for origin, cells in rows:
        if cells is None:
            yield origin, RowError(_QUOTE_ADVICE)
        elif not any(map(str.strip, cells)):
            continue
        elif len(cells) < len(names) or any(map(str.strip, cells[len(names) :])):
            counts = f"the header has {len(names)} cells and the row has {len(cells)}"
            yield origin, RowError(f"{counts}; quote cells that hold a separator or line break")
        elif all(column_name(cell) == name for cell, name in zip(cells, names, strict=False)):
            report.skip("the header a second time", origin)
        else:
            yield origin, {name: cell for name, cell in zip(names, cells, strict=False) if name}


def _parsed(
    lines: Iterable[str], layout: CsvLayout, place: str
) -> Iterator[tuple[str, list[str] | None]]:
    """Yields the cells of each row, or None where quotes are wrong within one line."""
    num_characters = 0

    def bounded() -> Iterator[str]:
        nonlocal num_characters
        for line in lines:
            if (num_characters := num_characters + len(line)) > ROW_CHARACTERS_MAX:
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
        first, num_characters = reader.line_num + 1, 0
        origin = f"{place}, line {layout.header_line + first}"
        try:
            yield origin, next(reader)
        except StopIteration:
            return
        except csv.Error as error:
            if reader.line_num > first:
                raise UserError(f"{origin}: {_QUOTE_ADVICE}; correct the row") from error
            yield origin, None


def _headers(lines: list[str], delimiter: str, shapes: Shapes) -> Iterator[CsvLayout]:
    """Yields candidate headers: lines with known columns and more cells than those just above."""
    width_above = 0
    for index, line in enumerate(lines[:TITLE_LINES_MAX]):
        names = _names(line, delimiter)
        if (len(names) > width_above or len(names) == width_above == 1) and shapes.matching(names):
            yield _layout(lines, index, delimiter)
        width_above = max(width_above, len(names)) if names and line[0] != "#" else 0


def _likeliest_layout(lines: list[str], delimiters: str) -> CsvLayout:
    """Without known names, takes the delimiter that cuts most rows as it cuts the header."""
    found = []
    for delimiter in delimiters:
        plain = ("" if line.startswith("# ") else line for line in lines)
        reader = csv.reader(plain, delimiter=delimiter, skipinitialspace=delimiter != " ")
        ends, rows = zip(*((reader.line_num, row) for row in islice(reader, 100)), strict=True)
        index = header_among(list(rows))
        num_equal = sum(len(row) == len(rows[index]) > 1 for row in rows)
        found.append((num_equal, _layout(lines, (0, *ends)[index], delimiter)))
    return max(found, key=lambda each: each[0])[1]


def _layout(lines: list[str], index: int, delimiter: str) -> CsvLayout:
    has_quoting = delimiter != "\t" or not (lines[index] and _has_literal_quotes(lines[index:]))
    names, has_padding = _names(lines[index], delimiter), delimiter + " " in lines[index]
    return CsvLayout(delimiter, index + 1, names, has_quoting, has_padding)


def _names(line: str, delimiter: str) -> list[str]:
    names = [column_name(cell) for cell in _cells(line, delimiter)]
    return names[: _width(names)]


def _width(cells: list[str]) -> int:
    return max((number for number, cell in enumerate(cells, 1) if cell.strip()), default=0)


def _cells(line: str, delimiter: str) -> list[str]:
    return next(csv.reader([line], delimiter=delimiter, skipinitialspace=delimiter != " "), [])


def _has_literal_quotes(lines: list[str]) -> bool:
    """Whether quotes belong to the text, as in the many TSV files without quoting."""
    rows = [line.split("\t") for line in lines[:-1] or lines if line]
    if len(set(map(len, rows))) > 1:
        return False
    quoted = r'"(?:[^"]|"")*+"' if len(rows[0]) > 1 else r'"?(?:[^"]|"")*+"?'
    return any('"' in cell and not re.fullmatch(quoted, cell) for row in rows for cell in row)


def _is_regular(text: str, delimiter: str, rows_min: int) -> bool:
    rows = islice(filter(None, csv.reader(io.StringIO(text), delimiter=delimiter)), 50)
    widths = [len(row) for row in rows]
    return widths[0] > 1 and widths.count(widths[0]) >= max(rows_min, 0.8 * len(widths))
