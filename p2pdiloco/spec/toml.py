"""Reads a run spec from TOML, and explains its errors.

A user writes a draft, to which the table `genesis` is added when the run is created. A recipe
later fills in the keys that a draft leaves out. It therefore matters which keys were given, even if
they have their default values.

This module also overrides single keys of a draft, and lists the differences between two specs.
"""

import difflib
import json
import re
import tomllib
from bisect import bisect_left
from collections.abc import Callable, Iterator, Mapping, Sequence
from copy import deepcopy
from pathlib import Path
from typing import Any, get_args

from pydantic import BaseModel, ValidationError

from p2pdiloco.display import escaped
from p2pdiloco.errors import UserError
from p2pdiloco.files.exclusions import private_name
from p2pdiloco.spec.model import VISION_PRESETS
from p2pdiloco.spec.run import RunSpec
from p2pdiloco.spec.section import AWAITS_RECIPE
from p2pdiloco.spec.task import task_traits

type Adapt = Callable[[dict[str, Any]], dict[str, Any]]
"""Takes the tables of a TOML text, which may be invalid, and returns those to validate."""

SPEC_BYTES_MAX = 1 << 20
"""The largest spec file. The signed spec must fit one message of this size."""

SPEC_NESTING_MAX = 32
"""The deepest nesting of tables and lists. The config of a model has about four levels."""

LINES_SHOWN_MAX = 20
"""The most mistakes whose line is quoted, because finding each line takes a pass over the file."""

_PATH_KEYS = (
    "model.checkpoint",
    "model.module",
    "data.paths",
    "data.eval_paths",
    "data.dataset",
    "data.tokenizer",
    "data.chat_template",
)
_OTHER_NAMES = {
    "lr": "inner.learning_rate",
    "per_device_train_batch_size": "inner.batch_size",
    "max_length": "data.sequence_length",
    "max_seq_length": "data.sequence_length",
    "cutoff_len": "data.sequence_length",
    "base_model": "model.checkpoint",
    "model_name": "model.checkpoint",
    "model_name_or_path": "model.checkpoint",
}
"""The names that other trainers use for our keys, so that an error can suggest ours."""
# One repetition is a dot and a part of the key, which is bare, in double or in single quotes.
_DEEP_KEY = re.compile(
    rf"""(\.[ \t]*+([\w-]++|"(\\.|[^"\\\n])*+"|'[^'\n]*+')[ \t]*+){{{SPEC_NESTING_MAX}}}"""
)
"""Matches a dotted key with too many parts. Such a key is refused before parsing, which would take
quadratic time and memory."""


LINE_CHARACTERS_MAX = 160
"""The most characters of a line that are quoted in a message or searched for a cause."""

_BACKSLASHES = "in double quotes a backslash begins an escape; write paths with / in its place"

_KEY = r"""[\w"'-][\w"'. \t-]*+"""
_STATEMENT = re.compile(rf"\s*+(?:\[\[?\s*+(?P<table>{_KEY})\]\]?\s*+(?:#|$)|(?P<key>{_KEY})=)")
"""Matches a line that is a heading, `[table]` or `[[table]]`, or that begins with `key =`."""
_STRING_OR_COMMENT = re.compile(r""""(?:\\.|[^"\\\n])*+"|'[^'\n]*+'|#.*""")
"""Matches a string in double quotes, a string in single quotes, or a comment."""

