"""Finds the line and the likely cause of a mistake in a TOML file.

Neither tomllib nor tomlkit reports the position of a key, so this module scans the lines. Its
results only add detail to error messages.
"""

import re
import tomllib
from bisect import bisect_left
from collections.abc import Iterator, Sequence

from p2pdiloco.display import escaped

LINE_CHARACTERS_MAX = 160
"""The most characters of a line that are quoted in a message or searched for a cause."""

BACKSLASHES = "in double quotes a backslash begins an escape; write paths with / in its place"

_KEY = r"""[\w"'-][\w"'. \t-]*+"""
_STATEMENT = re.compile(rf"\s*+(?:\[\[?\s*+(?P<table>{_KEY})\]\]?\s*+(?:#|$)|(?P<key>{_KEY})=)")
"""Matches a line that is a heading, `[table]` or `[[table]]`, or that begins with `key =`."""
_STRING_OR_COMMENT = re.compile(r""""(?:\\.|[^"\\\n])*+"|'[^'\n]*+'|#.*""")
"""Matches a string in double quotes, a string in single quotes, or a comment."""

_CAUSES_IN_ERROR = {
    "Cannot overwrite": "the key is set twice; remove one",
    "Cannot declare": "the table is begun twice; put its keys under one heading",
    "Unescaped|Invalid hex|Escaped character": BACKSLASHES,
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
    r"\\": BACKSLASHES,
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


def key_line(text: str, location: Sequence[str | int], about: str = "") -> str:
    """Quotes the line of the key at `location`, to append to a message, or returns an empty string.

    It prefers a key below `location` that the message `about` mentions, then `location` itself, and
    then the tables around it. For an empty `location`, a dotted name in the message beats a single
    word, which may be plain English.
    """
    lines = text.split("\n")
    path = tuple(map(str, location))
    first_lines: dict[tuple[str, ...], int] = {}
    for key, index in _keys(lines):
        first_lines.setdefault(key, index)
    mentioned = [(*path, *name.split(".")) for name in re.findall(r"\w+(?:\.\w+)*", about)]
    mentioned_in_tables = [key for key in mentioned if path or len(key) > 1]
    enclosing = [path[:length] for length in range(len(path), 0, -1)]
    for key in mentioned_in_tables + enclosing + mentioned:
        if key in first_lines:
            return _shown(lines, first_lines[key])
    return ""


def syntax_advice(text: str, error: str) -> str:
    """Returns the likely cause of tomllib's error and the faulty line, to append to a message."""
    lines = text.rstrip().split("\n")
    place = re.search(r"\(at (?:line (\d+), column \d+|end of document)\)$", error)
    if not place:
        return ""
    line_number = place[1]  # None at the end of the document
    index = min(int(line_number or len(lines)), len(lines)) - 1
    first = _statement_start(lines, index)
    # A value from an earlier line is still open. It was never closed if the file ends here or a
    # new statement begins. Otherwise the mistake is inside the value, on this line.
    if first < index and (not line_number or _STATEMENT.match(lines[index])):
        return f"; a bracket or quote that opens here is not closed{_shown(lines, first)}"
    cause = _likely_cause(lines[index], error)
    advice = f"; {cause}" if cause else ""
    return advice + _shown(lines, index)


def _likely_cause(line: str, error: str) -> str | None:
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


def _keys(lines: Sequence[str]) -> Iterator[tuple[tuple[str, ...], int]]:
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


def _shown(lines: Sequence[str], index: int) -> str:
    line = lines[index].strip(" \t\r").expandtabs(1)
    start = escaped(line[:LINE_CHARACTERS_MAX])
    ellipsis = " ..." if len(line) > LINE_CHARACTERS_MAX else ""
    return f"\n  line {index + 1}: {start}{ellipsis}"
