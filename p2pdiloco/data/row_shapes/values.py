"""Checks that the cells which a row is learnt from hold text, and gives classes their names."""

import re
from collections.abc import Iterator

from pydantic import JsonValue

from p2pdiloco.data.cells import ClassNumber, NoText, Unformatted
from p2pdiloco.data.chat.conversations import Cells, holds_messages
from p2pdiloco.data.limits import RowError
from p2pdiloco.data.paths import shown
from p2pdiloco.data.records import Conversation, Omission
from p2pdiloco.data.row_shapes.layout import Layout

CLASS_NUMBERS = Omission("the names of the classes (data.class_names = true learns those)")

_MISSING = re.compile(
    r"nan|NaN|NaT|<NA>|null|NULL|\\N|(\[object Object\],?)+"
    r"|#(N/A|NV|NAME\?|DIV/0!|[A-Z]{3,8}!)|Err:\d{3}"
)
"""Matches what programs write for a missing value. "None" and "NA" are usual classes."""
_A_MISSING_VALUE = (
    "a missing value, such as NaN, NULL or #N/A (to learn it as text, add --nan-is-text or set "
    "data.nan_is_text)"
)


def checked_cells(cells: Cells, layout: Layout, *, nan_is_text: bool) -> tuple[Cells, list[str]]:
    """Returns the cells, empty where a used one has a missing value, and remarks on the used ones.

    Raises RowError if a used cell cannot be learnt, or if a required one has a missing value. With
    `nan_is_text`, no text counts as missing.
    """
    remarks: list[str] = []
    for name in layout.used:
        cell = cells[name]
        gap = gap_in(cell, name, nan_is_text=nan_is_text)
        if gap and name in layout.required:
            raise RowError(gap)
        if gap:
            cells = cells | {name: ""}
            remarks.append(Omission(f"the cells in which {gap}"))
        elif name not in layout.nested:
            remarks += _remarks(cell, name)
        elif not holds_messages(cell):
            remarks += [remark for leaf in _leaves(cell) for remark in _remarks(leaf, name)]
    return cells, remarks


def gap_in(cell: JsonValue, column: str, *, nan_is_text: bool) -> str | None:
    """Says what a cell holds in place of a value. Raises RowError for a value that is no text."""
    if isinstance(cell, NoText):
        problem = f"column {shown(column)} holds {cell.content}"
        if cell:
            raise RowError(problem)
        return problem
    if isinstance(cell, str) and not nan_is_text and _MISSING.fullmatch(cell.strip()):
        return f"column {shown(column)} holds {_A_MISSING_VALUE}"
    return None


def require_answers(chat: Conversation) -> None:
    """Raises RowError if an answer that would be learnt is a missing value."""
    for index, message in enumerate(chat.messages):
        is_learnt = message["role"] == "assistant" and index not in chat.context_turns
        if is_learnt and _MISSING.fullmatch(str(message["content"]).strip()):
            raise RowError(f"an answer is {_A_MISSING_VALUE}")


def with_class_names(value: JsonValue) -> JsonValue:
    """Returns the value with the name of each class in place of its number."""
    match value:
        case ClassNumber(name=str(name)):
            return name
        case list():
            return [with_class_names(item) for item in value]
        case dict():
            return {key: with_class_names(item) for key, item in value.items()}
    return value


def _leaves(value: JsonValue) -> Iterator[JsonValue]:
    if isinstance(value, list | dict):
        for item in value.values() if isinstance(value, dict) else value:
            yield from _leaves(item)
    else:
        yield value


def _remarks(value: JsonValue, column: str) -> list[str]:
    """Returns any remark on one value. Raises RowError if it cannot be learnt as it is shown."""
    match value:
        case ClassNumber(name=None):
            raise RowError(f"column {shown(column)} has no class, but a number such as -1")
        case ClassNumber():
            return [CLASS_NUMBERS]
        case Unformatted():
            raise RowError(
                f"column {shown(column)} has a number format that cannot be applied, "
                f"{shown(value.code[:60])}; store it as text, or save the table as CSV"
            )
    return []
