"""Takes rows from all over a large text file, without parsing what lies between them.

The file is read in evenly spaced windows, and the whole rows in those make a smaller file of the
same format. Latin-1 stands in for any encoding that extends ASCII, since it keeps all bytes.
"""

import io
import json
import re
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from itertools import count

from p2pdiloco.data.formats.reservoir import evenly_spaced, reservoir
from p2pdiloco.data.limits import ROW_CHARACTERS_MAX

NUM_WINDOWS = 128
WINDOW_BYTES = 1 << 17
"""The places at which the data is read, and their size. Any hundredth of the data includes one."""

WINDOW_BYTES_MAX = 1 << 20
"""The size to which a window of JSON may grow. It then holds any chat of 128,000 tokens."""

WINDOWS_MIN = 3
"""Even one of very many files is read at its start, its middle and its end."""

EXCERPT_ROWS = 10_000
"""The most rows in the excerpts of all files, which take a fraction of a second to parse."""

SKIPPED_BYTES_MAX = 1 << 28
"""The most bytes that are unpacked to get past them. That takes gzip about two seconds."""

_ARRAY_START = re.compile(r'[\xef\xbb\xbf\s]*(\{[^\[\]{}]*"data"\s*:\s*)?\[\s*(?=\{)')
_NEXT_OBJECT = re.compile(r',\s*(?=\{\s*")')
_DECODER = json.JSONDecoder(strict=False)


@dataclass(frozen=True, slots=True)
class Quota:
    """One file's share of the bounds on a sample."""

    share: float

    @property
    def num_windows(self) -> int:
        return max(WINDOWS_MIN, round(self.share * NUM_WINDOWS))

    @property
    def num_bytes(self) -> float:
        return max(1, self.share * NUM_WINDOWS) * WINDOW_BYTES

    @property
    def num_skipped_bytes(self) -> float:
        return self.share * SKIPPED_BYTES_MAX

    @staticmethod
    def cost(num_bytes: int, num_rows: int = 1) -> float:
        """Returns what rows take of the quota's bytes. Short ones are bounded by their number."""
        return max(num_bytes, num_rows * NUM_WINDOWS * WINDOW_BYTES / EXCERPT_ROWS)


def excerpt(stream: io.BufferedReader, ending: str, quota: Quota) -> bytes | None:
    """Returns the first row and a sample of the others.

    Returns None, and consumes nothing, if the file is small or its rows cannot be told apart.
    """
    head = stream.peek().decode("latin-1")
    syntax = _syntax_of(head, ending) if len(head) >= WINDOW_BYTES else None
    if syntax is None:
        return None
    read = _windows_by_seeking if stream.seekable() else _windows_by_skipping
    windows = (window.decode("latin-1") for window in read(stream, syntax, quota))
    rows = (row for index, text in enumerate(windows) for row in syntax.rows(text, index == 0))
    kept = reservoir(rows, lambda row: (row, quota.cost(len(row))), quota.num_bytes)
    return syntax.joined(kept).encode("latin-1")


class _Lines:
    """The syntax of a file that has one row in each line."""

    def window(self, stream: io.BufferedReader, is_first: bool) -> bytes:
        return stream.read(WINDOW_BYTES) + self.finish_line(stream)

    def finish_line(self, stream: io.BufferedReader) -> bytes:
        return stream.readline(ROW_CHARACTERS_MAX)

    def rows(self, window: str, is_first: bool) -> list[str]:
        return [f"{line}\n" for line in window.split("\n") if line]

    def joined(self, rows: list[str]) -> str:
        return "".join(rows)


class _Table(_Lines):
    """The syntax of a table, whose quoted cells may have several lines."""

    def __init__(self, header: str) -> None:
        delimiter = max(",;\t|", key=header.count)
        unquoted = r"[^\t\n]*+" if delimiter == "\t" else rf'[^"\n{delimiter}]*+'
        cell = rf'(?>"(?:[^"]++|"")*+"|{unquoted})'
        num_delimiters = re.sub('"[^"]*"', "", header).count(delimiter)
        self._row = re.compile(rf"(?m)^{cell}(?:[{delimiter}]{cell}){{{num_delimiters}}}\r?\n")

    def rows(self, window: str, is_first: bool) -> list[str]:
        """Returns one unbroken run of rows. A line within a cell can look like a row by chance."""
        runs: list[list[str]] = [[]]
        end = 0
        for row in self._row.finditer(window):
            if row.start() > end:
                runs.append([])
            runs[-1].append(row[0])
            end = row.end()
        return runs[0] if is_first else max(runs, key=lambda run: sum(map(len, run)))


