"""Infers a model's tool-call syntax by having its chat template render known probe calls.

The name, keys and values of such a call are made-up words, which can be found again in the rendered
text. Everything around them is the model's syntax, from which `CallSyntax` builds a parser for the
model's answers. A turn with two calls has this form:

    before  BODY  between  BODY  after

A body is a JSON object with name and arguments (Hermes, Qwen, Llama 3), a name followed by JSON
(Mistral), or a name followed by delimited keys and values (Qwen3-Coder, GLM). White space in the
delimiters may vary. The model's output is untrusted, so parsing is bounded and evaluates nothing.
"""

import json
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import takewhile
from typing import Protocol

from pydantic import JsonValue

CALLS_MAX = 64
"""The most calls in one answer, and the most attempts to parse a call. Each attempt may scan the
whole text."""
DEPTH_MAX = 32
"""The deepest nesting of arguments. It is far below Python's recursion limit, so all nodes agree on
which arguments are too deep."""

NAME = "fn73059"
KEY = "ka73059"
VALUE = "va73059"
OTHER_KEY = "kb73059"
OTHER_VALUE = "vb73059"
"""The probe call is NAME(KEY=VALUE, OTHER_KEY=OTHER_VALUE)."""

_PIECE = re.compile(r"<[^<>\s]+>|\[[A-Z_/]+\]|\w+|\S")
"""One piece of a delimiter: a tag like <tool_call> or [TOOL_CALLS], a word, or a single symbol."""
_WORD = r"([\w.\-]{1,128})"
"""Captures the name of a function or of an argument."""
_BARE_START = re.compile(r"\A\s*(?:<\|\w+\|>)?")
"""Llama 3 may put a special token before a call that has no other mark."""
_SPACE = re.compile(r"\s*")
_PYTHON_CONSTANTS: dict[str, JsonValue] = {"True": True, "False": False, "None": None}
"""Python's spellings, which are accepted for a bare value that is not JSON."""


@dataclass(frozen=True, slots=True)
class Call:
    name: str
    arguments: dict[str, JsonValue]

    @classmethod
    def checked(cls, name: object, arguments: object) -> Call:
        """Validates and returns a call.

        Raises ValueError unless `name` is a function name and `arguments` is an object that UTF-8
        JSON can represent.
        """
        if not (isinstance(name, str) and re.fullmatch(_WORD, name)):
            raise ValueError("a call needs the name of a function")
        if not isinstance(arguments, dict) or _is_too_deep(arguments):
            raise ValueError(f"arguments must be an object of at most {DEPTH_MAX} levels")
        # This is called only for its ValueError, on NaN, infinity or a lone surrogate.
        json.dumps(arguments, allow_nan=False, ensure_ascii=False).encode()
        return cls(name, arguments)


class _Body(Protocol):
    """A parser for the name and arguments of one call."""

    def read(self, text: str, start: int, tools: Sequence[JsonValue]) -> tuple[Call, int]:
        """Returns the call at `start` and the position of its end, or raises ValueError."""


