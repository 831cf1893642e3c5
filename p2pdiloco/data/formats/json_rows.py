"""Reads rows from JSON Lines and from JSON, holding about one row at a time.

A top-level value is a row, an array of rows, or a wrapper such as {"train": [rows]}.

The rows of a wrapper are the lists under its keys. A key may name the split of its rows. An
object counts as a row if its keys are columns that `Shapes` recognizes.

All is parsed by the standard `json`: a line at a time, or else an item of an array at a time, so
that the file is never in memory whole. A streaming parser such as ijson would refuse the NaN that
Python writes, replace broken characters in silence, and name no line.
"""

import json
import re
from collections.abc import Iterable, Iterator
from itertools import chain, islice, pairwise, repeat
from typing import cast

from pydantic import JsonValue

from p2pdiloco.data.cells import JSON_DECODER, Row, column_name, json_problem, parse_json
from p2pdiloco.data.chat.conversations import holds_messages
from p2pdiloco.data.chat.turns import is_message
from p2pdiloco.data.column_names import PASSAGES, PROMPTS
from p2pdiloco.data.formats.decoding import split_lines
from p2pdiloco.data.limits import ROW_CHARACTERS_MAX, TOO_LARGE, RowError, RowTooLargeError
from p2pdiloco.data.paths import shown
from p2pdiloco.data.records import DataReport
from p2pdiloco.data.row_shapes.nested_rows import has_subject, nests_rows
from p2pdiloco.data.row_shapes.rows import Shapes
from p2pdiloco.data.row_splits import InSplit
from p2pdiloco.errors import UserError
from p2pdiloco.files.splits import split_in, split_named

WHOLE_CHARACTERS_MAX = 1 << 20
"""The largest top-level object that is parsed whole. A larger one is streamed key by key, because
it may be a wrapper."""

KEYS_MAX = 1000
"""The most keys of an object that is read key by key, which is slow. No row has as many."""

TABLE_ROWS_MIN = 10
"""Where the columns need not be known, a list of this many objects is taken for a table."""

_JSON_START = re.compile(
    r"""[\s\[]*+\{\s*+("[^"\n]*+"|'\w+')\s*:|\s*+\[\s*+"(\\.|[^"\\\n])*+"\s*+,\s*+\""""
)
"""Matches `{"key":`, perhaps inside arrays, or the start of an array of strings."""
_NOT_BLANK = re.compile(r"[^\s\ufeff]")

_BARE_LIST = (
    "the line has a list of texts, which may be a chat or separate documents; write a chat as "
    "messages, with role and content, or each document as a row with the key text"
)

_RowInSplit = tuple[str | None, JsonValue]


def json_format(head: str, ending: str) -> str | None:
    """Returns "JSON Lines" or "JSON" for a text that begins with `head`, or None.

    `ending` is that of the file's name, or "" to judge by the content alone. The first 50 lines
    that are not blank decide.
    """
    lines = list(islice(filter(str.strip, head.split("\n")), 50))
    are_json = [_is_json_line(line) for line in lines]
    is_named = ending in (".jsonl", ".ndjson")
    if not (is_named or ending == ".json" or _JSON_START.match(head)):
        is_likely = 2 * sum(are_json) > len(lines) and ending != ".md"
        return "JSON Lines" if is_likely else None
    # Within one JSON value, two whole objects cannot follow each other without a comma.
    has_adjacent_objects = any(first and second for first, second in pairwise(are_json))
    if len(lines) > 1 and (are_json[0] or has_adjacent_objects):
        return "JSON Lines"
    return "JSON" if head.lstrip().startswith(("{", "[")) else "JSON Lines"


