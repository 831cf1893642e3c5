"""Reads the first rows of a spec's table, before the spec says which columns to learn.

`columns.py` chooses the columns from this sample. `sample_table` accepts any columns, and
`sample_named` looks for those that the owner has named. Both parse files as the run's reader does,
but keep each row's cells instead of making a record.

A row has a *usual shape* if the reader would recognize its columns by their names, as with
`question` and `answer`. Most faults of the data raise no error here, since reading it for the run
reports them.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from enum import Enum, auto
from itertools import islice
from pathlib import Path

from pydantic import JsonValue

from p2pdiloco.data.cells import Row, column_name
from p2pdiloco.data.chat.conversations import Cells, holds_messages
from p2pdiloco.data.chat.exports import conversion_advice, exported_messages
from p2pdiloco.data.formats.decoding import check_encoding
from p2pdiloco.data.limits import NotDataError, RowError
from p2pdiloco.data.pair_rows import CHOSEN
from p2pdiloco.data.reader import FileReader
from p2pdiloco.data.records import DataReport
from p2pdiloco.data.rows import BAD_ROWS_MAX, Shapes
from p2pdiloco.data.sources import Source, list_sources
from p2pdiloco.errors import UserError
from p2pdiloco.spec import DataSpec

FILES_MAX = 16
"""The most files in a sample. Several are read, since each may hold only one class."""

ROWS_MAX = 10_000
CHARACTERS_MAX = 1 << 22
"""The most rows and characters in a sample. They are enough to show whether labels repeat, and take
a fraction of a second to read."""

USUAL_ROWS_MAX = 200
"""The smaller number of rows that is enough if the reader recognizes them by itself, or if the data
is not a table."""


@dataclass(frozen=True, slots=True)
class TableSample:
    """The first rows of a table, and what reading them has shown."""

    rows: list[Cells] = field(default_factory=list)
    """The rows. There are none for plain text, exports of chats, and data that cannot be read."""
    usual_shape: tuple[str, ...] = ()
    """The columns of a conversation or a pair that the reader recognizes by their names."""
    has_header_line: bool = False
    """Whether the names of the columns come from a line that could also be a row of data."""
    error: str = ""
    """The first fault that ended the reading of a file, such as a column that it has twice."""


def sample_table(data: DataSpec, base: Path, *, needs_simple_header: bool = False) -> TableSample:
    """Samples the kind of file that makes up most of the data, whatever its columns are.

    For `needs_simple_header`, see `Shapes`.
    """
    shapes = _AnyShapes(DataSpec(header=data.header))
    shapes.needs_simple_header = needs_simple_header
    by_ending = defaultdict[str, list[Source]](list)
    for source in _largest_first(data, base):
        by_ending[Path(source.name).suffix.lower()].append(source)
    num_files = 1 if data.dataset else FILES_MAX
    for sources in sorted(by_ending.values(), key=_total_bytes, reverse=True):
        sample = _sample_files(_Sampler(data, shapes), sources[:num_files])
        if sample is not None:
            return sample
    return TableSample()


def sample_named(data: DataSpec, base: Path, names: Sequence[str]) -> TableSample:
    """Samples the rows that have all the columns `names`.

    Like the reader when the spec names columns, it looks in every file and sheet, and below lines
    of notes.
    """
    sources = _largest_first(data, base)
    if data.dataset:
        sources = sources[:1]
    sampler = _NamedSampler(data, _NamedShapes(data, names))
    num_files = min(FILES_MAX, len(sources))
    starts = (list(sampler.start_of(source, num_files)) for source in sources)
    nonempty_starts = (start for start in starts if start)
    rows = [row for start in islice(nonempty_starts, num_files) for row in start]
    return _as_sample(rows, sampler)


class _Kind(Enum):
    """The kind of a sampled row: without columns, of a shape that the reader knows, or other."""

    NO_TABLE = auto()
    USUAL = auto()
    OTHER = auto()


@dataclass(frozen=True, slots=True)
class _SampledRow:
    """A sampled row. Without `cells`, it stands for data that has no columns to choose from."""

    cells: Cells = field(default_factory=dict)
    usual_shape: tuple[str, ...] = ()

    @property
    def kind(self) -> _Kind:
        if not self.cells:
            return _Kind.NO_TABLE
        return _Kind.USUAL if self.usual_shape else _Kind.OTHER


class _AnyShapes(Shapes):
    """Makes the parsers accept a table whatever its columns are called."""

    takes_any = True


class _NamedShapes(Shapes):
    """Matches the rows that have all of `names`, and reads their other columns too."""

    def __init__(self, data: DataSpec, names: Sequence[str]) -> None:
        super().__init__(DataSpec(header=data.header))
        self.named = [tuple(names)]
        self._shapes = self.named
        self.columns.update(names)

    def reads(self, name: str) -> bool:
        return True


class _Sampler(FileReader[_SampledRow]):
    """Reads the first rows of files as cells, without converting them to records."""

    def __init__(self, data: DataSpec, shapes: Shapes) -> None:
        super().__init__(data, shapes, DataReport(), None)
        self.has_header_line = False
        self.error = ""
        self._usual_shapes = Shapes(DataSpec())

    def start_of(self, source: Source, num_files: int) -> Iterator[_SampledRow]:
        """Yields the first rows of one of `num_files` files, up to its equal share of the sample.

        An error ends the file's rows. The first one that is not a `NotDataError` is kept in
        `error`.
        """
        num_left = CHARACTERS_MAX // num_files
        try:
            for row in islice(self._read(source), ROWS_MAX // num_files):
                yield row
                if row.kind is _Kind.OTHER:
                    num_left -= len(str(row.cells))
                else:
                    # At this price, the whole sample ends after about `USUAL_ROWS_MAX` such rows.
                    num_left -= CHARACTERS_MAX // USUAL_ROWS_MAX
                if num_left < 0:
                    return
        except NotDataError:
            return
        except UserError as error:  # Reading the data for the run reports it too.
            self.error = self.error or str(error)

    def _parsed(
        self, head: str, chunks: Iterable[str], place: str, how: str
    ) -> Iterator[_SampledRow]:
        # A chat app's export that needs converting has no columns to choose from.
        if conversion_advice(head) and not self._shapes.named:
            return self._from_text(chunks, place, how)
        return super()._parsed(head, chunks, place, how)

    def _from_text(self, chunks: Iterable[str], place: str, how: str) -> Iterator[_SampledRow]:
        yield _SampledRow()

    def _from_rows(self, rows: Iterable[Row], place: str, how: str) -> Iterator[_SampledRow]:
        if self._data.header and how.startswith(("CSV", "TSV", "Excel")):
            self.has_header_line = True
        return (self._sampled(row) for _, row in rows)

    def _sampled(self, row: JsonValue | RowError) -> _SampledRow:
        if not isinstance(row, dict):
            return _SampledRow()
        cells = {column_name(name): value for name, value in row.items()}
        request = cells.get("input")
        is_request = isinstance(request, dict) and "messages" in request
        if not self._shapes.named and (is_request or exported_messages(row) is not None):
            return _SampledRow()  # OpenAI's pairs and the exports of chats have a fixed form.
        with suppress(RowError):
            shape = self._usual_shapes.of_row(cells)
            # A lone column of text is no usual shape, since another column may hold its answer.
            if len(shape) > 1 or shape[0] in CHOSEN or holds_messages(cells[shape[0]]):
                return _SampledRow(cells, shape)
        return _SampledRow(cells)


class _NamedSampler(_Sampler):
    """A sampler that skips all rows and files that lack the named columns."""

    def _from_text(self, chunks: Iterable[str], place: str, how: str) -> Iterator[_SampledRow]:
        return iter(())

    def _from_rows(self, rows: Iterable[Row], place: str, how: str) -> Iterator[_SampledRow]:
        num_good = 0
        num_bad = 0
        for row in super()._from_rows(rows, place, how):
            if self._shapes.matching(row.cells):
                num_good += 1
                yield row
            else:
                num_bad += 1
            if num_bad >= BAD_ROWS_MAX and num_bad > num_good:  # The reader gives up here too.
                return


def _sample_files(sampler: _Sampler, files: Sequence[Source]) -> TableSample | None:
    """Samples the kind of row that makes up most of `files`, or returns None if they have none."""
    bytes_by_kind = Counter[_Kind]()
    rows_by_kind = defaultdict[_Kind, list[_SampledRow]](list)
    for source in files:
        rows = list(sampler.start_of(source, len(files)))
        if rows:
            bytes_by_kind[_commonest_kind(rows)] += source.num_bytes
        for row in rows:
            rows_by_kind[row.kind].append(row)
    if not bytes_by_kind:
        return None
    main_kind = max(bytes_by_kind, key=bytes_by_kind.__getitem__)
    return _as_sample(rows_by_kind[main_kind], sampler)


def _total_bytes(sources: Iterable[Source]) -> int:
    return sum(source.num_bytes for source in sources)


def _largest_first(data: DataSpec, base: Path) -> list[Source]:
    """Returns the spec's files, local or on the hub, by falling size.

    Raises UserError for an unknown `data.encoding`, but returns no files if they cannot be listed.
    """
    if data.encoding is not None:
        check_encoding(data.encoding)
    try:
        sources = list_sources(data, base, DataReport())
    except UserError:  # Reading the data for the run reports it.
        return []
    files = (source for source in sources if source.kind in ("file", "hub"))
    return sorted(files, key=lambda source: -source.num_bytes)


def _commonest_kind(rows: Iterable[_SampledRow]) -> _Kind:
    [(kind, _)] = Counter(row.kind for row in rows).most_common(1)
    return kind


def _as_sample(rows: Sequence[_SampledRow], sampler: _Sampler) -> TableSample:
    shapes = Counter(row.usual_shape for row in rows)
    usual_shape = max(shapes, key=shapes.__getitem__, default=())
    cells = [row.cells for row in rows if row.cells]
    return TableSample(cells, usual_shape, sampler.has_header_line, sampler.error)