class CallSyntax:
    """A parser for a model's tool calls, derived from two examples.

    `one` and `two` are assistant turns with one and two probe calls, without the header and the end
    token. `two` is None if a turn can have at most one call. Raises ValueError if the syntax is of
    no known kind.
    """

    def __init__(self, one: str, two: str | None) -> None:
        self._body, start = _body_of(one)
        _, end = self._body.read(one, start, ())
        self.mark = "".join(_PIECE.findall(one[:start])[:1])
        """Calls begin with this text. If it is empty, only a whole answer can be a call."""
        self._before = _pattern(one[:start]) if self.mark else _BARE_START
        self._after = _pattern(one[end:])
        # `_between` stays None if a turn can have only one call.
        self._between = None
        if two is not None and two.count(NAME) == 2:
            _, first_start = _body_of(two)
            _, first_end = self._body.read(two, first_start, ())
            _, gap_length = _body_of(two[first_end:])
            self._between = _pattern(two[first_end : first_end + gap_length])

    def read(self, text: str, tools: Sequence[JsonValue]) -> tuple[str, list[Call]]:
        """Returns the text around the calls, and the calls. A malformed call stays in the text."""
        calls: list[Call] = []
        around = ""
        # The text before `kept` has been added to `around`, or was a call.
        kept = 0
        position = 0
        for _ in range(CALLS_MAX):
            opening = self._before.search(text, position)
            num_calls_max = CALLS_MAX if self._between else 1
            if opening is None or len(calls) == num_calls_max:
                break
            found, end = self._block(text, opening.end(), tools, CALLS_MAX - len(calls))
            if found:
                calls += found
                around += text[kept : opening.start()]
                kept = end
            position = max(end, opening.start() + 1)
        return around + text[kept:], calls

    def _block(
        self, text: str, start: int, tools: Sequence[JsonValue], num_max: int
    ) -> tuple[list[Call], int]:
        """Returns the calls from `start` up to the last properly closed one, and their end."""
        calls: list[Call] = []
        num_closed = 0
        closed_at = start
        with suppress(ValueError, RecursionError):
            while len(calls) < num_max:
                call, end = self._body.read(text, _skip_space(text, start), tools)
                calls.append(call)
                if closing := _follows(self._after, text, end):
                    num_closed = len(calls)
                    closed_at = closing.end()
                gap = _follows(self._between, text, end) if self._between else None
                if gap is None:
                    break
                start = gap.end()
        return calls[:num_closed], closed_at


def without_shared_start(text: str, other: str) -> str:
    """Returns `text` without the leading tags, words and symbols that it shares with `other`."""
    pairs = zip(_PIECE.finditer(text), _PIECE.findall(other), strict=False)
    shared = [piece for piece, _ in takewhile(lambda pair: pair[0][0] == pair[1], pairs)]
    return text[shared[-1].end() :] if shared else text


@dataclass(frozen=True, slots=True)
class _JsonObject:
    """A call written as one JSON object, with the name and the arguments under these keys."""

    name_key: str
    arguments_key: str

    def read(self, text: str, start: int, tools: Sequence[JsonValue]) -> tuple[Call, int]:
        call, end = _json_object(text, start)
        return Call.checked(call.get(self.name_key), call.get(self.arguments_key)), end


@dataclass(frozen=True, slots=True)
class _NameAndJson:
    """A call written as a name, followed by the arguments as a JSON object."""

    name: re.Pattern[str]

    def read(self, text: str, start: int, tools: Sequence[JsonValue]) -> tuple[Call, int]:
        name = _required(self.name.match(text, start))
        arguments, end = _json_object(text, _skip_space(text, name.end()))
        return Call.checked(name[1], arguments), end


class _NameAndPairs:
    """A call written as a name, followed by tagged keys and values.

    Values are bare text, and the tool's schema tells which of them are JSON. An example is
    `<function=NAME><parameter=KEY>VALUE</parameter></function>`.
    """

    def __init__(self, probe: str) -> None:
        parts = re.split(f"{NAME}|{KEY}|{VALUE}|{OTHER_KEY}|{OTHER_VALUE}", probe)
        if len(parts) < 6:
            raise ValueError("it leaves out the arguments")
        after_name, after_key, after_value, _, after_last = parts[1:6]
        # The text after either value begins with what closes a value. After the first value, the
        # rest is what opens a key.
        before_key = without_shared_start(after_value, after_last)
        value_end = after_value.removesuffix(before_key)
        if not value_end.strip() or not before_key.strip():
            raise ValueError("it has no tags around an argument")
        self._name = re.compile(_WORD + _spaced(after_name.rpartition(before_key.strip())[0]))
        self._key = re.compile(rf"{_spaced(before_key)}\s*{_WORD}{_spaced(after_key)}")
        self._value_end = _pattern(value_end)
        self._padding = after_key[len(after_key.rstrip()) :], value_end[: _skip_space(value_end, 0)]
        """The white space that the template puts around a value, which is not part of it."""

    def read(self, text: str, start: int, tools: Sequence[JsonValue]) -> tuple[Call, int]:
        name = _required(self._name.match(text, start))
        schemas = _parameters_of(name[1], tools)
        end = name.end()
        arguments: dict[str, JsonValue] = {}
        while key := self._key.match(text, end):
            closing = _required(self._value_end.search(text, key.end()))
            value = text[key.end() : closing.start()]
            value = value.removeprefix(self._padding[0]).removesuffix(self._padding[1])
            arguments[key[1]] = _typed(value, schemas.get(key[1]))
            end = closing.end()
        return Call.checked(name[1], arguments), end


