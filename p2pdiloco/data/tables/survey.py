"""Samples a spec's data in bounded time and memory, before the spec says what to learn of it.

`columns.py` and `image_chat/detection.py` choose the task and the columns from one `DataSurvey`.
Each file gives a `FileSample`, and the samples of files with the same kind of rows are joined into
a `TableSample`. Rows are *usual* if the reader knows their columns by name, such as `messages`.
"""

import math
import os
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from functools import cached_property
from itertools import filterfalse, islice
from operator import itemgetter
from pathlib import Path

from pydantic import JsonValue

from p2pdiloco.data.cells import Binary, Row, check_value, column_name, json_size
from p2pdiloco.data.chat.conversations import Cells, holds_messages
from p2pdiloco.data.chat_exports import conversion_advice, is_export
from p2pdiloco.data.classification.folders import is_named_like_image
from p2pdiloco.data.column_names import CHOSEN
from p2pdiloco.data.formats.arrow_rows import BINARY
from p2pdiloco.data.formats.decoding import check_encoding
from p2pdiloco.data.formats.excerpts import Quota
from p2pdiloco.data.formats.reservoir import reservoir, until_full
from p2pdiloco.data.limits import NotDataError, NothingToLearnError, RowError, TooManyError
from p2pdiloco.data.reader import FileReader, read_sources
from p2pdiloco.data.records import DataReport
from p2pdiloco.data.row_shapes.nested_rows import RowOfDocument, flat_rows
from p2pdiloco.data.row_shapes.rows import BAD_ROWS_MAX, Shapes
from p2pdiloco.data.sources import Source, as_sample, list_sources
from p2pdiloco.errors import UserError
from p2pdiloco.spec import DataSpec

NAMED_FILES_MAX = 64
"""The most files with the named columns that are sampled. Each still gives over a hundred rows."""

MAIN_FILES_MIN = 4
MAIN_SHARE_MIN = 0.01
"""Beyond the few largest files, one below this share of the largest has no say in the task.
It is more likely a file of settings than data."""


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


@dataclass(frozen=True, slots=True)
class TableSample:
    """Some rows of a table, and what reading them has shown."""

    rows: list[Cells] = field(default_factory=list)
    """The rows. There are none for plain text, exports of chats, and data that cannot be read."""
    recognized_columns: tuple[str, ...] = ()
    """The columns of a conversation or a pair that the reader recognizes by their names."""
    has_header_line: bool = False
    """Whether the names of the columns come from a line that could also be a row of data."""
    error: str = ""
    """The first fault that ended the reading of a file, such as a column that it has twice."""
    needs_names: bool = False
    """Whether the reader would take these rows for documents unless their columns are named."""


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


class SampleCache:
    """Surveys that share a cache list each folder once, and read each file once."""

    def __init__(self) -> None:
        self.samples: dict[tuple[object, ...], FileSample] = {}
        """Samples by file and by the way it is parsed."""
        self._listings: dict[tuple[object, ...], tuple[list[Source], DataReport]] = {}

    def listing(self, data: DataSpec, base: Path) -> tuple[list[Source], DataReport]:
        """Returns the result of `list_sources`, and a report on it that the caller may add to."""
        key = (base, data.paths, data.eval_paths, data.split)
        if not data.paths or key not in self._listings:
            report = DataReport()
            self._listings[key] = (list_sources(data, base, report), report)
        sources, report = self._listings[key]
        return sources, deepcopy(report)


