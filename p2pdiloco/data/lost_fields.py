"""Finds the nested fields of a row that did not reach what was made of it.

The comparison is by value, and knows no format. No converter can thus drop a field unnoticed.
A field is named by its path, such as `messages[].content[].citations`.
"""

import json
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress

from pydantic import JsonValue

from p2pdiloco.data.cells import abridged, as_text, structured
from p2pdiloco.data.chat.reasoning import REASONING_KEYS
from p2pdiloco.data.limits import NESTING_MAX, RowError
from p2pdiloco.data.marks import read_marks
from p2pdiloco.data.paths import shown
from p2pdiloco.data.records import Document, Record

SEARCHED_CHARACTERS_MAX = 1 << 28
"""The most characters that are searched for one row, which takes under a second. After that, only a
value that has been kept unchanged counts as used."""

_STRUCTURE = {
    "role",
    "from",
    "speaker",
    "sender",
    "type",
    "signature",
    "begin_offset",
    "end_offset",
}
"""Keys that say how to read a message, and hold no content."""
_RENDERED = ("content", "tool_calls", "tool_call_id", "tool_plan", *REASONING_KEYS)
"""The keys of a message that chat templates write. `rendering.py` reports one that does not."""
_ID = re.compile(r"\d+|[\da-f-]{16,}")
_JSON_START = re.compile(r"\s*[\[{]")


def lost_fields(fields: Mapping[str, JsonValue], kept: JsonValue) -> dict[str, str]:
    """Returns the path and the longest text of each field whose value is not in `kept`.

    An object of which nothing is kept counts as one field.
    """
    comparison = _Comparison(kept)
    lost: dict[str, str] = {}
    for name, value in fields.items():
        for path, text in comparison.lost_in(value, name, depth=1):
            key = shown(abridged(path))
            lost[key] = max(text, lost.get(key, ""), key=len)
    return lost


def content_of(record: Record | str | None) -> JsonValue:
    """Returns all that a model can see of a record, and of the other side of its pair."""
    if not isinstance(record, Record):
        return None
    if isinstance(record, Document):
        return [record.text, content_of(record.rejected)]
    values = [each[key] for each in record.messages for key in _RENDERED if key in each]
    tool_names = [each.get("name") for each in record.messages if each["role"] == "tool"]
    return [values, tool_names, record.tools, content_of(record.rejected)]


class _Comparison:
    def __init__(self, kept: JsonValue) -> None:
        self._values = dict.fromkeys(_texts(kept))
        self._text = "\0".join(self._values)
        self._num_searched = 0
        self._num_found = 0

    def lost_in(self, value: JsonValue, path: str, depth: int) -> list[tuple[str, str]]:
        if not isinstance(value, list | dict):
            return self._lost_value(as_text(value, path), path, depth)
        num_found_before = self._num_found
        lost = []
        for step, item in _items(value):
            lost += self.lost_in(item, path + step, depth + 1)
        if self._num_found == num_found_before:
            return [(path, text) for _, text in lost]
        return lost

    def _lost_value(self, text: str, path: str, depth: int) -> list[tuple[str, str]]:
        if not text or text.isspace():
            return []
        if text in self._values or self._contains(text.strip()):
            self._num_found += 1
            return []
        if _JSON_START.match(text) and depth < NESTING_MAX:
            with suppress(RowError):
                return self.lost_in(structured(text, path), path, depth)
        return [(path, text)]

    def _contains(self, text: str) -> bool:
        """Returns whether the text is part of a kept value, as it is or escaped as in JSON."""
        self._num_searched += len(self._text)
        if self._num_searched > SEARCHED_CHARACTERS_MAX:
            return False
        return text in self._text or json.dumps(text, ensure_ascii=False) in self._text


def _items(value: list[JsonValue] | dict[str, JsonValue]) -> list[tuple[str, JsonValue]]:
    """Returns the items that may hold content, each with its step of a path."""
    if isinstance(value, list):
        return [("[]", item) for item in value]
    return [
        (".*" if _ID.fullmatch(key) else f".{key}", item)
        for key, item in value.items()
        if not _is_structure(key.lower(), item)
    ]


def _is_structure(key: str, value: JsonValue) -> bool:
    is_thought_flag = key == "thought" and isinstance(value, bool)
    return key in _STRUCTURE or is_thought_flag or bool(read_marks({key: value}))


def _texts(value: JsonValue) -> Iterator[str]:
    if isinstance(value, list | dict):
        for item in value.values() if isinstance(value, dict) else value:
            yield from _texts(item)
    elif value is not None:
        yield as_text(value, "a value")
