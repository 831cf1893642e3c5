"""Reads the cells of one sheet as the texts that a spreadsheet shows in them."""

import re
from bisect import bisect_right
from collections.abc import Container, Iterator, Mapping
from dataclasses import dataclass, replace
from datetime import date, time, timedelta
from functools import cache, cached_property, partial
from typing import IO, Any

from openpyxl.cell.read_only import ReadOnlyCell
from openpyxl.styles.numbers import is_date_format
from openpyxl.utils.cell import range_boundaries
from openpyxl.utils.datetime import to_excel
from openpyxl.worksheet._reader import FORMULA_TAG, WorkSheetParser

from p2pdiloco.data.cells import Formatted, NoText, Unformatted
from p2pdiloco.data.formats.format_codes import UnsupportedFormatError
from p2pdiloco.data.formats.number_formats import formatted_number, formatted_text, general_number
from p2pdiloco.data.formats.unpacking import LINE_BYTES, UnpackedSize
from p2pdiloco.data.limits import CHUNK_BYTES

COLUMNS_MAX = 16_384
"""The most columns that Excel allows in a sheet."""

_NO_RESULT = NoText("", "a formula without a result")
_COVERED = NoText("", "a part of a merged cell that begins in another column")

_ISO_DATE = "yyyy-mm-dd"
_ISO_TIME = "hh:mm:ss"
_BUILT_IN_CODES = {
    14: _ISO_DATE,
    22: f"{_ISO_DATE} hh:mm",
    **dict.fromkeys([*range(27, 32), 36, *range(50, 59)], _ISO_DATE),
    **dict.fromkeys(range(32, 36), _ISO_TIME),
    44: '"$"#,##0.00;"$"(#,##0.00);"$"-',
    47: "mm:ss.0",
}
"""Our codes for some built-in formats, by id: those that depend on the viewer's region, and two
that openpyxl has wrong."""

_MERGED_RANGE = re.compile(rb"""<(?:\w+:)?mergeCell\s+ref=["']([A-Z]+\d+:[A-Z]+\d+)["']""")
_ASKS_FOR_RESULTS = re.compile(rb"""fullCalcOnLoad=["'](1|true)""")
_ESCAPED_CONTROL = re.compile("_x(00[01][0-9A-Fa-f])_")


@dataclass(frozen=True, slots=True)
class MergedCell:
    """A range of cells that the sheet shows as one."""

    columns: range
    """Indexes into the cells of a row."""
    rows: range
    text: str = ""


@dataclass(frozen=True, slots=True)
class SheetRow:
    """One row of a sheet, with the merged cells that cover parts of it."""

    number: int
    cells: list[str]
    """The texts that the row itself holds. A merged cell's text is only in its first row and
    column."""
    merged: list[MergedCell]
    """The merged cells that have a text and reach into this row."""
    is_hidden: bool
    """Whether the sheet hides the row: by hand, by a filter, or in a collapsed group."""
    hidden_columns: frozenset[int]
    """The indexes of the columns that the sheet hides."""

    @property
    def lacks_results(self) -> bool:
        """Whether the row has a formula whose result was not saved."""
        return any(cell is _NO_RESULT for cell in self.cells)

    def filled(self, width: int, without: Container[int] = ()) -> list[str]:
        """Returns at least `width` cells, in which merged cells from rows above repeat their text.

        Merged cells that begin in a column of `without` are not repeated. Nor is a merged cell
        repeated in its other columns, where a heading would become its own answer.
        """
        cells = self.cells + [""] * (width - len(self.cells))
        for each in self.merged:
            first = each.columns.start
            if first not in without:
                for column in range(first, min(each.columns.stop, len(cells))):
                    cells[column] = each.text if column == first else _COVERED
        return cells


def sheet_rows(sheet: Any, size: UnpackedSize) -> Iterator[SheetRow]:
    """Yields the rows of a read-only sheet that have content of their own."""
    with sheet._get_source() as source:
        merged = _MergedCells(source)
    with sheet._get_source() as source:
        parser = _Parser(source, sheet)
        for number, parsed in parser.parse():
            texts = {cell["column"] - 1: cell["value"] for cell in parsed}
            reaching = merged.move_to(number, texts)
            own = {
                column: text
                for column, text in texts.items()
                if (text or isinstance(text, NoText | Formatted))
                and not merged.hides(number, column)
            }
            cells = [own.get(column, "") for column in range(max(own, default=-1) + 1)]
            # Empty cells and repeated strings take no room in the file, so count them here.
            all_texts = [*cells, *(each.text for each in reaching)]
            size.add(LINE_BYTES + 8 * len(all_texts) + sum(map(len, all_texts)))
            is_hidden = _is_hidden(parser.row_dimensions.pop(str(number), {}), "ht")
            if any(map(str.strip, cells)):
                with_text = [each for each in reaching if each.text]
                yield SheetRow(number, cells, with_text, is_hidden, parser.hidden_columns)


