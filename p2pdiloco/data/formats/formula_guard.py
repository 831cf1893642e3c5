"""Keeps a spreadsheet from taking the cells of a CSV file that `eval` writes for formulas.

Such a cell gets an apostrophe in front. The reader removes it again, but only in a table that has
`ANSWER_COLUMN`, since in any other it may be part of the text.
"""

import re
from collections.abc import Iterable

from p2pdiloco.data.cells import Row
from p2pdiloco.data.column_names import ANSWER_COLUMN

_FORMULA = re.compile(r"'*(?!-\d+(\.\d+)?\Z)(\s*[=+\-@]|[\t\r])")
"""Matches the start of a formula, also behind apostrophes. A negative number is harmless."""


def guarded(text: str) -> str:
    return f"'{text}" if _FORMULA.match(text) else text


def is_guarded(titles: Iterable[str]) -> bool:
    """Returns whether a table with this header has guarded cells."""
    return any(title.startswith(ANSWER_COLUMN) for title in titles)


def unguarded(row: Row) -> Row:
    origin, cells = row
    if not isinstance(cells, dict):
        return row
    return origin, {
        name: cell.removeprefix("'") if isinstance(cell, str) and _FORMULA.match(cell) else cell
        for name, cell in cells.items()
    }
