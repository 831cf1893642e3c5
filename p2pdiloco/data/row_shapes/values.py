"""Checks that the cells which a row is learnt from hold text, and gives classes their names."""

import re
from collections.abc import Collection, Iterable, Iterator, Mapping

from pydantic import JsonValue

from p2pdiloco.data.cells import ClassNumber, NoText, Unformatted
from p2pdiloco.data.chat.conversations import holds_messages
from p2pdiloco.data.limits import RowError
from p2pdiloco.data.paths import shown
from p2pdiloco.data.records import Conversation

CLASS_NUMBERS = (
    "classes are learnt as numbers, although the data has names for them "
    "(data.class_names = true learns the names)"
)

_MISSING = re.compile(
    r"nan|NaN|NaT|<NA>|null|NULL|\\N|(\[object Object\],?)+"
    r"|#(N/A|NV|NAME\?|DIV/0!|[A-Z]{3,8}!)|Err:\d{3}"
)
"""Matches what programs write for a missing value. "None" and "NA" are usual classes."""
_A_MISSING_VALUE = (
    "a missing value, such as NaN, NULL or #N/A (to learn it as text, add --nan-is-text or set "
    "data.nan_is_text)"
)

_LOOKS = {
    "a missing value, such as NaN or NULL": r"(nan|NaN|NaT|<NA>|null|NULL|-?inf|\\N)\Z",
    "a spreadsheet's error value, such as #N/A": (
        r"(#(N/A|NV|NAME\?|DIV/0!|[A-Z]{3,8}!|#{4,})|Err:\d{3})\Z"
    ),
    "a picture or other binary data": (
        r"""b(['"]).*\1\Z|\{['"]bytes['"]: |data:\w+/[\w.+-]+;base64,|iVBORw0KGgo|/9j/4"""
        r"|=(_xlfn\.)?DISPIMG\(|[^\0]*+\0"
    ),
    "the name of a picture or recording": r"\S{1,300}\.(?i:png|jpe?g|gif|webp|wav|mp[34]|flac)\Z",
    "a program's placeholder, such as [object Object]": (
        r"(\[object Object\],?)+\Z|System\.[\w.]+\[\]\Z|<[\w.]+ [^\n]{0,200} at 0x[0-9A-Fa-f]+>\Z"
    ),
}
"""Patterns of what programs write in place of a value. Such a text may be intended, so it is still
learnt, with a warning."""
_PATTERNS = {looks: re.compile(pattern) for looks, pattern in _LOOKS.items()}


def value_warnings(
    cells: Mapping[str, JsonValue],
    used: Iterable[str],
    required: Collection[str],
    *,
    nan_is_text: bool,
) -> Iterator[str]:
    """Yields warnings about the cells of the `used` columns.

    Raises RowError if a cell cannot be learnt, unless it counts as empty and its column is not
    `required`. With `nan_is_text`, no text counts as a missing value.
    """
    for name in used:
        cell = cells[name]
        if isinstance(cell, NoText):
            problem = f"column {shown(name)} holds {cell.content}"
            if cell or name in required:
                raise RowError(problem)
            yield f"{problem}, and counts as empty"
        elif name in required and isinstance(cell, str) and _MISSING.fullmatch(cell.strip()):
            if not nan_is_text:
                raise RowError(f"column {shown(name)} holds {_A_MISSING_VALUE}")
        elif not holds_messages(cell):
            for value in _leaves(cell):
                warning = _warning(value, name)
                if warning:
                    yield warning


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
    """Yields the single values inside a value.

    A null in a list is a missing label. It is yielded as "null", so that it gets a warning.
    """
    if isinstance(value, dict):
        for item in value.values():
            yield from _leaves(item)
    elif isinstance(value, list):
        for item in value:
            if item is None:
                yield "null"
            else:
                yield from _leaves(item)
    else:
        yield value


def _warning(value: JsonValue, column: str) -> str | None:
    """Returns the warning about one value, if any. Raises RowError for a number without a class."""
    match value:
        case ClassNumber(name=None):
            raise RowError(f"column {shown(column)} has no class, but a number such as -1")
        case ClassNumber():
            return CLASS_NUMBERS
        case Unformatted():
            code = shown(value.code[:60])
            return f"column {shown(column)} is learnt without its number format, {code}"
        case str():
            for looks, pattern in _PATTERNS.items():
                if pattern.match(value):
                    return f"column {shown(column)} seems to hold {looks}, which is learnt as text"
    return None