class JsonRows:
    """Finds the rows in one file's top-level values."""

    def __init__(self, shapes: Shapes, report: DataReport, place: str) -> None:
        self._shapes = shapes
        self._report = report
        self._place = place

    def from_lines(self, chunks: Iterable[str]) -> Iterator[Row]:
        """Yields the rows of JSON Lines. A line that is not valid JSON counts as one bad row."""
        for number, line in enumerate(split_lines(chunks, self._place), 1):
            text = line.strip().removesuffix(",")
            if not text:
                continue
            origin = f"{self._place}, line {number}"
            try:
                rows = self._unwrap(parse_json(text, "the line"), is_line=True)
            except RowError as error:
                yield origin, error
            else:
                yield from ((InSplit(origin, split), row) for split, row in rows)

    def from_values(self, chunks: Iterable[str]) -> Iterator[Row]:
        """Yields the rows of a JSON file.

        A syntax error ends the reading, because nothing marks where the next row begins. Before the
        first row, it is yielded as a bad row, so that the file may be skipped as not being data.
        After that, or for a row that is too large, UserError is raised.
        """
        cursor = _Cursor(chunks)
        number = 0
        try:
            for number, (split, row) in enumerate(self._rows(cursor), 1):
                yield InSplit(f"{self._place}, row {number}", split), row
        except (ValueError, RecursionError) as error:
            origin = f"{self._place}, line {cursor.line(error)}"
            cause = json_problem(error, "the file")
            if number or isinstance(error, RowTooLargeError):
                after = f"after row {number}, " if number else ""
                raise UserError(f"{origin}: {after}{cause}") from error
            yield origin, RowError(cause)

    def _rows(self, cursor: _Cursor) -> Iterator[_RowInSplit]:
        """Yields the rows of all top-level values, which may be separated by commas."""
        while first := cursor.peek():
            if first == "[":
                yield from _under("", self._rows_of_array(cursor))
            elif first == "{" and not cursor.fits(WHOLE_CHARACTERS_MAX):
                yield from self._rows_of_large_object(cursor)
            else:
                yield from self._unwrap(cursor.value())
            cursor.take(",")

    def _rows_of_array(self, cursor: _Cursor) -> Iterator[JsonValue]:
        """Yields each item of an array as a row. An array of chat messages is a single row."""
        first = cursor.first_items(1)
        if any(is_message(item) and not self._is_row(item) for item in first):
            yield cursor.rest_of_array(first)
        else:
            yield from chain(first, cursor.items())

    def _rows_of_large_object(self, cursor: _Cursor) -> Iterator[_RowInSplit]:
        """Yields rows as `_unwrap` does, but streams a wrapper's lists instead of loading them."""
        num_characters = 0
        is_wrapper = False
        fields: dict[str, JsonValue] = {}
        for number, key in enumerate(cursor.members(), 1):
            start = cursor.offset
            first = cursor.first_items(TABLE_ROWS_MIN) if cursor.peek() == "[" else []
            if not self._is_row(fields) and self._is_list_of_rows(key, first):
                is_wrapper = True
                yield from self._under_key(key, chain(first, cursor.items()))
            else:
                fields[key] = cursor.rest_of_array(first) if first else cursor.value()
                num_characters += len(key) + cursor.offset - start
            if num_characters > ROW_CHARACTERS_MAX:
                raise RowTooLargeError(TOO_LARGE)
            if number > KEYS_MAX:
                raise RowError(f"an object has more than {KEYS_MAX:,} keys; put rows in an array")
        if not is_wrapper or self._is_row(fields):
            yield from self._unwrap(fields)
        else:
            self._leave_out(list(fields))

    def _unwrap(self, value: JsonValue, *, is_line: bool = False) -> Iterable[_RowInSplit]:
        """Returns the rows of a parsed array or wrapper. Any other value is itself a row."""
        if isinstance(value, list) and value and self._is_row(value[0]):
            return _under("", [value] if is_message(value[0]) else value)
        if not isinstance(value, dict) or self._is_row(value):
            return [(None, value)]
        may_be_row = (is_line or has_subject(value)) and not any(map(split_named, value))
        if may_be_row and nests_rows(value, self._shapes):
            return [(None, value)]  # Its other keys belong to each of the rows in its list.
        lists = {
            key: items
            for key, items in value.items()
            if isinstance(items, list) and self._is_list_of_rows(key, items)
        }
        if not lists:
            return [(None, value)]
        firsts = (items[0] for items in lists.values())
        if is_line and not all(isinstance(item, dict) or holds_messages(item) for item in firsts):
            raise RowError(_BARE_LIST)
        self._leave_out([key for key in value if key not in lists])
        return chain(*(self._under_key(key, items) for key, items in lists.items()))

    def _leave_out(self, keys: list[str]) -> None:
        """Reports a wrapper's other keys, and refuses one that the rows may be the answers to."""
        for name in map(column_name, keys):
            if name in (*PROMPTS, *PASSAGES):
                raise UserError(
                    f"{self._place}: the items of a list would be learnt without the {name} beside "
                    "it; write one row for each, with all that the model should see"
                )
        if keys:
            names = shown(", ".join(keys)[:200])
            self._report.skip(f"keys beside the list of rows ({names})", self._place)

    def _under_key(self, key: str, rows: Iterable[JsonValue]) -> Iterator[_RowInSplit]:
        self._report.note_part("key", key[:100], split_in(key))
        return _under(key, rows)

    def _is_list_of_rows(self, key: str, items: list[JsonValue]) -> bool:
        """Returns whether a key's list holds rows, and is no cell or chat of a single row."""
        if not items or column_name(key) in self._shapes.columns or is_message(items[0]):
            return False
        is_table = isinstance(items[0], dict) and len(items) >= TABLE_ROWS_MIN
        is_named = key in ("data", "texts") or split_named(key) is not None
        return (is_table and self._shapes.takes_any) or is_named or self._is_row(items[0])

    def _is_row(self, value: JsonValue) -> bool:
        """Returns whether a value is an object whose keys match a shape."""
        return isinstance(value, dict) and bool(self._shapes.matching(value))


