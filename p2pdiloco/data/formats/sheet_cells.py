"""Reads the cells of one sheet as the texts that a spreadsheet shows in them."""

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from datetime import date, time, timedelta
from functools import cache, cached_property, partial
from typing import IO, Any

from openpyxl.cell.read_only import ReadOnlyCell
from openpyxl.styles.numbers import is_date_format
from openpyxl.utils.cell import range_boundaries
from openpyxl.utils.datetime import to_excel
from openpyxl.worksheet._reader import FORMULA_TAG, WorkSheetParser

from p2pdiloco.data.cells import Formatted, NoText, Unformatted
from p2pdiloco.data.formats.header import COVERED
from p2pdiloco.data.formats.number_formats import (
    UnsupportedFormatError,
    formatted_number,
    formatted_text,
    general_number,
)
from p2pdiloco.data.formats.unpacking import LINE_BYTES, UnpackedSize
from p2pdiloco.data.limits import CHUNK_BYTES

COLUMNS_MAX = 16_384
"""The most columns that Excel allows in a sheet."""

_NO_RESULT = NoText("", "a formula without a result")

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
class SheetRow:
    number: int
    cells: list[str]
    merged_columns: frozenset[int]
    """The indexes of the cells whose text is that of a merged cell."""
    is_hidden: bool
    """Whether the sheet hides the row: by hand, by a filter, or in a collapsed group."""
    hidden_columns: frozenset[int]
    """The indexes of the columns that the sheet hides."""

    @property
    def lacks_results(self) -> bool:
        """Whether the row has a formula whose result was not saved."""
        return any(cell is _NO_RESULT for cell in self.cells)


@dataclass(slots=True)
class _MergedCell:
    columns: range
    """Indexes into the cells of a row."""
    rows: range
    text: str = ""

    def fill(self, cells: list[str], row: int) -> None:
        """Takes its text from its first row, and writes what it shows into each row."""
        for column in range(self.columns.start, min(self.columns.stop, len(cells))):
            if column == self.columns.start and row == self.rows.start:
                self.text = cells[column]
            cells[column] = COVERED if self.text and column > self.columns.start else self.text


def sheet_rows(sheet: Any, size: UnpackedSize) -> Iterator[SheetRow]:
    """Yields the rows of a read-only sheet that have content of their own.

    A merged cell has its text in each of its rows. It is not repeated in its other columns, where a
    heading would become its own answer.
    """
    with sheet._get_source() as source:
        coming = sorted(_merged_cells(source), key=lambda each: -each.rows.start)
    merged: list[_MergedCell] = []
    width = 0
    with sheet._get_source() as source:
        parser = _Parser(source, sheet)
        for number, parsed in parser.parse():
            filled = (cell for cell in parsed if cell["value"] is not None)
            texts = {cell["column"] - 1: cell["value"] for cell in filled}
            width = max(width, max(texts, default=-1) + 1)
            while coming and coming[-1].rows.start <= number:
                merged.append(coming.pop())
            merged = [each for each in merged if number in each.rows]
            cells = [texts.get(column, "") for column in range(width)]
            for each in merged:
                each.fill(cells, number)
            # Empty cells and repeated strings take no room in the file, so count them here.
            num_cells = width + sum(min(width, len(each.columns)) for each in merged)
            size.add(LINE_BYTES + 8 * num_cells + sum(map(len, cells)))
            is_hidden = _is_hidden(parser.row_dimensions.pop(str(number), {}), "ht")
            # A text that a merged cell has overwritten is no content of this row.
            if any(text.strip() and cells[column] is text for column, text in texts.items()):
                merged_columns = frozenset(each.columns.start for each in merged)
                yield SheetRow(number, cells, merged_columns, is_hidden, parser.hidden_columns)


class _Parser(WorkSheetParser):  # type: ignore[misc]
    """A parser that sets each cell's value to the text that the sheet shows.

    openpyxl's own rows cannot be used, since they do not tell a formula without a result from an
    empty cell.
    """

    def __init__(self, source: IO[bytes], sheet: Any) -> None:
        super().__init__(source, sheet._shared_strings, data_only=True, epoch=sheet.parent.epoch)
        self._code_of = cache(partial(_format_code, sheet))
        # A formula has no result if its value is one of the stand-ins. XlsxWriter, and so pandas,
        # stores 0 for every formula, and asks for a calculation when the file is opened.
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
        elif value is not None:
            cell["value"] = self._text(value, self._code_of(cell["style_id"] or 0))
        return cell

    def _text(self, value: str | float | date | time | timedelta, code: str) -> str:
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


def _merged_cells(source: IO[bytes]) -> Iterator[_MergedCell]:
    """Yields the merged ranges, which it finds in the sheet's XML with a regular expression.

    The XML lists the ranges after the rows. Parsing all of it would take minutes for a large sheet,
    of which often only the start is needed.
    """
    rest = b""
    while chunk := source.read(CHUNK_BYTES):
        whole_tags, _, rest = (rest[-CHUNK_BYTES:] + chunk).rpartition(b">")
        for reference in _MERGED_RANGE.findall(whole_tags):
            left, top, right, bottom = range_boundaries(reference.decode())
            yield _MergedCell(range(left - 1, right), range(top, bottom + 1))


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
