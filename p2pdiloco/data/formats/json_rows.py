"""Reads rows from JSON Lines and from JSON, holding about one row at a time.

A top-level value is a row, an array of rows, or a wrapper such as {"train": [rows]}.

The rows of a wrapper are the lists under its keys. A key may name the split of its rows. An
object counts as a row if its keys are columns that `Shapes` recognizes.

JSON Lines are parsed line by line. Other JSON goes through a `_Cursor`, which parses one item of an
array at a time, so that the file is never in memory whole.
"""

import json
import re
from collections.abc import Iterable, Iterator
from itertools import chain, islice, pairwise, repeat

from pydantic import JsonValue

from p2pdiloco.data.cells import JSON_DECODER, Row, column_name, json_problem, parse_json
from p2pdiloco.data.chat.conversations import holds_messages
from p2pdiloco.data.chat.turns import is_message
from p2pdiloco.data.column_names import PASSAGES, PROMPTS
from p2pdiloco.data.formats.decoding import split_lines
from p2pdiloco.data.limits import ROW_CHARACTERS_MAX, TOO_LARGE, RowError, RowTooLargeError
from p2pdiloco.data.paths import shown
from p2pdiloco.data.records import Change, DataReport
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

_JSON_START = re.compile(
    r"""[\s\[]*+\{\s*+("[^"\n]*+"|'\w+')\s*:|\s*+\[\s*+"(\\.|[^"\\\n])*+"\s*+,\s*+\""""
)
"""Matches `{"key":`, perhaps inside arrays, or the start of an array of strings."""
_NOT_BLANK = re.compile(r"[^\s\ufeff]")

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
            # A byte order mark and a trailing comma are tolerated on every line.
            text = line.lstrip("\ufeff").strip().removesuffix(",")
            if not text:
                continue
            origin = f"{self._place}, line {number}"
            try:
                value = parse_json(text, "the line")
            except RowError as error:
                yield origin, error
            else:
                rows = self._unwrap(value, is_line=True)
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

    def _rows(self, cursor: "_Cursor") -> Iterator[_RowInSplit]:
        """Yields the rows of all top-level values, which may be separated by commas."""
        while first := cursor.peek():
            if first == "[":
                yield from _under("", self._rows_of_array(cursor))
            elif first == "{" and not cursor.fits(WHOLE_CHARACTERS_MAX):
                yield from self._rows_of_large_object(cursor)
            else:
                yield from self._unwrap(cursor.value())
            cursor.take(",")

    def _rows_of_array(self, cursor: "_Cursor") -> Iterator[JsonValue]:
        """Yields each item of an array as a row. An array of chat messages is a single row."""
        if any(is_message(item) and not self._is_row(item) for item in cursor.peek_item()):
            yield cursor.value()
        else:
            yield from cursor.items()

    def _rows_of_large_object(self, cursor: "_Cursor") -> Iterator[_RowInSplit]:
        """Yields rows as `_unwrap` does, but streams a wrapper's lists instead of loading them."""
        num_characters = 0
        is_wrapper = False
        fields: dict[str, JsonValue] = {}
        for number, key in enumerate(cursor.members(), 1):
            start = cursor.offset
            if not self._is_row(fields) and self._is_at_list_of_rows(key, cursor):
                is_wrapper = True
                self._note_unwrapped(key, cursor.peek_item()[0])
                yield from self._under_key(key, cursor.items())
            else:
                fields[key] = cursor.value()
                num_characters += len(key) + cursor.offset - start
            if num_characters > ROW_CHARACTERS_MAX:
                raise RowTooLargeError(TOO_LARGE)
            if number > KEYS_MAX:
                raise RowError(f"an object has more than {KEYS_MAX:,} keys; put rows in an array")
        if not is_wrapper or self._is_row(fields):
            yield from self._unwrap(fields)
        else:
            self._report_unused(list(fields))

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
        self._report_unused([key for key in value if key not in lists])
        for key, items in lists.items():
            self._note_unwrapped(key, items[0])
        return chain(*(self._under_key(key, items) for key, items in lists.items()))

    def _note_unwrapped(self, key: str, first_item: JsonValue) -> None:
        """Notes that a list is taken for rows, unless its items show that by their own form."""
        if isinstance(first_item, dict) or holds_messages(first_item):
            return
        change = Change(
            f"each item of the list {shown(key[:60])} is read as a row of its own (if the items "
            "are the turns of a chat, convert them to a list messages, with role and content)"
        )
        self._report.note([change], self._place)

    def _report_unused(self, keys: list[str]) -> None:
        if keys:
            names = shown(", ".join(keys)[:200])
            self._report.skip(f"keys beside the list of rows ({names})", self._place)
        for name in map(column_name, keys):
            if name in (*PROMPTS, *PASSAGES):
                self._report.warn(
                    f"the items of a list are learnt without the {name} beside it; write one row "
                    "for each, with all that the model should see",
                    self._place,
                )

    def _under_key(self, key: str, rows: Iterable[JsonValue]) -> Iterator[_RowInSplit]:
        self._report.note_part("key", key[:100], split_in(key))
        return _under(key, rows)

    def _is_list_of_rows(self, key: str, items: list[JsonValue]) -> bool:
        """Returns whether a key's list holds rows, judging by the key and the list's `items`."""
        if not items or self._is_cell(key, items[0]):
            return False
        # Where the columns need not be known, ten or more objects are taken for a table.
        is_table = self._may_be_row(items[0]) and len(items) > 9
        is_named = key in ("data", "texts") or split_named(key) is not None
        return is_table or is_named or self._is_row(items[0])

    def _is_at_list_of_rows(self, key: str, cursor: "_Cursor") -> bool:
        """Returns whether the cursor's next value is a list of rows that should be streamed."""
        start = cursor.peek_item()
        if not start or self._is_cell(key, start[0]):
            return False
        if self._is_list_of_rows(key, start):
            return True
        # The items cannot be counted ahead. A list that fits a row is judged once it is parsed.
        return self._may_be_row(start[0]) and not cursor.fits(ROW_CHARACTERS_MAX)

    def _is_cell(self, key: str, first_item: JsonValue) -> bool:
        """Returns whether a key's list belongs to one row, as a column or as a chat's messages."""
        return column_name(key) in self._shapes.columns or is_message(first_item)

    def _may_be_row(self, value: JsonValue) -> bool:
        """Returns whether a value is an object, and rows may have any columns."""
        return self._shapes.takes_any and isinstance(value, dict)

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

    def peek_item(self) -> list[JsonValue]:
        """Returns a list with the first item of the next array, or else []. Nothing is consumed."""
        if not self.take("["):
            return []
        parsed = None if self.peek() == "]" else self._parse(ROW_CHARACTERS_MAX)
        # Put the bracket back, since parsing may have dropped it from the buffer.
        self._reset_buffer("[" + self._buffer[self._index :])
        self._dropped_characters -= 1
        return [parsed[0]] if parsed else []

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