class DataSurvey:
    """Samples of the data's files, each read on first use. Relative paths begin at `base`."""

    def __init__(self, data: DataSpec, base: Path, cache: SampleCache | None = None) -> None:
        self.data = data
        self.base = base
        self._cache = cache or SampleCache()
        # The rest of a dataset would have to be downloaded, and beyond `max_tokens` it is unused.
        self._only_start = bool(data.dataset or data.max_tokens)

    @cached_property
    def all_sources(self) -> list[Source]:
        """The files, including pictures."""
        try:
            sources, _ = self._cache.listing(self.data, self.base)
        except TooManyError:
            raise
        except UserError:  # Reading the data for the run reports it.
            return []
        return sources

    def without_header(self) -> DataSurvey:
        """Returns the survey in which the first line of a table is a row."""
        return DataSurvey(self.data.model_copy(update={"header": False}), self.base, self._cache)

    def of_whole_split(self) -> DataSurvey:
        """Returns the survey of "train" for a slice such as "train[:10%]", which has no files."""
        split = "train" if self.data.split == "all" else self.data.split.partition("[")[0]
        if split == self.data.split:
            return self
        return DataSurvey(self.data.model_copy(update={"split": split}), self.base, self._cache)

    def main_files(self) -> Iterator[FileSample]:
        """Yields the samples of all files but the negligible ones, the largest first."""
        sources = _largest_first(each for group in self._by_ending for each in as_sample(group))
        for rank, source in enumerate(sources):
            if rank < MAIN_FILES_MIN or source.num_bytes >= MAIN_SHARE_MIN * sources[0].num_bytes:
                yield self._sample(source)

    def table(self) -> TableSample:
        """Returns the kind of row that makes up most of the data, whatever its columns are."""
        groups = map(self._samples, self._by_ending)
        return _main_table(list(filterfalse(self._is_other_table, files)) for files in groups)

    def unusual_tables(self) -> list[list[FileSample]]:
        """Returns the files of unusual rows, grouped by their columns, from the largest on."""
        tables = defaultdict[frozenset[str], list[FileSample]](list)
        for sources in self._by_ending:
            for file in self._samples(sources):
                if file.kind is RowKind.OTHER:
                    tables[file.columns].append(file)
        return list(tables.values())

    def with_columns(self, names: Sequence[str]) -> TableSample:
        """Returns the rows that have all the columns `names`.

        That takes another reading, since names are also found below notes and in other sheets.
        """
        shapes = _NamedShapes(self._parsing, names)
        num_files = min(NAMED_FILES_MAX, len(self._sources))
        files = []
        num_found = 0
        for source in self._sources:
            sampler = _FileSampler(self.data, shapes, 1 / num_files, only_start=self._only_start)
            files.append(sampler.sample(source))
            if files[-1].rows:
                num_found += 1
            if num_found == num_files:
                break
        return as_table(files, RowKind.USUAL, RowKind.OTHER)

    def _is_other_table(self, file: FileSample) -> bool:
        tables = (set(map(column_name, names)) for names in self.data.other_tables)
        return file.kind is RowKind.OTHER and any(names <= file.columns for names in tables)

    def _samples(self, sources: list[Source]) -> list[FileSample]:
        return [self._sample(source) for source in as_sample(sources)]

    def _sample(self, source: Source) -> FileSample:
        key = (os.path.realpath(source.name), self._parsing, self._only_start)
        if key not in self._cache.samples:
            shapes = _AnyShapes(self._parsing)
            share = source.quota.share if source.quota else 1
            sampler = _FileSampler(self.data, shapes, share, only_start=self._only_start)
            self._cache.samples[key] = sampler.sample(source)
        return self._cache.samples[key]

    @cached_property
    def _parsing(self) -> DataSpec:
        """The keys of [data] on which the rows of a file depend."""
        keys = ("header", "encoding", "split")
        return DataSpec().model_copy(update={key: getattr(self.data, key) for key in keys})

    @cached_property
    def _by_ending(self) -> list[list[Source]]:
        """The files of each ending, beginning with the ending that has the most bytes."""
        groups = defaultdict[str, list[Source]](list)
        for source in self._sources:
            groups[Path(source.name).suffix.lower()].append(source)
        return sorted(groups.values(), key=_total_bytes, reverse=True)

    @cached_property
    def _sources(self) -> list[Source]:
        """The data files by falling size, or none if they cannot be listed.

        One file stands for a whole dataset. Raises UserError for an unknown encoding.
        """
        if self.data.encoding is not None:
            check_encoding(self.data.encoding)
        files = _largest_first(
            source
            for source in self.all_sources
            if source.kind in ("file", "hub") and not is_named_like_image(source.name)
        )
        return files[:1] if self.data.dataset else files


def as_table(files: Sequence[FileSample], *kinds: RowKind | None) -> TableSample:
    """Joins the rows of these kinds into one table of text."""
    rows = [row for file in files for row in file.rows if row.kind in kinds]
    first_rows = (file.rows[0] for file in files if file.rows and file.kind in kinds)
    to_name = [row for row in first_rows if row.needs_names and row.kind in kinds]
    shapes = Counter(row.recognized_columns for row in to_name or rows)
    return TableSample(
        rows=[_without_bytes(row.cells) for row in rows if row.kind is not RowKind.NO_TABLE],
        recognized_columns=max(shapes, key=shapes.__getitem__, default=()),
        has_header_line=any(file.has_header_line for file in files),
        needs_names=bool(to_name),
        error=next((file.error for file in files if file.error), ""),
    )


def read_error(data: DataSpec, base: Path, cache: SampleCache) -> UserError | None:
    """Returns the error from reading the start of the data as a run would, if there is one."""
    try:
        sources, report = cache.listing(data, base)
        records = (record for _, record in read_sources(sources, data, report))
        first_records = islice(records, BAD_ROWS_MAX)
        list(until_full(first_records, lambda record: len(str(record)), CHARACTERS_MAX))
    except UserError as error:
        return error
    return None


class _AnyShapes(Shapes):
    """Reads tables of any columns, with their pictures."""

    takes_any = True
    takes_pictures = True


class _NamedShapes(Shapes):
    """Matches the rows that have all of `names`, and reads their other columns too."""

    def __init__(self, data: DataSpec, names: Sequence[str]) -> None:
        super().__init__(data)
        self.named = [tuple(names)]
        self._shapes = self.named
        self.columns.update(names)

    def reads(self, name: str) -> bool:
        return True


def _main_table(groups: Iterable[list[FileSample]]) -> TableSample:
    """Returns the kind of row that makes up most of the first group of files that has any."""
    for files in groups:
        bytes_by_kind = Counter[RowKind | None]()
        for file in files:
            if file.rows:
                bytes_by_kind[file.kind] += file.source.num_bytes
        if bytes_by_kind:
            return as_table(files, max(bytes_by_kind, key=bytes_by_kind.__getitem__))
    return TableSample()


def _without_bytes(cells: Cells) -> Cells:
    return {name: BINARY if _has_bytes(cell) else cell for name, cell in cells.items()}


def _has_bytes(value: JsonValue) -> bool:
    if isinstance(value, dict):
        return any(map(_has_bytes, value.values()))
    if isinstance(value, list):
        return any(map(_has_bytes, value))
    return isinstance(value, Binary)


def _largest_first(sources: Iterable[Source]) -> list[Source]:
    return sorted(sources, key=lambda source: -source.num_bytes)


def _total_bytes(sources: Iterable[Source]) -> int:
    return sum(source.num_bytes for source in sources)


class _FileSampler(FileReader[JsonValue]):
    """Samples a file, within its `share` of the bounds.

    The file is parsed as the run's reader does it, but each row keeps its cells instead of becoming
    a record. Faults of the data raise no error here, since reading it for the run reports them.
    Only a table with too many columns is refused at once.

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
