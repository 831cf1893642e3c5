"""Checks and cleans the cells that a row is learnt from: missing values, nulls and classes."""

import re
from collections.abc import Iterable, Iterator
from contextlib import suppress

from pydantic import JsonValue

from p2pdiloco.data.cells import ClassNumber, NoText, Unformatted, structured
from p2pdiloco.data.chat.conversations import Cells, holds_messages
from p2pdiloco.data.column_names import TOOLS
from p2pdiloco.data.limits import RowError
from p2pdiloco.data.paths import shown
from p2pdiloco.data.records import Change, Conversation, Omission
from p2pdiloco.data.row_shapes.rows import Layout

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


_CALL_KEYS = ("tool_calls", "function_call")
_PART_KEYS = ("content", "parts")
_CALLS_OF_PARTS = ("input", "functionCall", "function_call")
"""The keys under which a part of a message has its call, in Anthropic's and Gemini's formats."""
_ARGUMENT_KEYS = ("arguments", "args", "input")
_NULLS_REMOVED = Change("keys that a table has filled with null are removed from tools and calls")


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
        if cell:  # Only an empty stand-in counts as a missing value.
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


def without_filled_nulls(cells: Cells) -> tuple[Cells, list[str]]:
    """Returns the cells with tools and calls as Parquet would give them, and remarks on that.

    Arrow gives every tool and call the keys of all the others, and `Dataset.to_json` writes those
    out as null. A null can also be meant, so a row must show that it was filled.
    """
    if not any(name in TOOLS or holds_messages(value) for name, value in cells.items()):
        return cells, []
    parsed = {name: _with_messages_parsed(value) for name, value in cells.items()}
    messages = _objects_among(parsed.values())
    parts = _objects_among(each[key] for each in messages for key in _PART_KEYS if key in each)
    calls = [each[key] for each in messages for key in _CALL_KEYS if key in each]
    calls += [{key: each[key]} for each in parts for key in _CALLS_OF_PARTS if key in each]
    tools = [cells[name] for name in TOOLS if name in cells]
    in_tools = list(_null_keys(tools))
    in_calls = list(_null_keys(calls))
    if not (in_tools or in_calls):
        return cells, []
    # Each of these shows that a program has filled in the keys: a user's message or a text has a
    # key for calls, a parameter's schema is null, or a null argument is unknown to the row's tools.
    questions = [each for each in messages if each.get("role") == "user"]
    texts = [each for each in parts if each.get("text")]
    is_filled = (
        any(key in each for each in questions for key in _CALL_KEYS)
        or any(key in each for each in texts for key in _CALLS_OF_PARTS)
        or any(parent == "properties" for parent, _ in in_tools)
        or any(
            parent in _ARGUMENT_KEYS and key not in str(tools) for parent, key in in_calls if tools
        )
    )
    if not is_filled:
        return cells, []
    cleaned = {name: _with_clean_calls(name, value) for name, value in parsed.items()}
    return cleaned, [_NULLS_REMOVED]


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


def _with_messages_parsed(value: JsonValue) -> JsonValue:
    """Parses messages that are stored as a string of JSON, if they could have a null."""
    if isinstance(value, str) and "null" in value and holds_messages(value):
        with suppress(RowError):  # The reader of conversations reports it, if the column is used.
            return structured(value, "a cell")
    return value


def _objects_among(values: Iterable[JsonValue]) -> list[Cells]:
    """Returns the objects in those of the values that are lists."""
    lists = (value for value in values if isinstance(value, list))
    return [item for items in lists for item in items if isinstance(item, dict)]


def _null_keys(value: JsonValue, parent: str = "") -> Iterator[tuple[str, str]]:
    """Yields the key of the enclosing object, and the key, for each value that is null."""
    if isinstance(value, list):
        for item in value:
            yield from _null_keys(item, parent)
    elif isinstance(value, dict):
        for key, item in value.items():
            if item is None:
                yield parent, key
            yield from _null_keys(item, key)


def _with_clean_calls(name: str, value: JsonValue) -> JsonValue:
    """Removes nulls only from tools and calls. In an answer or a result, they may be meant."""
    if name in (*TOOLS, *_CALL_KEYS):
        return _without_nulls(value)
    if isinstance(value, list):
        return [_with_clean_calls(name, item) for item in value]
    if not isinstance(value, dict):
        return value
    calls = {key: _without_nulls(value[key]) for key in _CALL_KEYS if key in value}
    parts = {key: _with_clean_parts(value[key]) for key in _PART_KEYS if key in value}
    is_result = value.get("role") == "tool"
    return value | calls if is_result else value | calls | parts


def _with_clean_parts(value: JsonValue) -> JsonValue:
    if isinstance(value, list):
        return [_with_clean_parts(item) for item in value]
    if isinstance(value, dict):
        return value | {key: _without_nulls(value[key]) for key in _CALLS_OF_PARTS if key in value}
    return value


def _without_nulls(value: JsonValue) -> JsonValue:
    if isinstance(value, list):
        return [_without_nulls(item) for item in value]
    if isinstance(value, dict):
        return {key: _without_nulls(item) for key, item in value.items() if item is not None}
    return value
