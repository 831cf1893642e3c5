"""Checks and converts single values of a row.

What a file says about a value beyond JSON's types travels with it, in a subclass of its type. It
matters only if the value's column is learnt, which `values.py` checks.
"""

import json
import math
import re
from decimal import Decimal
from typing import Self

from pydantic import JsonValue

from p2pdiloco.data.limits import NESTING_MAX, TOO_DEEP, RowError

Row = tuple[str, JsonValue | RowError]
"""A row's location, and its value or the reason why it could not be parsed."""

NAME_CHARACTERS_MAX = 500
"""A report keeps this much of a column's name. Those of a form are whole questions."""

_SURROGATE = re.compile("[\ud800-\udfff]")


class NoText(str):
    """Stands for a cell that holds no text. It is empty where the cell counts as a gap."""

    content: str
    """What the cell holds, as in "an error value"."""

    def __new__(cls, stand_in: str, content: str = "") -> Self:
        cell = super().__new__(cls, stand_in)
        cell.content = content
        return cell


class Binary(NoText):
    """Stands for a cell of binary data, which it keeps for a reader of pictures."""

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
    """The number of a class in a column that has names for its classes."""

    name: str | None
    """None for a number without a class, such as the -1 of an unlabelled row."""

    def __new__(cls, number: int, name: str | None = None) -> Self:
        cell = super().__new__(cls, number)
        cell.name = name
        return cell


def _json_float(text: str) -> float:
    return WrittenNumber(text) if text.endswith("0") and "e" not in text.lower() else float(text)


def _without_duplicates(pairs: list[tuple[str, JsonValue]]) -> dict[str, JsonValue]:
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
"""A lenient decoder: it accepts raw tabs in strings, and reads NaN, pandas' gap, as null."""


def parse_json(text: str, what: str) -> JsonValue:
    try:
        value: JsonValue = JSON_DECODER.decode(text)
    except (ValueError, RecursionError) as error:
        raise RowError(json_problem(error, what)) from error
    return value


def json_problem(error: ValueError | RecursionError, what: str) -> str:
    if isinstance(error, json.JSONDecodeError):
        return (
            f"{what} is not valid JSON ({error.msg.removesuffix(' at').removesuffix(' starting')})"
        )
    if isinstance(error, RecursionError):
        return TOO_DEEP
    return str(error) if isinstance(error, RowError) else "a number has too many digits"


def structured(value: JsonValue, what: str) -> JsonValue:
    """Returns a list or object, which a table may hold as a string of JSON."""
    if isinstance(value, str):
        value = parse_json(value, what) if value.strip() else None
        check_value(value)
    return value


def check_value(value: object, depth: int = 1) -> None:
    """Refuses deep nesting, broken characters and types that JSON does not have."""
    if isinstance(value, str):
        if not value.isascii() and _SURROGATE.search(value):
            raise RowError("the text has half of a Unicode character (a lone surrogate)")
    elif isinstance(value, list | dict):
        if depth > NESTING_MAX:
            raise RowError(TOO_DEEP)
        for item in (*value, *value.values()) if isinstance(value, dict) else value:
            check_value(item, depth + 1)
    elif not (value is None or isinstance(value, int | float)):
        raise RowError(f"a value is of type {type(value).__name__}, not text")


def as_text(value: JsonValue, what: str) -> str:
    """Returns a string as it is, a number or truth value written out, and "" for a gap."""
    if isinstance(value, list | dict):
        raise RowError(
            f"{what} is {'a list' if isinstance(value, list) else 'an object'}, not text"
        )
    if isinstance(value, WrittenNumber):
        return value.text
    if isinstance(value, float):
        return format(Decimal(repr(value)), "f") if math.isfinite(value) else ""
    return json.dumps(value) if isinstance(value, int) else value or ""


def as_stored(value: JsonValue) -> JsonValue:
    """Returns a value without the number format of its cell."""
    return value.stored if isinstance(value, Formatted) else value


def abridged(name: str, length: int = 60) -> str:
    """Cuts the middle out of a long name. Similar names tend to differ at one of their ends."""
    kept = (length - len("...")) // 2
    return name if len(name) <= length else f"{name[:kept]}...{name[-kept:]}"


def column_name(name: str) -> str:
    """Returns the form in which the names of columns are compared."""
    return "_".join(name.strip("\ufeff\u200b").lower().split())


def is_blank(value: JsonValue) -> bool:
    return value is None or value == [] or (isinstance(value, str) and not value.strip())


def take(fields: dict[str, JsonValue], *keys: str) -> JsonValue:
    """Removes the first of the keys that is there, and returns its value."""
    return next((fields.pop(key) for key in keys if key in fields), None)
