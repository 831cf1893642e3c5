"""Reads rows from CSV and TSV with the standard parser. Every cell stays a string.

The delimiter is the one under which the most rows are as wide as their header. `csv.Sniffer` does
not know the header, so it finds no delimiter or a wrong one in some tables, and one in some prose.
"""

import csv
import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import dropwhile, islice

from p2pdiloco.data.cells import Row
from p2pdiloco.data.column_names import ANSWER_COLUMN
from p2pdiloco.data.formats.decoding import split_lines
from p2pdiloco.data.formats.header import (
    ABOVE_HEADER,
    HEAD_ROWS,
    Header,
    filled_width,
    find_header,
    named_rows,
    with_unnamed,
)
from p2pdiloco.data.limits import CHUNK_BYTES, ROW_CHARACTERS_MAX, TOO_LARGE, NotDataError, RowError
from p2pdiloco.data.records import DataReport, Omission
from p2pdiloco.data.row_shapes.rows import Shapes
from p2pdiloco.errors import UserError

REGULAR_SHARE = 0.8
"""The share of a text file's rows that must be as wide as the first for it to be a table."""

NAME_WORDS_MAX = 3
"""In a text file, a cell of more words is taken for part of a sentence."""

_SEP_LINE = re.compile(r'"?sep=([^"\n])"?[,;\t]*\n', re.IGNORECASE)
"""The line with which a file may declare its delimiter to Excel."""

_AFTER_PUNCTUATION = re.compile(r" |\d{3}\b|$")
"""Matches what follows a comma in prose: a space, the rest of a number, or the end of the line."""

_QUOTED_CELL = re.compile(r'"(?:[^"]|"")*+"')
"""Matches a cell that is quoted as in CSV: it is enclosed in quotes, and doubles those within."""
_LINE_OF_QUOTED_CELL = re.compile(r'"?(?:[^"]|"")*+"?')
"""Matches one line of such a cell, whose opening or closing quote may be on another line."""

_QUOTE_ADVICE = 'a quote is not closed, or one inside a quoted cell is not doubled ("")'
_BEYOND_NAMES = Omission(
    "the cells after the header's last name (if they have slipped there, quote those that hold a "
    "separator)"
)


_FORMULA = re.compile(r"'*(?!-\d+(\.\d+)?\Z)(\s*[=+\-@]|[\t\r])")
"""Matches the start of a formula, also behind apostrophes. A negative number is harmless."""


@dataclass(frozen=True, slots=True)
class CsvLayout:
    """The dialect and header of a table."""

    delimiter: str
    has_quoting: bool
    """Whether quotes enclose cells, as in CSV. Otherwise they are part of the text."""
    header: Header
    header_lines: range
    """The indexes of the header's lines. The rows begin after them."""
    first_line: str
    """The line on which the header begins, or else the first row."""
    widths: list[int]
    """The number of cells in the first rows below the header."""

    @property
    def num_regular(self) -> int:
        """The number of rows as wide as the header, including itself. It is 0 for one column."""
        width = len(self.header.titles)
        return 1 + self.widths.count(width) if width > 1 else 0

    @property
    def has_padding(self) -> bool:
        """Whether a space follows each delimiter, as in "a, b", and is not part of a cell."""
        return self.delimiter + " " in self.first_line


def csv_layout(head: str, ending: str, shapes: Shapes) -> CsvLayout | None:
    """Returns the layout of the table that begins with `head`, or None if the file is no table.

    A file is a table if its `ending` or a "sep=" line says so, or else if its text looks like one.
    """
    csv.field_size_limit(max(csv.field_size_limit(), ROW_CHARACTERS_MAX))
    lines = [f"{line}\n" for line in head.split("\n")]
    usual = "\t" if ending == ".tsv" else ","
    delimiters = [usual, *(each for each in ",\t;|" if each != usual and each in head)]
    if sep_line := _SEP_LINE.match(head):
        delimiters = [sep_line[1]]
        lines[0] = "\n"
    layouts = [_layout(lines, delimiter, shapes) for delimiter in delimiters]
    if not declares_table(head, ending):
        layouts = [layout for layout in layouts if _is_table(layout, ending, shapes)]
    return max(layouts, key=lambda each: (each.header.fit.is_known, each.num_regular), default=None)


def declares_table(head: str, ending: str) -> bool:
    """Returns whether a file's ending or its "sep=" line says that it is a table."""
    return ending in (".csv", ".tsv") or bool(_SEP_LINE.match(head))


def unknown_columns(head: str, layout: CsvLayout, shapes: Shapes, place: str) -> NotDataError:
    """Returns the error for a table whose header has none of the columns that are read."""
    advice = "a table without a header needs --no-header (data.header = false)"
    cause = f"in the header line, {shapes.mismatch(layout.header.titles)}; {advice}"
    body = head.split("\n")[layout.header_lines.stop :]
    num_rows = sum(map(any, csv.reader(body, delimiter=layout.delimiter)))
    size = len(head.encode())
    may_have_more_rows = size > CHUNK_BYTES // 4
    return NotDataError(place, cause, num_rows, size if may_have_more_rows else 0)


def csv_rows(
    chunks: Iterable[str], layout: CsvLayout, shapes: Shapes, report: DataReport, place: str
) -> Iterator[Row]:
    """Yields the rows below the header, and reports the lines above it as skipped."""
    lines = split_lines(chunks, place)
    for index, line in enumerate(islice(lines, layout.header_lines.stop)):
        is_filled = line.strip(layout.delimiter + " \n") and not _SEP_LINE.match(line)
        if is_filled and index < layout.header_lines.start:
            report.skip(ABOVE_HEADER, f"{place}, line {index + 1}")
    rows = _aligned(_parsed(lines, layout, place), layout.header.names, shapes, report)
    named = named_rows(rows, layout.header, shapes, report, place)
    is_guarded = any(title.startswith(ANSWER_COLUMN) for title in layout.header.titles)
    yield from map(_unguarded, named) if is_guarded else named


