"""Removes the nulls with which Arrow gives every tool and call the keys of all the others.

`Dataset.to_json` writes them out. A null can also be meant, so a row must show that it was filled.
"""

from collections.abc import Iterable, Iterator
from contextlib import suppress

from pydantic import JsonValue

from p2pdiloco.data.cells import structured
from p2pdiloco.data.chat.conversations import Cells, holds_messages
from p2pdiloco.data.column_names import TOOLS
from p2pdiloco.data.limits import RowError
from p2pdiloco.data.records import Change

_CALLS = ("tool_calls", "function_call")
_PARTS = ("content", "parts")
_CALLS_OF_PARTS = ("input", "functionCall", "function_call")
"""The keys under which a part of a message has its call, in Anthropic's and Gemini's formats."""
_ARGUMENTS = ("arguments", "args", "input")
_REMOVED = Change("keys that a table has filled with null are removed from tools and calls")


def without_filled_nulls(cells: Cells) -> tuple[Cells, list[str]]:
    """Returns the cells with tools and calls as Parquet would give them, and remarks on that."""
    if not any(name in TOOLS or holds_messages(value) for name, value in cells.items()):
        return cells, []
    parsed = {name: _with_messages_parsed(value) for name, value in cells.items()}
    messages = _objects_among(parsed.values())
    parts = _objects_among(each[key] for each in messages for key in _PARTS if key in each)
    calls = [each[key] for each in messages for key in _CALLS if key in each]
    calls += [{key: each[key]} for each in parts for key in _CALLS_OF_PARTS if key in each]
    tools = [cells[name] for name in TOOLS if name in cells]
    in_tools = list(_null_keys(tools))
    in_calls = list(_null_keys(calls))
    if not (in_tools or in_calls):
        return cells, []
    # No author gives a user's message or a text the call null, or a parameter the schema null.
    # Nor does one give a call an argument that the row's tools lack.
    questions = [each for each in messages if each.get("role") == "user"]
    texts = [each for each in parts if each.get("text")]
    is_filled = (
        any(key in each for each in questions for key in _CALLS)
        or any(key in each for each in texts for key in _CALLS_OF_PARTS)
        or any(parent == "properties" for parent, _ in in_tools)
        or any(parent in _ARGUMENTS and key not in str(tools) for parent, key in in_calls if tools)
    )
    if not is_filled:
        return cells, []
    return {name: _cleaned(name, value) for name, value in parsed.items()}, [_REMOVED]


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


def _cleaned(name: str, value: JsonValue) -> JsonValue:
    """Removes nulls only from tools and calls. In an answer or a result, they may be meant."""
    if name in (*TOOLS, *_CALLS):
        return _without_nulls(value)
    if isinstance(value, list):
        return [_cleaned(name, item) for item in value]
    if not isinstance(value, dict):
        return value
    calls = {key: _without_nulls(value[key]) for key in _CALLS if key in value}
    parts = {key: _cleaned_parts(value[key]) for key in _PARTS if key in value}
    is_result = value.get("role") == "tool"
    return value | calls if is_result else value | calls | parts


def _cleaned_parts(value: JsonValue) -> JsonValue:
    if isinstance(value, list):
        return [_cleaned_parts(item) for item in value]
    if isinstance(value, dict):
        return value | {key: _without_nulls(value[key]) for key in _CALLS_OF_PARTS if key in value}
    return value


def _without_nulls(value: JsonValue) -> JsonValue:
    if isinstance(value, list):
        return [_without_nulls(item) for item in value]
    if isinstance(value, dict):
        return {key: _without_nulls(item) for key, item in value.items() if item is not None}
    return value