class _Parser(WorkSheetParser):  # type: ignore[misc]
    """A parser that sets each cell's value to the text that the sheet shows.

    openpyxl's own rows cannot be used, since they do not tell a formula without a result from an
    empty cell.
    """

    def __init__(self, source: IO[bytes], sheet: Any) -> None:
        super().__init__(source, sheet._shared_strings, data_only=True, epoch=sheet.parent.epoch)
        self._code_of = cache(partial(_format_code, sheet))
        # XlsxWriter, and so pandas, stores 0 for every formula and asks for a calculation.
        settings = sheet.parent._archive.read("xl/workbook.xml")
        self._stand_ins = (None, 0) if _ASKS_FOR_RESULTS.search(settings) else (None,)

    @cached_property
    def hidden_columns(self) -> frozenset[int]:
        """The indexes of the hidden columns, which the XML lists before the first row."""
        hidden: set[int] = set()
        for span in self.column_dimensions.values():
            if _is_hidden(span, "width"):
                last = min(int(span.get("max", span["min"])), COLUMNS_MAX)
                hidden.update(range(int(span["min"]) - 1, last))
        return frozenset(hidden)

    def parse_cell(self, element: Any) -> dict[str, Any]:
        cell: dict[str, Any] = super().parse_cell(element)
        value = cell["value"]
        kind = cell["data_type"]
        if kind == "n" and value in self._stand_ins and element.find(FORMULA_TAG) is not None:
            cell["value"] = _NO_RESULT
        elif kind == "e":
            cell["value"] = NoText("", "an error value, such as #N/A")
        else:
            cell["value"] = self._text(value, self._code_of(cell["style_id"] or 0))
        return cell

    def _text(self, value: str | float | date | time | timedelta | None, code: str) -> str:
        if value is None:
            return ""
        if isinstance(value, bool):
            return str(value).upper()
        if isinstance(value, str):
            return _shown_text(value, code)
        number = value if isinstance(value, int | float) else to_excel(value, self.epoch)
        try:
            text = formatted_number(number, code, self.epoch)
        except UnsupportedFormatError:
            return Unformatted(self._plain(number, code), code)
        return Formatted(text, general_number(value)) if isinstance(value, int | float) else text

    def _plain(self, number: float, code: str) -> str:
        """Returns a number without its format, and a date in the form of ISO 8601."""
        if not is_date_format(code):
            return general_number(number)
        parts = [_ISO_DATE] if number >= 1 else []
        if number % 1 or not parts:
            parts.append(_ISO_TIME)
        try:
            return formatted_number(number, " ".join(parts), self.epoch)
        except UnsupportedFormatError:
            return general_number(number)


class _MergedCells:
    """Tracks the merged cells of a sheet from row to row, at a cost independent of their width."""

    def __init__(self, source: IO[bytes]) -> None:
        self._coming = sorted(_merged_ranges(source), key=lambda each: -each.rows.start)
        self._open: list[MergedCell] = []
        """The merged cells that reach into the current row, from left to right."""

    def move_to(self, number: int, texts: dict[int, str]) -> list[MergedCell]:
        """Advances to row `number`, and returns the merged cells that reach into it.

        Those that begin in this row take their text from `texts`.
        """
        reaching = {each.columns.start: each for each in self._open if number in each.rows}
        while self._coming and self._coming[-1].rows.start <= number:
            merged = self._coming.pop()
            text = texts.get(merged.columns.start, "") if merged.rows.start == number else ""
            if number in merged.rows:
                reaching.setdefault(merged.columns.start, replace(merged, text=text))
        self._open = [reaching[column] for column in sorted(reaching)]
        return self._open

    def hides(self, number: int, column: int) -> bool:
        """Returns whether a merged cell that begins elsewhere covers this cell of the row."""
        index = bisect_right(self._open, column, key=lambda each: each.columns.start)
        if not index:
            return False
        nearest = self._open[index - 1]
        is_first = column == nearest.columns.start and number == nearest.rows.start
        return column in nearest.columns and not is_first


def _merged_ranges(source: IO[bytes]) -> Iterator[MergedCell]:
    """Yields the merged ranges, which it finds in the sheet's XML with a regular expression.

    The XML lists the ranges after the rows. Parsing all of it would take minutes for a large sheet,
    of which often only the start is needed.
    """
    rest = b""
    while chunk := source.read(CHUNK_BYTES):
        whole_tags, _, rest = (rest[-CHUNK_BYTES:] + chunk).rpartition(b">")
        for reference in _MERGED_RANGE.findall(whole_tags):
            left, top, right, bottom = range_boundaries(reference.decode())
            yield MergedCell(range(left - 1, right), range(top, bottom + 1))


def _is_hidden(attributes: Mapping[str, str], size: str) -> bool:
    """Returns whether a row or column is marked as hidden, or its attribute `size` is zero."""
    return attributes.get("hidden") in ("1", "true") or float(attributes.get(size, 1)) == 0


def _format_code(sheet: Any, style_id: int) -> str:
    cell = ReadOnlyCell(sheet, 1, 1, None, style_id=style_id)
    try:
        return _BUILT_IN_CODES.get(cell.style_array.numFmtId) or cell.number_format or "General"
    except IndexError:  # Some programs write no styles.
        return "General"


def _shown_text(stored: str, code: str) -> str:
    """Returns a text cell as the sheet shows it, with escapes resolved and its format applied."""
    text = _ESCAPED_CONTROL.sub(lambda found: chr(int(found[1], 16)), stored)
    text = re.sub("\r+\n?", "\n", text)
    try:
        return formatted_text(text, code) if text else ""
    except UnsupportedFormatError:
        return text
