"""Finds the header among the parsed rows of a table, and names the cells below it.

CSV files and workbooks share this. Above the header there may be a title, comments, or a *heading*,
whose merged cells group the columns. A row is a candidate if it fills more cells than any row above
it since the last empty one, or if it has the columns that the spec names. `Fit` ranks the
candidates.
"""

import re
from collections import Counter
from collections.abc import Iterable, Iterator
from itertools import islice, pairwise, zip_longest
from operator import eq
from typing import NamedTuple

from pydantic import JsonValue

from p2pdiloco.data.cells import NoText, Row, column_name
from p2pdiloco.data.limits import RowError
from p2pdiloco.data.records import DataReport, Omission
from p2pdiloco.data.row_shapes.rows import Shapes
from p2pdiloco.errors import UserError

TITLE_ROWS_MAX = 20
"""The number of rows at the start of a table among which its header is."""

HEAD_ROWS = 100
"""The number of rows by which those are judged."""

ABOVE_HEADER = Omission("a line above the header")

COVERED = NoText("", "a part of a merged cell that begins in another column")

_NUMBER = re.compile(r"\W*+\d[\W\d]*")
_SHORT_NAME = re.compile(r"[^\W\d]{1,30}([ _-][^\W\d]{1,30}){0,2}")

Cells = list[str]


class Fit(NamedTuple):
    """How well a row does as the header. Earlier fields count first, and the top row wins a tie."""

    is_known: bool = False
    """Whether it has columns that the task reads."""
    is_no_title: bool = False
    """Whether it is more than half as wide as most rows. A title is narrower."""
    has_names: bool = False
    """Whether its cells are no numbers, and do not recur in their columns."""
    is_wide: bool = False
    """Whether it reaches as far as most rows."""
    heads_classes: bool = False
    """Whether it has only short names, and a column below it has only repeating values. That tells
    it from a note of the same width."""


class Header(NamedTuple):
    row: int
    """The index of the header's last row, or -1 in a table without one."""
    titles: Cells
    """What the header says above each column, which may be nothing."""
    fit: Fit = Fit()

    @property
    def names(self) -> list[str]:
        return list(map(column_name, self.titles))


def find_header(rows: list[Cells], shapes: Shapes) -> Header:
    """Returns the header of the table that begins with these rows, including the empty ones."""
    if not shapes.has_header:
        return Header(-1, positions(_usual(map(len, rows))))
    width = _usual(map(filled_width, rows))
    headers = (_header_at(rows, index, width, shapes) for index in _candidates(rows, shapes))
    return max(headers, key=lambda header: header.fit, default=Header(-1, []))


def named_rows(
    rows: Iterable[tuple[str, Cells | RowError]],
    header: Header,
    shapes: Shapes,
    report: DataReport,
    place: str,
) -> Iterator[Row]:
    """Yields each row's cells under the header's names. Skips blank rows and repeated headers."""
    names = header.names
    duplicates = sorted(name for name in shapes.columns if names.count(name) > 1)
    if duplicates:
        raise UserError(f"{place}: the header has column {duplicates[0]} twice; rename one")
    is_header = _Repetition(header.titles)
    is_all_named = all(names)
    for origin, cells in rows:
        if isinstance(cells, RowError):
            yield origin, cells
        elif not any(map(str.strip, cells)):
            continue
        elif shapes.has_header and is_header(cells):
            report.skip(Omission("the header a second time"), origin)
        elif is_all_named and len(cells) == len(names):
            yield origin, dict(zip(names, cells, strict=True))
        else:
            yield origin, _by_name(cells, names, shapes)


def positions(width: int) -> list[str]:
    """Returns the names of the columns of a table without a header."""
    return [str(number) for number in range(1, width + 1)]


def with_unnamed(names: list[str]) -> list[str]:
    """Returns a header's names, with one of the form `UNNAMED` for each that is empty."""
    return [name or f"unnamed_{number}" for number, name in enumerate(names, 1)]


