"""Finds the header of the table in a sheet, and the merged notes beside it."""

from collections import Counter
from dataclasses import dataclass
from itertools import pairwise, zip_longest
from typing import TYPE_CHECKING

from p2pdiloco.data.cells import Formatted, column_name
from p2pdiloco.data.formats.csv_layout import header_among, positions, with_unnamed
from p2pdiloco.data.row_shapes.rows import Shapes

if TYPE_CHECKING:  # That module imports openpyxl, which is loaded only to read a workbook.
    from p2pdiloco.data.formats.sheet_cells import SheetRow

HEADER_ROWS_MAX = 3
"""The most rows in a header. A cell that is merged over more rows is a value, not a name."""

NOTES_PER_COLUMN_MAX = 2
"""The most merged cells that a column of notes has at the start of a sheet. A column with more
belongs to the table."""

SUBHEADING_CHARACTERS_MAX = 60
"""The longest column name below a merged heading. A longer text is taken for data."""


@dataclass(frozen=True, slots=True)
class SheetLayout:
    """Where a sheet's header is, and what it says."""

    header: range
    """The indexes of the header's rows among the rows that are not empty. The data begins after
    them."""
    titles: list[str]
    """What the header says above each column, which may be nothing."""
    notes: frozenset[int] = frozenset()
    """The columns whose merged cells are notes rather than values of their rows."""

    @property
    def names(self) -> list[str]:
        return list(map(column_name, self.titles))


def sheet_layout(head: list["SheetRow"], num_columns: int, shapes: Shapes) -> SheetLayout:
    """Returns the layout of a sheet that begins with `head`, and declares `num_columns`."""
    unnamed = with_unnamed([""] * num_columns) if shapes.has_header else positions(num_columns)
    wanted = (number for number, name in enumerate(unnamed, 1) if name in shapes.columns)
    width = max(*(len(row.cells) for row in head), *wanted, 0)
    if not shapes.has_header:
        return SheetLayout(range(0), positions(width))
    notes = _note_columns(head)
    table = [
        ["" if column in notes else cell for column, cell in enumerate(row.filled(width))]
        for row in head
    ]
    row_numbers = [0, *(row.number for row in head)]
    after_gaps = [i for i, (above, own) in enumerate(pairwise(row_numbers)) if own > above + 1]
    likeliest_start = header_among(table, after_gaps)
    starts = (likeliest_start, *range(len(head)))
    headers = [_header_at(head, index, width, notes) for index in starts]
    headers += [_header_of_one_row(head, index, width) for index in starts]
    matching = (header for header in headers if shapes.matching(with_unnamed(header.names)))
    found = next(matching, headers[0])
    names = with_unnamed(found.names)
    unused = frozenset(column for column in notes if names[column] not in shapes.columns)
    return SheetLayout(found.header, found.titles, unused)


def _note_columns(head: list["SheetRow"]) -> frozenset[int]:
    """Returns the columns that hold nothing but a few merged cells."""
    cells = ((column, cell) for row in head for column, cell in enumerate(row.cells))
    num_filled = Counter(column for column, cell in cells if cell.strip())
    begun = (each for row in head for each in row.merged if each.rows.start == row.number)
    num_merged = Counter(each.columns.start for each in begun)
    return frozenset(
        column
        for column, count in num_merged.items()
        if num_filled[column] == count <= NOTES_PER_COLUMN_MAX
    )


def _header_at(
    head: list["SheetRow"], start: int, width: int, notes: frozenset[int]
) -> SheetLayout:
    """Returns the header that begins at row `start`. Merged cells may extend it to the next rows.

    Below a heading that groups several columns, the lower row has the names.
    """
    titles = head[start].filled(width)
    end = start + 1
    for upper, lower in pairwise(head[start : start + HEADER_ROWS_MAX]):
        merged = [each for each in upper.merged if each.columns.start not in notes]
        # These are the first columns of the headings that have several cells right below them.
        groups = {
            each.columns.start
            for each in merged
            if lower.number == each.rows.stop
            and sum(map(bool, lower.cells[each.columns.start : each.columns.stop])) > 1
        }
        num_tall = sum(lower.number in m.rows and len(m.rows) <= HEADER_ROWS_MAX for m in merged)
        is_tied = groups or 2 * num_tall >= sum(map(bool, titles))
        is_in_header = (groups and num_tall) or (is_tied and _has_names(lower, head[end + 1 :]))
        if not is_in_header:
            break
        if groups:
            above = ("" if column in groups else title for column, title in enumerate(titles))
            titles = [own or title for own, title in zip_longest(lower.cells, above, fillvalue="")]
        end += 1
    return SheetLayout(range(start, end), titles)


def _header_of_one_row(head: list["SheetRow"], index: int, width: int) -> SheetLayout:
    """Returns one row as the whole header. A heading that spans several columns names none."""
    row = head[index]
    headings = {each.columns.start for each in row.merged if len(each.columns) > 1}
    titles = ["" if column in headings else cell for column, cell in enumerate(row.filled(width))]
    return SheetLayout(range(index, index + 1), titles)


def _has_names(row: "SheetRow", below: list["SheetRow"]) -> bool:
    """Returns whether all of a row's cells are short texts that do not recur in their columns."""
    values = {pair for each in below for pair in enumerate(each.cells)}
    return not any(
        isinstance(cell, Formatted)
        or len(cell) > SUBHEADING_CHARACTERS_MAX
        or (column, cell) in values
        for column, cell in enumerate(row.cells)
        if cell
    )