_CAUSES_IN_ERROR = {
    "Cannot overwrite": "the key is set twice; remove one",
    "Cannot declare": "the table is begun twice; put its keys under one heading",
    "Unescaped|Invalid hex|Escaped character": _BACKSLASHES,
}
"""Likely causes, by a pattern for the start of tomllib's error message."""
# These patterns see the line without its comment, and with § in place of each complete string. Any
# quote that remains is therefore unmatched.
_CAUSES_IN_LINE = {
    "^\\s*```": "remove the lines with ``` around the spec",
    "[\u2018-\u201f\xab\xbb]": 'replace the typographic quotes with straight ones (")',
    "[\xa0\u2000-\u200b\u202f\u3000\ufeff]": "replace the no-break or invisible space",
    r"^\s*\{": "a spec is TOML, not JSON; `p2pdiloco new` writes one",
    r"^\s*(//|;)|\s(//|;)|;$": "a comment begins with #, and a line needs no semicolon",
    r"\\": _BACKSLASHES,
    "[\"']": "a quote is not closed, or one inside the text needs a backslash",
    r"^\s*[\w.§-]+\s*:": "write key = value, with = in place of the colon, and a table as [name]",
    r"^\s*\[[^\]]*$": "the table's name lacks its ]",
    r"^\s*\w+( +\w+)+\s*=": "write the key with _ in place of blanks",
    r"^[^=\[\]§]*$": "write key = value, or begin a comment with #",
    r"=\s*$": "the value is missing",
    r"=\s*(True|False|TRUE|FALSE|yes|no)\s*$": "write true or false, in lower case",
    r"=\s*(None|null)\s*$": "there is no empty value; remove the line",
    r"=\s*(-?[\d.][\d,. ]*[kKMB%]?)\s*$": "write numbers such as 0.5, 1e-4 or 1_000_000",
    r"§\s+§|^\s*§\s*$": "a comma is missing between the items of a list",
    r"=\s*§\s*,": "put several values in [ ], and no comma after a single one",
    r"=[\s\[§,]*+(?!true|false)([^\W\d]|[/~]|\.[./])": 'put text in quotes, as in key = "text"',
}
"""Likely causes, by a pattern for the faulty line. The first match counts."""


def read_spec_file(path: Path, adapt: Adapt = dict) -> RunSpec:
    """Reads a draft from a TOML file.

    Raises a UserError that names the file, the key, what was expected and what was found.
    """
    return parse_spec(_text_of(path), str(path), adapt)


def parse_spec(text: str, source: str, adapt: Adapt = dict) -> RunSpec:
    """Parses a draft from TOML text. `source` is the name of that text in error messages."""
    return _draft_of(adapt(_parse_toml(text, source)), source, text)


def read_tables(path: Path) -> dict[str, Any]:
    """Returns the tables of a spec file without validating them. Raises UserError."""
    return _parse_toml(_text_of(path), str(path))


def with_keys(draft: RunSpec, keys: Mapping[str, Any], source: str) -> RunSpec:
    """Returns the draft as if its file also had these keys, which are given as `table.key`.

    A value of None removes the key.
    """
    values = _given_values(draft)
    for key, value in keys.items():
        *path, name = key.split(".")
        table = values
        for part in path:
            table = table.setdefault(part, {})
            if not isinstance(table, dict):
                raise UserError(f"{source}: {key}: unknown key; {part} is no table")
        table[name] = value
        if value is None:
            del table[name]
    return _draft_of(values, source, "")


def differences(
    one: RunSpec, other: RunSpec, names: tuple[str, str] = ("ours", "theirs")
) -> list[str]:
    """Returns one sentence for each key in which the two specs differ."""
    ours = flatten(one.model_dump(mode="json"))
    theirs = flatten(other.model_dump(mode="json"))
    return [
        f"{key}: {names[0]} {_shown(ours.get(key))}, {names[1]} {_shown(theirs.get(key))}"
        for key in sorted(ours.keys() | theirs.keys())
        if ours.get(key) != theirs.get(key)
    ]


def describe_errors(error: ValidationError, source: str, text: str = "") -> str:
    """Describes each mistake on one line: the key, what was expected and found, and a likely cause.

    The first `LINES_SHOWN_MAX` mistakes are each followed by their line of the TOML `text`.
    """
    lines = []
    for index, item in enumerate(error.errors()):
        # A validator's error may point at a whole table, so its message helps to find the line.
        about = item["msg"] if item["type"] == "value_error" else ""
        line = _key_line(text, item["loc"], about) if index < LINES_SHOWN_MAX else ""
        lines.append(f"{source}: {_describe_error(dict(item))}{line}")
    return "\n".join(lines)


