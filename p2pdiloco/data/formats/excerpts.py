"""Takes a sample of a large text file's rows, in bounded time and memory.

If each line of the file is a row, `excerpt` first cuts the file down to the lines in evenly spaced
*windows*. In any other file, only a parser can tell where a row begins. `sampled_rows` then parses
it from its start, as far as its `Quota` allows.
"""

import io
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from itertools import islice

from p2pdiloco.data.cells import Row, json_size
from p2pdiloco.data.formats.header import TITLE_ROWS_MAX
from p2pdiloco.data.formats.json_rows import json_format
from p2pdiloco.data.formats.reservoir import evenly_spaced, reservoir
from p2pdiloco.data.limits import CHUNK_BYTES, ROW_CHARACTERS_MAX
from p2pdiloco.errors import UserError

NUM_WINDOWS = 128
WINDOW_BYTES = 1 << 17
"""The places at which the data is read, and their size. Any hundredth of the data includes one."""

WINDOWS_MIN = 3
"""Even one of very many files is read at its start, its middle and its end."""

EXCERPT_ROWS = 10_000
"""The most rows in the samples of all files."""

PARSED_ROWS_MAX = 500_000
SKIPPED_BYTES_MAX = 1 << 28
"""The most rows and bytes that are parsed or unpacked to draw those from, which takes seconds."""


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


def sampled_rows(
    parse: Callable[[Iterable[str]], Iterable[Row]], chunks: Iterable[str], quota: Quota
) -> Iterator[Row]:
    """Yields the first row that `parse` finds in the chunks of text, and a sample of the others.

    If the parser raises UserError, the sample of the rows before the fault comes first.
    """
    num_left = CHUNK_BYTES + quota.num_skipped_bytes
    faults: list[UserError] = []

    def counted() -> Iterator[str]:
        nonlocal num_left
        for chunk in chunks:
            num_left -= len(chunk)
            yield chunk

    def parsed() -> Iterator[Row]:
        try:
            for number, row in enumerate(parse(counted())):
                yield row
                if num_left < 0 or number > quota.share * PARSED_ROWS_MAX:
                    return
        except UserError as error:
            faults.append(error)

    yield from reservoir(parsed(), _with_cost, quota.num_bytes)
    if faults:
        raise faults[0]


def _with_cost(row: Row) -> tuple[Row, float]:
    try:
        return row, Quota.cost(json_size(row[1]))
    except RecursionError:  # The row is refused later, as nested too deeply.
        return row, WINDOW_BYTES


def excerpt(stream: io.BufferedReader, ending: str, quota: Quota) -> bytes | None:
    """Returns the first lines of a large file and a sample of the others, if each line is a row.

    Otherwise, or if the file is packed, it returns None and leaves the stream at its start.
    """
    head = stream.peek()
    # UTF-16 has NUL bytes, and cannot be cut at the byte of a line end.
    if not stream.seekable() or len(head) < WINDOW_BYTES or b"\0" in head or b"\n" not in head:
        return None
    is_table = ending in (".csv", ".tsv")
    is_json = ending in (".json", ".jsonl", ".ndjson")
    text = head.decode("utf-8-sig", "replace")
    if not (is_table or (is_json and json_format(text, ending) == "JSON Lines")):
        return None
    has_line_breaks = False

    def whole_rows() -> Iterator[bytes]:
        nonlocal has_line_breaks
        for line in _lines_in_windows(stream, quota):
            if is_table and line.count(b'"') % 2:  # A quoted cell goes on in the next line.
                has_line_breaks = True
                return
            yield line

    lines = whole_rows()
    titles = list(islice(lines, TITLE_ROWS_MAX))
    kept = reservoir(lines, lambda line: (line, quota.cost(len(line))), quota.num_bytes)
    stream.seek(0)
    return None if has_line_breaks else b"".join(titles + kept)


def _lines_in_windows(stream: io.BufferedReader, quota: Quota) -> Iterator[bytes]:
    """Yields lines from all over a file, up to one that is longer than a row."""
    last_start = max(0, stream.seek(0, io.SEEK_END) - WINDOW_BYTES)
    stream.seek(0)
    for start in evenly_spaced(last_start + 1, quota.num_windows):
        if start > stream.tell():
            stream.seek(start)
            stream.readline(ROW_CHARACTERS_MAX)
        window = stream.read(WINDOW_BYTES) + stream.readline(ROW_CHARACTERS_MAX)
        yield from io.BytesIO(window)
        if not window.endswith(b"\n"):
            return
