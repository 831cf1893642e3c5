"""Checks and converts the cells of a row, for the readers of all file formats.

A file may say more about a value than JSON's types can express, such as its number format. The
value is then an instance of a subclass, which carries that information. The information matters
only if the value's column is learnt, and `values.py` checks it.
"""

import json
import math
import re
from decimal import Decimal
from functools import lru_cache
from typing import Self

from pydantic import JsonValue

from p2pdiloco.data.limits import NAMES_REMEMBERED, NESTING_MAX, TOO_DEEP, RowError

Row = tuple[str, JsonValue | RowError]
"""A row's location, and its value or the reason why it could not be parsed."""

NAME_CHARACTERS_MAX = 500
"""The most characters of a column's name that a report keeps. In a survey, the names of the columns
are whole questions."""

_SURROGATE = re.compile("[\ud800-\udfff]")


class NoText(str):
    """Stands in for a cell that holds no text.

    The string is empty if the cell counts as missing.
    """

    content: str
    """What the cell holds, as in "an error value"."""

    def __new__(cls, stand_in: str, content: str = "") -> Self:
        cell = super().__new__(cls, stand_in)
        cell.content = content
        return cell


class Binary(NoText):
    """Stands in for a cell of binary data, and keeps the bytes for the reader of pictures."""

    data: bytes

    def __new__(cls, data: bytes) -> Self:
        cell = super().__new__(cls, "binary data", "a picture or other binary data")
        cell.data = data
        return cell


class Unformatted(str):
    """The plain text of a cell whose number format, `code`, cannot be applied."""

    code: str

    def __new__(cls, text: str, code: str = "") -> Self:
        cell = super().__new__(cls, text)
        cell.code = code
        return cell


class Formatted(str):
    """A number in the format of its cell, such as "100%". `stored` is the plain number."""

    stored: str

    def __new__(cls, text: str, stored: str = "") -> Self:
        cell = super().__new__(cls, text)
        cell.stored = stored
        return cell


class WrittenNumber(float):
    """A number whose text Python would write differently, such as 19.90."""

    def __init__(self, text: str) -> None:
        self.text = text


class ClassNumber(int):
    """The number of a class, in a column whose file also records the names of the classes."""

    name: str | None
    """The name of the class, or None if the number has no class, like the -1 of an unlabelled
    row."""

    def __new__(cls, number: int, name: str | None = None) -> Self:
        cell = super().__new__(cls, number)
        cell.name = name
        return cell


def _json_float(text: str) -> float:
    """Parses a JSON float, and keeps its text if Python would drop trailing zeros."""
    if text.endswith("0") and "e" not in text.lower():
        return WrittenNumber(text)
    return float(text)


def _without_duplicates(pairs: list[tuple[str, JsonValue]]) -> dict[str, JsonValue]:
    """Builds a JSON object, and raises RowError if a key occurs twice with different values."""
    table = dict(pairs)
    if len(table) < len(pairs) and any(table[key] != value for key, value in pairs):
        raise RowError("a key occurs twice in one object")
    return table


JSON_DECODER = json.JSONDecoder(
    strict=False,
    object_pairs_hook=_without_duplicates,
    parse_float=_json_float,
    parse_constant=lambda _name: None,
)
"""A lenient decoder. It accepts raw tabs in strings, and reads NaN, which pandas writes for a
missing value, as null."""


def parse_json(text: str, what: str) -> JsonValue:
    """Parses JSON leniently, or raises RowError. `what` names the text in the error message."""
    try:
        value: JsonValue = JSON_DECODER.decode(text)
    except (ValueError, RecursionError) as error:
        raise RowError(json_problem(error, what)) from error
    return value


def json_problem(error: ValueError | RecursionError, what: str) -> str:
    """Returns the cause of a failure to parse JSON, in words for the user."""
    if isinstance(error, json.JSONDecodeError):
        cause = error.msg.removesuffix(" at").removesuffix(" starting")
        return f"{what} is not valid JSON ({cause})"
    if isinstance(error, RecursionError):
        return TOO_DEEP
    if isinstance(error, RowError):
        return str(error)
    return "a number has too many digits"


def structured(value: JsonValue, what: str) -> JsonValue:
    """Parses a string as JSON, since a table may store lists and objects as strings.

    A blank string gives None, and any other value is returned unchanged.
    """
    if isinstance(value, str):
        value = parse_json(value, what) if value.strip() else None
        check_value(value)
    return value


def check_value(value: object, depth: int = 1) -> None:
    """Raises RowError for deep nesting, broken characters and types that JSON does not have."""
    if isinstance(value, str):
        if not value.isascii() and _SURROGATE.search(value):
            raise RowError("the text has half of a Unicode character (a lone surrogate)")
    elif isinstance(value, list | dict):
        if depth > NESTING_MAX:
            raise RowError(TOO_DEEP)
        items = [*value, *value.values()] if isinstance(value, dict) else value
        for item in items:
            if not (isinstance(item, str) and item.isascii()):  # This spares most calls.
                check_value(item, depth + 1)
    elif not (value is None or isinstance(value, int | float)):
        raise RowError(f"a value is of type {type(value).__name__}, not text")


def as_text(value: JsonValue, what: str) -> str:
    """Returns a single value as text, or "" if it is missing. A list or object raises RowError."""
    if isinstance(value, list | dict):
        kind = "a list" if isinstance(value, list) else "an object"
        raise RowError(f"{what} is {kind}, not text")
    if isinstance(value, WrittenNumber):
        return value.text
    if isinstance(value, float):
        return format(Decimal(repr(value)), "f") if math.isfinite(value) else ""
    if isinstance(value, int):
        return json.dumps(value)
    return value or ""


def as_stored(value: JsonValue) -> JsonValue:
    """Returns a value without the number format of its cell."""
    return value.stored if isinstance(value, Formatted) else value


def abridged(name: str, length: int = 60) -> str:
    """Cuts the middle out of a long name. Similar names tend to differ at one of their ends."""
    kept = (length - len("...")) // 2
    return name if len(name) <= length else f"{name[:kept]}...{name[-kept:]}"


@lru_cache(NAMES_REMEMBERED)
def column_name(name: str) -> str:
    """Returns the form in which the names of columns are compared."""
    return "_".join(name.strip("\ufeff\u200b").lower().split())


def is_blank(value: JsonValue) -> bool:
    return value is None or value == [] or (isinstance(value, str) and not value.strip())


def take(fields: dict[str, JsonValue], *keys: str) -> JsonValue:
    """Removes the first of `keys` that `fields` has and returns its value, or else returns None."""
    for key in keys:
        if key in fields:
            return fields.pop(key)
    return None


def json_size(value: JsonValue | Exception) -> int:
    """Returns about the length of a value as JSON, where a picture counts with its bytes."""
    if isinstance(value, Binary):
        return len(value.data)
    if isinstance(value, dict):
        return sum(map(json_size, [*value, *value.values()]))
    if isinstance(value, list):
        return sum(map(json_size, value))
    return len(str(value)) + len('"", ')