def filled_width(cells: Cells) -> int:
    """Returns the number of cells up to the last one that is not blank."""
    return max((number for number, cell in enumerate(cells, 1) if cell.strip()), default=0)


class _Repetition:
    """Tells whether a row repeats most names of a header, as in joined files or merged cells."""

    def __init__(self, titles: Cells) -> None:
        self._titles = [title.strip().lower() or None for title in titles]
        self._half = (len(titles) - self._titles.count(None)) / 2

    def __call__(self, cells: Cells) -> bool:
        texts = map(str.lower, map(str.strip, cells))
        num_equal = sum(map(eq, self._titles, texts, strict=False))
        return num_equal > self._half


def _candidates(rows: list[Cells], shapes: Shapes) -> Iterator[int]:
    num_above = 0  # the most filled cells in a row since the last empty row, comment or heading
    for index, row in enumerate(rows[:TITLE_ROWS_MAX]):
        num_filled = sum(map(bool, map(str.strip, row)))
        # A table of one column cannot be wider than its title.
        if num_filled > num_above or num_filled == num_above == 1 or shapes.matching_named(row):
            yield index
        is_apart = not num_filled or _is_comment(row) or _is_heading(rows, index)
        num_above = 0 if is_apart else max(num_above, num_filled)


def _header_at(rows: list[Cells], index: int, width: int, shapes: Shapes) -> Header:
    titles = rows[index]
    is_heading = _is_heading(rows, index)
    if is_heading:  # A cell that spans several columns is the name of none.
        pairs = zip_longest(titles, titles[1:])
        titles = ["" if following is COVERED else title for title, following in pairs]
    elif index and _is_heading(rows, index - 1):
        titles = [own or above for own, above in zip_longest(titles, rows[index - 1], fillvalue="")]
    has_names = not is_heading and _has_names(rows, index)
    fit = Fit(
        is_known=bool(shapes.matching(with_unnamed(list(map(column_name, titles))))),
        is_no_title=2 * filled_width(titles) > width,
        has_names=has_names,
        is_wide=filled_width(titles) >= width,
        heads_classes=has_names and _heads_classes(rows, index, width),
    )
    return Header(index, titles, fit)


def _is_heading(rows: list[Cells], index: int) -> bool:
    """Returns whether a row has a merged cell that groups the names in the next row."""
    spans = (title and following is COVERED for title, following in pairwise(rows[index]))
    return any(spans) and _has_names(rows, index + 1)


def _has_names(rows: list[Cells], index: int) -> bool:
    row = rows[index] if index < len(rows) else []
    filled = {(column, cell) for column, cell in enumerate(row) if cell.strip()}
    if not filled or _is_comment(row) or any(_NUMBER.fullmatch(cell) for _, cell in filled):
        return False
    is_header = _Repetition(row)
    return all(filled.isdisjoint(enumerate(r)) or is_header(r) for r in rows[index + 1 :])


def _heads_classes(rows: list[Cells], index: int, width: int) -> bool:
    if not all(_SHORT_NAME.fullmatch(name.strip()) for name in rows[index][:width]):
        return False
    below = [row for row in rows[index + 1 :] if filled_width(row) >= width]
    columns = islice(zip(*below, strict=False), width)
    return any(min(Counter(cells).values()) > 1 for cells in columns)


def _is_comment(row: Cells) -> bool:
    return row[0].startswith("# ")


def _usual(widths: Iterable[int]) -> int:
    """Returns the most frequent width of the rows that are not empty, and the larger in a tie."""
    counts = Counter(filter(None, widths))
    return max(counts, key=lambda width: (counts[width], width), default=1)


def _by_name(cells: Cells, names: list[str], shapes: Shapes) -> dict[str, JsonValue]:
    """Returns a row's cells by name. An empty cell is left out if its column has no name."""
    written = names + [""] * (len(cells) - len(names))
    keys = with_unnamed(written) if shapes.has_header else positions(len(written))
    columns = zip(written, keys, cells, strict=False)
    return {key: cell for name, key, cell in columns if name or cell.strip()}