class _Array(_Lines):
    """The syntax of a JSON array. Unlike a nested object, a row has most keys of the first row."""

    def __init__(self, head: str, opening: str) -> None:
        first, _ = _DECODER.raw_decode(head, len(opening))
        self._opening = opening
        self._keys = set(first)

    def window(self, stream: io.BufferedReader, is_first: bool) -> bytes:
        """Reads on until the window has a whole row, so that long chats are sampled too."""
        window = stream.read(WINDOW_BYTES)
        while len(window) < WINDOW_BYTES_MAX and stream.peek():
            if self.rows(window.decode("latin-1"), is_first):
                break
            window += stream.read(len(window))
        return window

    def finish_line(self, stream: io.BufferedReader) -> bytes:
        return b""  # The whole file may be one line.

    def rows(self, window: str, is_first: bool) -> list[str]:
        if is_first:
            window = "," + window.removeprefix(self._opening)
        rows: list[str] = []
        end = 0
        with suppress(ValueError, RecursionError):  # The window ends within an object.
            while comma := _NEXT_OBJECT.search(window, end):
                value, end = _DECODER.raw_decode(window, comma.end())
                if rows or 2 * len(self._keys.intersection(value)) > len(self._keys):
                    rows.append(window[comma.end() : end])
                if rows and not _NEXT_OBJECT.match(window, end):
                    break
        return rows

    def joined(self, rows: list[str]) -> str:
        closing = "]}" if "{" in self._opening else "]"
        return self._opening + ",".join(rows) + closing


def _syntax_of(head: str, ending: str) -> _Lines | None:
    if "\0" in head:  # UTF-16 does not extend ASCII.
        return None
    lines = head.split("\n")[:-1]
    if ending in (".csv", ".tsv") and lines:
        table = _Table(lines[0])
        return table if 2 * len(table.joined(table.rows(head, True))) > len(head) else None
    if ending not in (".json", ".jsonl", ".ndjson"):
        return None
    are_whole = all(line.rstrip().endswith(("}", "]")) for line in lines if line.strip())
    if lines and are_whole:
        return _Lines()
    opening = _ARRAY_START.match(head)
    if opening is None:
        return None if lines or ending == ".json" else _Lines()
    with suppress(ValueError, RecursionError):
        return _Array(head, opening[0])
    return None


def _windows_by_seeking(stream: io.BufferedReader, syntax: _Lines, quota: Quota) -> Iterator[bytes]:
    last_start = max(0, stream.seek(0, io.SEEK_END) - WINDOW_BYTES)
    stream.seek(0)
    for start in evenly_spaced(last_start + 1, quota.num_windows):
        if start > stream.tell():
            stream.seek(start)
            syntax.finish_line(stream)
        yield syntax.window(stream, is_first=start == 0)


def _windows_by_skipping(
    stream: io.BufferedReader, syntax: _Lines, quota: Quota
) -> Iterator[bytes]:
    """Reads a stream of unknown size, and drops every other window whenever there are too many."""
    kept: list[bytes] = []
    last = b""
    stride = 1
    num_left = quota.num_skipped_bytes
    for index in count():
        is_kept = index % stride == 0
        if is_kept:
            window = syntax.window(stream, is_first=index == 0)
        else:
            window = stream.read(WINDOW_BYTES) + syntax.finish_line(stream)
        if not window or num_left < 0:
            break
        num_left -= len(window)
        last = window
        if is_kept:
            kept.append(window)
        if len(kept) > WINDOWS_MIN and sum(map(len, kept)) > quota.num_bytes:
            kept = kept[::2]
            stride *= 2
    yield from kept
    if last is not kept[-1]:
        yield last