def _body_of(probe: str) -> tuple[_Body, int]:
    """Returns a parser for the first probe call in the text, and where that call's body starts."""
    name_at = probe.index(NAME)
    arguments: JsonValue = {KEY: VALUE, OTHER_KEY: OTHER_VALUE}
    for brace in re.finditer(r"\{", probe):
        with suppress(ValueError):
            found = _json_object(probe, brace.start())[0]
            if found == arguments and brace.start() > name_at:
                gap = probe[name_at + len(NAME) : brace.start()]
                return _NameAndJson(re.compile(_WORD + _spaced(gap))), name_at
            # `index` raises ValueError if this object is not the call, and the next brace is tried.
            keys = list(found)
            values = list(found.values())
            body = _JsonObject(keys[values.index(NAME)], keys[values.index(arguments)])
            return body, brace.start()
    return _NameAndPairs(probe), name_at


def _json_object(text: str, start: int) -> tuple[dict[str, JsonValue], int]:
    if not text.startswith("{", start):
        raise ValueError("expected a JSON object")
    # `strict=False` accepts control characters, such as raw line breaks, inside strings.
    return json.JSONDecoder(strict=False).raw_decode(text, start)


def _parameters_of(name: str, tools: Sequence[JsonValue]) -> Mapping[str, JsonValue]:
    for tool in tools:
        match tool.get("function", tool) if isinstance(tool, dict) else None:
            case {"name": found, "parameters": {"properties": dict(schemas)}} if found == name:
                return schemas
    return {}


def _typed(value: str, schema: JsonValue) -> JsonValue:
    """Parses a value as JSON, unless it is not valid JSON or the schema allows a string."""
    match schema:
        case {"type": "string"}:
            return value
        case {"type": list(kinds)} if "string" in kinds:
            return value
        # An option allows a string if it leaves the text "0" unparsed.
        case {"anyOf": list(options)} if any(_typed("0", each) == "0" for each in options):
            return value
    try:
        parsed: JsonValue = json.loads(value)
    except ValueError:
        return _PYTHON_CONSTANTS.get(value.strip(), value)
    return parsed


def _is_too_deep(value: JsonValue) -> bool:
    level = [value]
    for _ in range(DEPTH_MAX):
        lists = [list(each.values()) if isinstance(each, dict) else each for each in level]
        level = [item for each in lists if isinstance(each, list) for item in each]
    return bool(level)


def _spaced(delimiter: str) -> str:
    """Returns a regular expression for the delimiter, with any white space before its pieces."""
    return "".join(rf"\s*{re.escape(piece)}" for piece in _PIECE.findall(delimiter))


def _pattern(delimiter: str) -> re.Pattern[str]:
    """Compiles a delimiter.

    The pattern begins with a literal, so that a search through white space takes linear time.
    """
    return re.compile(_spaced(delimiter).removeprefix(r"\s*"))


def _follows(pattern: re.Pattern[str], text: str, position: int) -> re.Match[str] | None:
    return pattern.match(text, _skip_space(text, position))


def _skip_space(text: str, position: int) -> int:
    return _required(_SPACE.match(text, position)).end()


def _required(match: re.Match[str] | None) -> re.Match[str]:
    if match is None:
        raise ValueError("a delimiter is missing")
    return match
