"""Takes lines from all over a large file, without reading what lies between them."""

from pathlib import Path

NUM_WINDOWS = 128
"""The places at which a file is read. Any hundredth of the file includes one."""

LINE_BYTES_MAX = 1 << 18
"""The longest line of an excerpt, which bounds how far a window can exceed its share."""


def excerpt(path: Path, num_bytes: int) -> bytes | None:
    """Returns about `num_bytes` of evenly spaced lines, including the first and the last.

    Returns None if the file is small enough to be read whole, or if its lines may not be its rows.
    """
    is_row = _ROW_TESTS.get(path.suffix.lower())
    size = path.stat().st_size
    if is_row is None or size <= 2 * num_bytes:
        return None
    window_bytes = num_bytes // NUM_WINDOWS
    lines = []
    with path.open("rb") as file:
        for index in range(NUM_WINDOWS):
            start = index * (size - window_bytes) // (NUM_WINDOWS - 1)
            if start > file.tell():
                file.seek(start)
                file.readline(LINE_BYTES_MAX)  # The window begins inside this line.
            end = min(size, max(start + window_bytes, file.tell() + 1))
            while file.tell() < end:
                line = file.readline(LINE_BYTES_MAX)
                if len(line) in (0, LINE_BYTES_MAX) or 0 in line or not is_row(line):
                    return None
                lines.append(line)
    return b"".join(lines)


def _is_json_row(line: bytes) -> bool:
    return line.isspace() or line.rstrip().endswith((b"}", b"]"))


def _is_table_row(line: bytes) -> bool:
    """An odd number of quotes opens or closes a cell of several lines."""
    return line.count(b'"') % 2 == 0


_ROW_TESTS = {
    ".jsonl": _is_json_row,
    ".ndjson": _is_json_row,
    ".csv": _is_table_row,
    ".tsv": _is_table_row,
}
