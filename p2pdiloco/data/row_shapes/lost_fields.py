"""Finds the nested fields of a row that did not reach what was made of it.

The comparison is by value, and knows no format. No converter can thus drop a field unnoticed.
A field is named by its path, such as `messages[].content[].citations`.
"""

import json
import re
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress

from pydantic import JsonValue

from p2pdiloco.data.cells import abridged, as_text, structured
from p2pdiloco.data.chat.reasoning import REASONING_KEYS
from p2pdiloco.data.limits import NESTING_MAX, RowError
from p2pdiloco.data.marks import mark_meaning, truth
from p2pdiloco.data.paths import shown
from p2pdiloco.data.records import Document, Record

SEARCHED_CHARACTERS_MAX = 1 << 28
"""The most characters that are searched for one row, which takes under a second. After that, only a
value that has been kept unchanged counts as used."""

QUOTE_CHARACTERS_MIN = 40
"""A text of this length counts as kept wherever it occurs. A shorter one could occur by chance, so
it needs a place that no other field explains."""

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
"""The keys of a message that chat templates write. `chat/rendering.py` reports a template that
leaves one out."""
_ID = re.compile(r"\d+|[\da-f-]{16,}")
_JSON_START = re.compile(r"\s*[\[{]")


def lost_fields(fields: Mapping[str, JsonValue], kept: JsonValue) -> list[str]:
    """Returns the path of each field whose value is not in `kept`.

    An object of which nothing is kept counts as one field.
    """
    kept_values = dict.fromkeys(_texts(kept))
    if all(_is_among(value, kept_values) for value in fields.values()):
        return []
    comparison = _Comparison(list(fields.values()), kept_values)
    paths = (path for name in fields for path in comparison.lost_in(fields[name], name, depth=1))
    return [shown(abridged(path)) for path in dict.fromkeys(paths)]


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
    """Decides which texts of a row's `source` fields occur in the `kept` texts of its record.

    A text is found if it equals a kept text, or lies inside one that no source text equals. Longer
    texts are searched first, and each match is cut out, so that a short text is not found inside
    another field's text.
    """

    def __init__(self, source: JsonValue, kept: Collection[str]) -> None:
        self._text = "\0".join(kept)
        self._num_searched = 0
        self._num_found = 0
        self._found = {text.strip() for text in kept}
        self._parsed: dict[str, JsonValue] = {}
        """The strings of JSON that are not kept as they are, and so are compared field by field."""
        texts = dict.fromkeys(self._leaves(source, depth=1))
        unexplained = "\0".join(text for text in kept if text not in texts)
        for text in sorted((text for text in texts if text not in kept), key=len, reverse=True):
            spelling = self._spelling(text, unexplained)
            if spelling:
                unexplained = unexplained.replace(spelling, "\0")
            if spelling or (len(text) >= QUOTE_CHARACTERS_MIN and self._spelling(text, self._text)):
                self._found.add(text.strip())

    def lost_in(self, value: JsonValue, path: str, depth: int) -> list[str]:
        """Returns the paths of the lost fields in a value, or just `path` if all are lost."""
        if not isinstance(value, list | dict):
            return self._lost_value(as_text(value, path), path, depth)
        num_found_before = self._num_found
        lost = []
        for step, item in _items(value):
            lost += self.lost_in(item, path + step, depth + 1)
        return [path] if lost and self._num_found == num_found_before else lost

    def _lost_value(self, text: str, path: str, depth: int) -> list[str]:
        if not text or text.isspace():
            return []
        if text.strip() in self._found:
            self._num_found += 1
            return []
        if text in self._parsed and depth < NESTING_MAX:
            return self.lost_in(self._parsed[text], path, depth)
        return [path]

    def _leaves(self, value: JsonValue, depth: int) -> Iterator[str]:
        if isinstance(value, list | dict):
            for _, item in _items(value):
                yield from self._leaves(item, depth + 1)
            return
        text = as_text(value, "a value")
        may_be_parsed = _JSON_START.match(text) and depth < NESTING_MAX
        if (
            may_be_parsed
            and text.strip() not in self._found
            and not self._spelling(text, self._text)
        ):
            with suppress(RowError):
                self._parsed[text] = structured(text, "a value")
                yield from self._leaves(self._parsed[text], depth)
                return
        yield text

    def _spelling(self, text: str, within: str) -> str:
        """Returns the text as it occurs `within`, plain or escaped as in JSON, or else ""."""
        self._num_searched += len(within)
        if self._num_searched > SEARCHED_CHARACTERS_MAX:
            return ""
        if text.strip() in within:
            return text.strip()
        escaped = json.dumps(text, ensure_ascii=False)
        return escaped if escaped in within else ""


def _is_among(value: JsonValue, kept: Collection[str]) -> bool:
    """Returns whether all content is kept unchanged, which is usual and quick to tell."""
    if isinstance(value, str):
        return value in kept
    if isinstance(value, dict):
        return all(_is_among(item, kept) or _is_structure(key, item) for key, item in value.items())
    if isinstance(value, list):
        return all(_is_among(item, kept) for item in value)
    return value is None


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
    if key in _STRUCTURE:
        return not isinstance(value, list | dict) and " " not in str(value)
    is_thought_flag = key == "thought" and isinstance(value, bool)
    is_mark = mark_meaning(key) is not None and truth(value) is not None
    return is_thought_flag or is_mark


def _texts(value: JsonValue) -> Iterator[str]:
    if isinstance(value, str):
        yield value
    elif isinstance(value, list | dict):
        for item in value.values() if isinstance(value, dict) else value:
            yield from _texts(item)
    elif value is not None:
        yield as_text(value, "a value")