def flatten(values: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
    """Turns nested tables into one dictionary whose keys have the form `table.key`."""
    flat: dict[str, Any] = {}
    for key, value in values.items():
        if isinstance(value, dict):
            flat.update(flatten(value, f"{prefix}{key}."))
        else:
            flat[prefix + key] = value
    return flat


def _text_of(path: Path) -> str:
    """Returns the text of a spec file with plain line breaks. Raises UserError."""
    try:
        with path.open("rb") as file:
            content = file.read(SPEC_BYTES_MAX + 1)
    except FileNotFoundError:
        raise UserError(
            f"{path}: no such file; `p2pdiloco new {path}` writes a commented one"
        ) from None
    except OSError as error:
        raise UserError(f"{path}: cannot be read: {error.strerror}") from error
    if len(content) > SPEC_BYTES_MAX:
        raise UserError(
            f"{path}: a run spec has at most {SPEC_BYTES_MAX:,} bytes; name the TOML file that "
            "`p2pdiloco new` wrote"
        )
    try:
        text = content.decode(json.detect_encoding(content))
    except UnicodeDecodeError as error:
        line = content.count(b"\n", 0, error.start) + 1
        raise UserError(
            f"{path}: line {line} cannot be read as UTF-8 text; save the file as UTF-8"
        ) from error
    text = text.lstrip("\ufeff")  # the byte order mark
    return re.sub("\r\n?", "\n", text)


def _given_values(section: BaseModel) -> dict[str, Any]:
    """Returns the keys that a table sets explicitly, as nested dictionaries.

    Unlike `model_dump`, this keeps a key that is set to its default, which overrides a recipe.
    """
    return {
        key: _given_values(value) if isinstance(value, BaseModel) else deepcopy(value)
        for key, value in section
        if key in section.model_fields_set and value is not None
    }


def _draft_of(values: dict[str, Any], source: str, text: str) -> RunSpec:
    """Validates parsed values as a draft. `text` is their TOML, from which errors quote lines."""
    _check_paths(values, source, text)
    data = values.get("data")
    if isinstance(data, dict):
        _complete_data(data)
    # A task that classifies images needs another default model than the others.
    if task_traits(str(values.get("task"))).classifies_images:
        values.setdefault("model", {"preset": VISION_PRESETS[0]})
    if "genesis" in values:
        raise UserError(
            f"{source}: genesis: written by `p2pdiloco bootstrap`, not by hand; remove the table"
            + _key_line(text, ["genesis"])
        )
    # The recipe adjusts the missing keys to fit the given ones, so some checks must wait for it.
    try:
        # Strict mode accepts a list in place of a tuple only when it validates JSON.
        return RunSpec.model_validate_json(json.dumps(values, default=str), context=AWAITS_RECIPE)
    except ValidationError as error:
        raise UserError(describe_errors(error, source, text)) from error


def _parse_toml(text: str, source: str) -> dict[str, Any]:
    """Parses TOML of bounded depth. Raises UserError with advice on the likely mistake."""
    try:
        # None stands for a text that is nested too deeply.
        values = None if _DEEP_KEY.search(text) else tomllib.loads(text)
        json.dumps(values, default=str)  # Raises for an integer with thousands of digits.
    except RecursionError:
        values = None
    except ValueError as error:
        is_secret = private_name(Path(source).name) is not None
        advice = "; this is a key file, not a spec" if is_secret else _syntax_advice(text, error)
        raise UserError(f"{source}: not valid TOML: {error}{advice}") from error
    if values is None or _is_deeper(values, SPEC_NESTING_MAX):
        raise UserError(f"{source}: tables or lists are nested more than {SPEC_NESTING_MAX} deep")
    return values


def _is_deeper(value: object, levels: int) -> bool:
    if not isinstance(value, dict | list):
        return False
    items = value.values() if isinstance(value, dict) else value
    return levels == 0 or any(_is_deeper(item, levels - 1) for item in items)


def _check_paths(values: Mapping[str, Any], source: str, text: str) -> None:
    """Refuses a Windows path whose backslashes TOML has turned into tabs and line breaks."""
    flat = flatten(values)
    for key in _PATH_KEYS:
        value = flat.get(key)
        paths = value if isinstance(value, list) else [value]
        for path in paths:
            if isinstance(path, str) and re.search("[\0\b\t\n\f\r]", path):
                raise UserError(
                    f"{source}: {key}: {_shown(path)} has a control character: {_BACKSLASHES}"
                    + _key_line(text, key.split("."))
                )


def _complete_data(data: dict[str, Any]) -> None:
    """Wraps a single path in a list, and derives `source` if it is left out, both in place."""
    if isinstance(data.get("paths"), str):
        data["paths"] = [data["paths"]]
    if data.get("paths"):
        data.setdefault("source", "files")
    elif "dataset" in data:
        data.setdefault("source", "datasets")


def _describe_error(item: Mapping[str, Any]) -> str:
    location = item["loc"]
    key = ".".join(str(part) for part in location)
    if item["type"] == "extra_forbidden":
        return f"{key}: unknown key; {_nearest_keys(location)}"
    if item["type"] == "missing":
        return f"{key}: missing; add it"
    if key == "name" and item["type"] == "string_pattern_mismatch":
        example = "-".join(re.findall("[a-z0-9]+", item["input"].lower()))[:63] or "my-run"
        return (
            "name: expected 1 to 63 lower-case letters (a-z), digits and dashes, with no dash "
            f'first, such as "{example}", got {_shown(item["input"])}'
        )
    expected = item["msg"].removeprefix("Value error, ")
    if item["type"] == "value_error":
        return f"{key}: {expected}" if key else expected
    expected = expected.removeprefix("Input should be ").removeprefix("String should ")
    return f"{key}: expected {expected}, got {_shown(item['input'])}{_likely_cause(item)}"


def _likely_cause(item: Mapping[str, Any]) -> str:
    """Returns advice for a value of the wrong type, to append to a message, or an empty string."""
    match item["type"], item["input"]:
        # A number was written in quotes, such as "1_000" or "3e-4".
        case "int_type" | "float_type", str(text) if re.fullmatch(r"[-+]?[\d_.]+(e-?\d+)?", text):
            return "; write it without quotes"
        case "int_type", float(number) if number.is_integer():
            return f"; write it as {int(number)}"
        case "bool_type", _:
            return "; write true or false, without quotes"
        case "string_type", int() | float():
            return "; put it in quotes"
        case "tuple_type", str() | int() | float():
            return "; put it in [ ]"
        # A table was given a plain value, as in `model = "name"`.
        case "model_type", _ if len(item["loc"]) == 1:
            keys = ", ".join(_section_at(item["loc"]).model_fields)
            return f"; write [{item['loc'][0]}] on a line of its own, and below it keys of: {keys}"
    return ""


def _nearest_keys(location: tuple[str | int, ...]) -> str:
    """Returns advice on an unknown key: a similar key, the right table, or else all known keys."""
    table = location[:-1]
    name = str(location[-1])
    known = sorted(_section_at(table).model_fields)
    if table and name in RunSpec.model_fields and not _section_type(RunSpec, name):
        return "if it is meant for the whole run, move it above the first [table]"
    if name in _OTHER_NAMES:
        return f"did you mean {_OTHER_NAMES[name]}?"
    similar = difflib.get_close_matches(name, known, n=1)
    if similar:
        return f"did you mean {similar[0]}?"
    elsewhere = [path for path in _all_keys() if path.split(".")[-1] == name]
    if elsewhere:
        return f"did you mean {' or '.join(elsewhere)}?"
    return f"known here: {', '.join(known)}"


def _section_at(table: tuple[str | int, ...]) -> type[BaseModel]:
    """Returns the class of the innermost table on this path of keys."""
    section: type[BaseModel] = RunSpec
    for part in table:
        section = _section_type(section, str(part)) or section
    return section


def _section_type(section: type[BaseModel], name: str) -> type[BaseModel] | None:
    """Returns the model of a sub-table, or None for any other key or a list index."""
    field = section.model_fields.get(name)
    annotation = field.annotation if field else None
    for candidate in (annotation, *get_args(annotation)):
        if isinstance(candidate, type) and issubclass(candidate, BaseModel):
            return candidate
    return None


def _all_keys() -> list[str]:
    keys = []
    for name in RunSpec.model_fields:
        section = _section_type(RunSpec, name)
        if section:
            keys += [f"{name}.{key}" for key in section.model_fields]
        else:
            keys.append(name)
    return keys


def _shown(value: object) -> str:
    text = json.dumps(value, default=str)
    return text if len(text) <= 60 else text[:57] + "..."


def _key_line(text: str, location: Sequence[str | int], about: str = "") -> str:
    """Quotes the line of the key at `location`, to append to a message, or returns an empty string.

    It prefers a key below `location` that the message `about` mentions, then `location` itself, and
    then the tables around it. For an empty `location`, a dotted name in the message beats a single
    word, which may be plain English.

    Neither tomllib nor tomlkit reports the position of a key, so the lines are scanned.
    """
    lines = text.split("\n")
    path = tuple(map(str, location))
    first_lines: dict[tuple[str, ...], int] = {}
    for key, index in _keys_with_lines(lines):
        first_lines.setdefault(key, index)
    mentioned = [(*path, *name.split(".")) for name in re.findall(r"\w+(?:\.\w+)*", about)]
    mentioned_in_tables = [key for key in mentioned if path or len(key) > 1]
    enclosing = [path[:length] for length in range(len(path), 0, -1)]
    for key in mentioned_in_tables + enclosing + mentioned:
        if key in first_lines:
            return _quoted_line(lines, first_lines[key])
    return ""


def _syntax_advice(text: str, error: ValueError) -> str:
    """Returns the likely cause of tomllib's error and the faulty line, to append to a message."""
    if not isinstance(error, tomllib.TOMLDecodeError):
        return ""
    lines = text.rstrip().split("\n")
    index = min(error.lineno, len(lines)) - 1
    is_at_end = error.pos >= len(error.doc)
    first = _statement_start(lines, index)
    # A value from an earlier line is still open. It was never closed if the file ends here or a
    # new statement begins. Otherwise the mistake is inside the value, on this line.
    if first < index and (is_at_end or _STATEMENT.match(lines[index])):
        return f"; a bracket or quote that opens here is not closed{_quoted_line(lines, first)}"
    cause = _cause_of_syntax_error(lines[index], error.msg)
    advice = f"; {cause}" if cause else ""
    return advice + _quoted_line(lines, index)


def _cause_of_syntax_error(line: str, error: str) -> str | None:
    """Returns the likely cause of tomllib's error in this line, or None if none is recognized."""
    for pattern, cause in _CAUSES_IN_ERROR.items():
        if re.match(pattern, error):
            return cause
    masked = _STRING_OR_COMMENT.sub(
        lambda found: "" if found[0].startswith("#") else "§", line[:LINE_CHARACTERS_MAX]
    )
    for pattern, cause in _CAUSES_IN_LINE.items():
        if re.search(pattern, masked):
            return cause
    if masked.count("[") > masked.count("]") or masked.count("{") > masked.count("}"):
        return "a bracket is not closed"
    return None


def _keys_with_lines(lines: Sequence[str]) -> Iterator[tuple[tuple[str, ...], int]]:
    """Yields each table and key with the index of its line."""
    table: tuple[str, ...] = ()
    for index, line in enumerate(lines):
        found = _STATEMENT.match(line)
        if not found:
            continue
        dotted_name = found["table"] or found["key"]
        parts = tuple(part.strip(" \t\"'") for part in dotted_name.split("."))
        if found["table"]:
            table = parts
            yield table, index
        else:
            yield (*table, *parts), index


def _statement_start(lines: Sequence[str], index: int) -> int:
    """Returns the line that begins a value still open at line `index`, or else `index` itself.

    That is the last statement before which the file still parses, and bisection finds it.
    """
    starts = [i for i in range(index) if _STATEMENT.match(lines[i])] + [index]

    def follows_mistake(start: int) -> bool:
        try:
            tomllib.loads("\n".join(lines[:start]))
        except ValueError, RecursionError:
            return True
        return False

    first_after_mistake = bisect_left(starts, True, key=follows_mistake)
    return starts[max(0, first_after_mistake - 1)]


def _quoted_line(lines: Sequence[str], index: int) -> str:
    line = lines[index].strip(" \t\r").expandtabs(1)
    start = escaped(line[:LINE_CHARACTERS_MAX])
    ellipsis = " ..." if len(line) > LINE_CHARACTERS_MAX else ""
    return f"\n  line {index + 1}: {start}{ellipsis}"