class _Cursor:
    """A position in a stream of JSON.

    The cursor steps through the outer brackets itself, and lets `json` parse the values inside.
    """

    def __init__(self, chunks: Iterable[str]) -> None:
        self._chunks = iter(chunks)
        self._buffer = ""
        self._index = 0
        self._dropped_characters = 0
        self._dropped_lines = 0

    @property
    def offset(self) -> int:
        """The number of characters from the start of the stream to this position."""
        return self._dropped_characters + self._index

    def line(self, error: Exception) -> int:
        """Returns the number of the line in which an error occurred."""
        index = error.pos if isinstance(error, json.JSONDecodeError) else self._index
        return self._dropped_lines + self._buffer.count("\n", 0, index) + 1

    def peek(self) -> str:
        """Moves to the next character that is not blank and returns it, or "" at the end."""
        while not (found := _NOT_BLANK.search(self._buffer, self._index)):
            self._index = len(self._buffer)
            if not self._read_more():
                return ""
        self._index = found.start()
        return found.group()

    def take(self, character: str) -> bool:
        """Consumes `character` if it comes next, and returns whether it did."""
        is_next = self.peek() == character
        if is_next:
            self._index += 1
        return is_next

    def fits(self, characters_max: int) -> bool:
        """Returns whether the next value has at most this many characters, without consuming it."""
        return self._parse(characters_max) is not None

    def value(self) -> JsonValue:
        """Consumes and returns the next value. Raises RowTooLargeError if it exceeds a row."""
        parsed = self._parse(ROW_CHARACTERS_MAX)
        if parsed is None:
            raise RowTooLargeError(TOO_LARGE)
        value, self._index = parsed
        return value

    def items(self) -> Iterator[JsonValue]:
        return (self.value() for _ in self._elements("[", "]"))

    def members(self) -> Iterator[str]:
        """Yields the keys of an object. The caller reads each value."""
        for _ in self._elements("{", "}"):
            # A key must be a string, so this raises the syntax error.
            if self.peek() != '"':
                self._expect('"')
            key = str(self.value())
            self._expect(":")
            yield key

    def first_items(self, count: int) -> list[JsonValue]:
        """Consumes and returns up to `count` first items of the next array.

        It then puts an opening bracket back, so that the remaining items are the next value. The
        caller must read that with `items` or `rest_of_array`.
        """
        self._expect("[")
        items: list[JsonValue] = []
        while len(items) < count and self.peek() != "]":
            items.append(self.value())
            if self.peek() != "]":
                self._expect(",")
        self._reset_buffer("[" + self._buffer[self._index :])
        self._dropped_characters -= 1
        return items

    def rest_of_array(self, first: list[JsonValue]) -> list[JsonValue]:
        """Consumes what `first_items` has left of an array, and returns the whole."""
        return first + cast(list[JsonValue], self.value())

    def _reset_buffer(self, text: str) -> None:
        """Drops what has been read, and continues at the beginning of `text`."""
        self._dropped_characters += self._index
        self._dropped_lines += self._buffer.count("\n", 0, self._index)
        self._buffer = text
        self._index = 0

    def _elements(self, opening: str, closing: str) -> Iterator[None]:
        """Consumes brackets and commas, and yields before each element for the caller to read."""
        self._expect(opening)
        while not self.take(closing):
            yield
            if self.peek() != closing:
                self._expect(",")

    def _expect(self, character: str) -> None:
        if not self.take(character):
            problem = f"Expecting '{character}'" if self.peek() else "it ends too early"
            raise json.JSONDecodeError(problem, self._buffer, self._index)

    def _parse(self, characters_max: int) -> tuple[JsonValue, int] | None:
        """Returns the next value and its end, or None if it is longer than `characters_max`."""
        self.peek()
        while True:
            is_too_long = len(self._buffer) - self._index > characters_max
            # Near the end of the buffer, a number, word or escape may have been cut in two.
            safe_end = len(self._buffer) - 16
            try:
                value, end = JSON_DECODER.raw_decode(self._buffer, self._index)
            except json.JSONDecodeError as error:
                is_cut = error.pos >= safe_end or error.msg.startswith("Unterminated")
                if is_cut and is_too_long:
                    return None
                if not (is_cut and self._read_more()):
                    raise
            else:
                if end - self._index > characters_max:
                    return None
                if end < safe_end or not self._read_more():
                    return value, end

    def _read_more(self) -> bool:
        """Doubles the buffer, so that parsing a long value again and again stays linear."""
        parts = []
        missing = len(self._buffer) - self._index
        while missing >= 0:
            chunk = next(self._chunks, None)
            if chunk is None:
                break
            parts.append(chunk)
            missing -= len(chunk)
        if parts:
            self._reset_buffer("".join([self._buffer[self._index :], *parts]))
        return bool(parts)


def _under(key: str, rows: Iterable[JsonValue]) -> Iterator[_RowInSplit]:
    """Pairs the rows with the split that their key names."""
    return zip(repeat(split_in(key)), rows)


def _is_json_line(line: str) -> bool:
    try:
        return "{" in line and isinstance(parse_json(line, "the line"), dict | list)
    except RowError:
        return False
