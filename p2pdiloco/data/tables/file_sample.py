"""Samples the rows of one file, in bounded time and memory.

The file is parsed as the run's reader does it, but each row keeps its cells instead of becoming a
record. Faults of the data raise no error here, since reading it for the run reports them.
Only a table with too many columns is refused at once.
"""

import math
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from itertools import islice
from operator import itemgetter

from pydantic import JsonValue

from p2pdiloco.data.cells import Row, check_value, column_name, json_size
from p2pdiloco.data.chat.conversations import Cells, holds_messages
from p2pdiloco.data.chat.exports import is_export
from p2pdiloco.data.column_names import CHOSEN
from p2pdiloco.data.export_files import conversion_advice
from p2pdiloco.data.formats.excerpts import Quota
from p2pdiloco.data.formats.reservoir import reservoir, until_full
from p2pdiloco.data.limits import NotDataError, NothingToLearnError, RowError, TooManyError
from p2pdiloco.data.reader import FileReader
from p2pdiloco.data.records import DataReport
from p2pdiloco.data.row_shapes.nested_rows import RowOfDocument, flat_rows
from p2pdiloco.data.row_shapes.rows import BAD_ROWS_MAX, Shapes
from p2pdiloco.data.sources import Source
from p2pdiloco.errors import UserError
from p2pdiloco.spec import DataSpec

ROWS_MAX = 10_000
CHARACTERS_MAX = 1 << 22
"""The most rows and characters that the samples of a set of files keep. They are enough to show
whether labels repeat."""

USUAL_ROWS_MAX = 1000
"""The smaller number of rows that is enough if the reader recognizes them by itself, or if the data
is not a table."""

SCAN_FACTOR = 10
"""A sample is drawn from at most this many times the rows and characters that it may keep. Parsing
those takes a second or two."""


class RowKind(Enum):
    """The kind of a sampled row: without columns, of a shape that the reader knows, or other."""

    NO_TABLE = auto()
    USUAL = auto()
    OTHER = auto()


@dataclass(frozen=True, slots=True)
class SampledRow:
    kind: RowKind
    cells: Cells = field(default_factory=dict)
    recognized_columns: tuple[str, ...] = ()
    needs_names: bool = False


@dataclass(frozen=True, slots=True)
class FileSample:
    """Some rows of a file, in its order, and what reading them has shown."""

    source: Source
    rows: list[SampledRow]
    has_header_line: bool
    error: str

    @property
    def kind(self) -> RowKind | None:
        """The kind of most rows, or None if there are none."""
        counts = Counter(row.kind for row in self.rows)
        return max(counts, key=counts.__getitem__, default=None)

    @property
    def columns(self) -> frozenset[str]:
        return frozenset(name for row in self.rows for name in row.cells)


class FileSampler(FileReader[JsonValue]):
    """Samples a file, within its `share` of the bounds.

    If `shapes` names columns, only the rows that have them count. With `only_start`, reading ends
    as soon as the sample is full.
    """

    def __init__(self, data: DataSpec, shapes: Shapes, share: float, *, only_start: bool) -> None:
        super().__init__(data, shapes, DataReport(), None)
        self._share = share
        self._only_start = only_start
        self._default_shapes = Shapes(DataSpec())
        self._has_header_line = False
        self._error = ""

    def sample(self, source: Source) -> FileSample:
        """Returns the first row and a uniform sample of the others, which is always the same."""
        room = self._share * CHARACTERS_MAX
        if self._only_start:
            first = map(self._with_cost, self._scan(replace(source, quota=None)))
            rows = [row for row, _ in until_full(first, itemgetter(1), room)]
        else:
            values = self._scan(replace(source, quota=Quota(self._share)))
            rows = reservoir(values, self._with_cost, room)
        return FileSample(source, rows, self._has_header_line, self._error)

    def _with_cost(self, value: JsonValue) -> tuple[SampledRow, float]:
        row = self._classified(value)
        rows_max = ROWS_MAX if row.kind is RowKind.OTHER else USUAL_ROWS_MAX
        return row, max(json_size(value), CHARACTERS_MAX // rows_max)

    def _scan(self, source: Source) -> Iterator[JsonValue]:
        """Yields rows until the file or its share of the time ends."""
        factor = SCAN_FACTOR * self._share
        try:
            rows = islice(self._read(source), math.ceil(factor * ROWS_MAX))
            yield from until_full(rows, json_size, factor * CHARACTERS_MAX)
        except NotDataError:
            return
        except TooManyError:
            raise
        except UserError as error:
            self._error = str(error)

    def _parsed(
        self, head: str, chunks: Iterable[str], place: str, how: str
    ) -> Iterator[JsonValue]:
        # A chat app's export that needs converting has no columns to choose from.
        if conversion_advice(head) and not self._shapes.named:
            return self._from_text(chunks, place, how)
        return super()._parsed(head, chunks, place, how)

    def _from_text(self, chunks: Iterable[str], place: str, how: str) -> Iterator[JsonValue]:
        if not self._shapes.named:
            yield None

    def _from_rows(self, rows: Iterable[Row], place: str, how: str) -> Iterator[JsonValue]:
        if self._data.header and how.startswith(("CSV", "TSV", "Excel")):
            self._has_header_line = True
        flat = flat_rows(rows, self._shapes, self._report)
        values = (_valid(row) for _, row in flat if not isinstance(row, NothingToLearnError))
        return self._with_named_columns(values) if self._shapes.named else values

    def _with_named_columns(self, rows: Iterable[JsonValue]) -> Iterator[JsonValue]:
        num_good = 0
        num_bad = 0
        for row in rows:
            if isinstance(row, dict) and self._shapes.matching(row):
                num_good += 1
                yield row
            else:
                num_bad += 1
            if num_bad >= BAD_ROWS_MAX and num_bad > num_good:  # The reader gives up here too.
                return

    def _classified(self, row: JsonValue) -> SampledRow:
        if not (row and isinstance(row, dict)):
            return SampledRow(RowKind.NO_TABLE, {"messages": row} if row else {})
        cells = {column_name(name): value for name, value in row.items()}
        if not self._shapes.named and _has_fixed_form(row):
            return SampledRow(RowKind.NO_TABLE, cells)
        with suppress(RowError):
            shape = self._default_shapes.layout(cells).shape
            # A lone column of text is no usual shape, since another column may hold its answer.
            if len(shape) > 1 or shape[0] in CHOSEN or holds_messages(cells[shape[0]]):
                return SampledRow(RowKind.USUAL, cells, shape, isinstance(row, RowOfDocument))
        return SampledRow(RowKind.OTHER, cells)


def _has_fixed_form(row: Cells) -> bool:
    """Returns whether a row is one of OpenAI's pairs, or a chat program's export."""
    request = row.get("input")
    if isinstance(request, dict) and "messages" in request:
        return True
    return is_export(row)


def _valid(row: JsonValue | RowError) -> JsonValue:
    """Returns the row, or None if it is damaged."""
    if isinstance(row, RowError):
        return None
    try:
        check_value(row)
    except RowError:
        return None
    return row