def guarded(text: str) -> str:
    """Returns a cell that `eval` writes, behind an apostrophe if it could be taken for a formula.

    The reader removes the apostrophe again, but only in a table that has `ANSWER_COLUMN`, since in
    any other it may be part of the text.
    """
    return f"'{text}" if _FORMULA.match(text) else text


def _layout(lines: list[str], delimiter: str, shapes: Shapes) -> CsvLayout:
    """Parses the first rows with one delimiter, and finds their header."""
    has_quoting = not (delimiter == "\t" and _has_literal_quotes(lines))
    reader = csv.reader(
        lines,
        delimiter=delimiter,
        quoting=csv.QUOTE_MINIMAL if has_quoting else csv.QUOTE_NONE,
        skipinitialspace=delimiter != " ",
    )
    rows = []
    starts = [0]
    for row in islice(reader, HEAD_ROWS):
        rows.append(row)
        starts.append(reader.line_num)
    header = find_header(rows, shapes)
    if header.row < 0:
        first = next((index for index, row in enumerate(rows) if row), 0)
        header_lines = range(starts[first], starts[first])
    else:
        header_lines = range(starts[header.row], starts[header.row + 1])
    widths = [len(row) for row in rows[header.row + 1 :] if row]
    first_line = lines[header_lines.start]
    return CsvLayout(delimiter, has_quoting, header, header_lines, first_line, widths)


def _is_table(layout: CsvLayout, ending: str, shapes: Shapes) -> bool:
    """Returns whether a text has regular rows, of which the first is no prose or code."""
    if layout.header_lines.start and ending not in (".txt", ""):
        return False  # Only plain text may have a title above its table.
    is_known = layout.header.fit.is_known
    rows_min = 2 if is_known else 3
    num_rows = 1 + len(layout.widths)
    if layout.num_regular < max(rows_min, REGULAR_SHARE * num_rows):
        return False
    has_phrase = any(len(title.split()) > NAME_WORDS_MAX for title in layout.header.titles)
    # Markdown draws its tables with "|".
    if is_known and layout.delimiter != "|" and (shapes.named or not has_phrase):
        return True
    first, *others = cells = layout.first_line.split(layout.delimiter)
    is_punctuation = layout.delimiter != "\t" and all(map(_AFTER_PUNCTUATION.match, others))
    return bool(first.strip()) and filled_width(cells) > 1 and not is_punctuation


def _has_literal_quotes(lines: list[str]) -> bool:
    """Returns whether quotes are part of the text, as in the many TSV files without quoting."""
    whole_lines = lines[:-1] or lines  # The last line may be cut off.
    rows = [line[:-1].split("\t") for line in whole_lines if line != "\n"]
    rows = list(dropwhile(_is_title, rows)) or rows
    if len(set(map(len, rows))) != 1:  # Uneven rows have quoted cells with tabs or line breaks.
        return False
    # In a single column, a cell can span several lines without making the rows uneven.
    quoted = _QUOTED_CELL if len(rows[0]) > 1 else _LINE_OF_QUOTED_CELL
    return any('"' in cell and not quoted.fullmatch(cell) for row in rows for cell in row)


def _is_title(cells: list[str]) -> bool:
    return len(cells) == 1 and '"' not in cells[0]


def _aligned(
    rows: Iterable[tuple[str, list[str] | RowError]],
    names: list[str],
    shapes: Shapes,
    report: DataReport,
) -> Iterator[tuple[str, list[str] | RowError]]:
    """Yields the rows, with a RowError for each whose cells have slipped into other columns.

    A row may lack unnamed columns at its end, and may have extra empty cells.
    """
    usual = "the header has" if shapes.has_header else "most rows have"
    num_named = filled_width(names)
    used = (number for number, key in enumerate(with_unnamed(names), 1) if key in shapes.columns)
    num_expected = max([num_named, *used])
    for origin, cells in rows:
        if isinstance(cells, list) and len(cells) != num_named:
            width = filled_width(cells)
            is_too_long = len(cells) > len(names) and width > num_named
            if width and (len(cells) < num_named or is_too_long):
                counts = f"{usual} {len(names)} cells and the row has {len(cells)}"
                yield origin, RowError(f"{counts}; quote cells that hold a separator or line break")
                continue
            if width > num_expected:
                report.note([_BEYOND_NAMES], origin)
        yield origin, cells


def _parsed(
    lines: Iterable[str], layout: CsvLayout, place: str
) -> Iterator[tuple[str, list[str] | RowError]]:
    """Yields the place and the cells of each row.

    Invalid quoting makes one line a bad row. If it spans several lines, UserError is raised.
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
        origin = f"{place}, line {layout.header_lines.stop + first_line}"
        try:
            yield origin, next(reader)
        except StopIteration:
            return
        except csv.Error as error:
            if reader.line_num > first_line:
                raise UserError(f"{origin}: {_QUOTE_ADVICE}; correct the row") from error
            yield origin, RowError(_QUOTE_ADVICE)


def _unguarded(row: Row) -> Row:
    origin, cells = row
    if not isinstance(cells, dict):
        return row
    return origin, {
        name: cell.removeprefix("'") if isinstance(cell, str) and _FORMULA.match(cell) else cell
        for name, cell in cells.items()
    }
