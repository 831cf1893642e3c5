"""Reads the first rows of the table that makes up most of the data, whatever its columns are."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path

from pydantic import JsonValue

from p2pdiloco.data.cells import Row, column_name
from p2pdiloco.data.chat.conversations import Cells, holds_messages
from p2pdiloco.data.chat.exports import conversion_advice, exported_messages
from p2pdiloco.data.formats.decoding import check_encoding
from p2pdiloco.data.limits import RowError
from p2pdiloco.data.reader import FileReader
from p2pdiloco.data.records import DataReport
from p2pdiloco.data.rows import Shapes
from p2pdiloco.data.sources import Source, list_sources
from p2pdiloco.errors import UserError
from p2pdiloco.spec import DataSpec

FILES_MAX, ROWS_MAX, CHARACTERS_MAX = 16, 10_000, 1 << 22
"""Several files, since each may hold one class. The rows take a fraction of a second."""


def sample_table(data: DataSpec, base: Path) -> list[Cells]:
    """Returns no rows for plain text, known conversations, and what cannot be read."""
    if data.encoding is not None:
        check_encoding(data.encoding)
    kinds = defaultdict[str, list[Source]](list)
    with suppress(UserError):
        for source in sorted(list_sources(data, base, DataReport()), key=lambda s: -s.num_bytes):
            if source.kind in ("file", "hub"):
                kinds[Path(source.name).suffix.lower()].append(source)
    for sources in sorted(kinds.values(), key=lambda kind: -sum(s.num_bytes for s in kind)):
        files, sampler = sources[: 1 if data.dataset else FILES_MAX], _Sampler(data)
        weights, rows = Counter[bool](), list[Cells]()
        for source in files:
            if found := list(sampler.start_of(source, len(files))):
                rows += (cells := [row for row in found if row])
                weights[2 * len(cells) > len(found)] += source.num_bytes
        if weights:
            return rows if weights[True] > weights[False] else []
    return []


class _AnyShapes(Shapes):
    takes_any = True


class _Sampler(FileReader[Cells | None]):
    """Yields None for what needs no choice of columns."""

    def __init__(self, data: DataSpec) -> None:
        super().__init__(data, _AnyShapes(DataSpec()), DataReport(), None)

    def start_of(self, source: Source, num_files: int) -> Iterator[Cells | None]:
        num_left = CHARACTERS_MAX // num_files
        with suppress(UserError):  # reading the data for the run reports it
            for row in islice(self._read(source), ROWS_MAX // num_files):
                yield row
                if (num_left := num_left - (len(str(row)) if row else CHARACTERS_MAX // 200)) < 0:
                    return

    def _parsed(
        self, head: str, chunks: Iterable[str], place: str, how: str
    ) -> Iterator[Cells | None]:
        is_export = conversion_advice(head)
        return iter([None]) if is_export else super()._parsed(head, chunks, place, how)

    def _from_text(self, chunks: Iterable[str], place: str, how: str) -> Iterator[None]:
        yield None

    def _from_rows(self, rows: Iterable[Row], place: str, how: str) -> Iterator[Cells | None]:
        return (self._cells(row) for _, row in rows)

    def _cells(self, row: JsonValue | RowError) -> Cells | None:
        if not isinstance(row, dict) or exported_messages(row) is not None:
            return None
        cells = {column_name(name): value for name, value in row.items()}
        with suppress(RowError):
            first, *others = self._shapes.of_row(cells)
            if others or holds_messages(cells[first]) or first.startswith("chosen"):
                return None
        return cells
