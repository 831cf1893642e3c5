"""Removes the nulls with which Arrow gives every tool and call the keys of all the others.

`Dataset.to_json` writes them out. A null can also be meant, so a row must show that it was filled.
"""

from collections.abc import Iterator

from pydantic import JsonValue

from p2pdiloco.data.chat.conversations import TOOLS, Cells
from p2pdiloco.data.records import Change

_CALLS = ("tool_calls", "function_call")
_REMOVED = Change("keys that a table has filled with null are removed from tools and calls")
_DOUBTFUL = "a tool call is learnt with an argument that is null, and that no tool declares"


def without_filled_nulls(cells: Cells) -> tuple[Cells, list[str]]:
    """Returns the cells with tools and calls as Parquet would give them, and remarks on that."""
    lists = (value for value in cells.values() if isinstance(value, list))
    messages = [item for items in lists for item in items if isinstance(item, dict)]
    calls = [message[key] for message in messages for key in _CALLS if key in message]
    tools = [cells[name] for name in TOOLS if name in cells]
    in_tools = list(_null_keys(tools))
    in_calls = list(_null_keys(calls))
    if not (in_tools or in_calls):
        return cells, []
    # No author gives a user's message the calls null, or a parameter the schema null.
    has_null_calls = any(
        each.get("role") == "user" and key in each for each in messages for key in _CALLS
    )
    if has_null_calls or any(parent == "properties" for parent, _ in in_tools):
        return {name: _cleaned(name, value) for name, value in cells.items()}, [_REMOVED]
    declared = str(tools)
    is_doubtful = any(parent == "arguments" and key not in declared for parent, key in in_calls)
    return cells, [_DOUBTFUL] if is_doubtful else []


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
    if isinstance(value, dict):
        return value | {key: _without_nulls(value[key]) for key in _CALLS if key in value}
    return value


def _without_nulls(value: JsonValue) -> JsonValue:
    if isinstance(value, list):
        return [_without_nulls(item) for item in value]
    if isinstance(value, dict):
        return {key: _without_nulls(item) for key, item in value.items() if item is not None}
    return value
