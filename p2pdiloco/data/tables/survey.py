"""Samples a spec's data, before the spec says what to learn of it.

`columns.py` and `image_chat/detection.py` choose the task and the columns from one `DataSurvey`.
"""

import os
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from copy import deepcopy
from dataclasses import dataclass, field
from functools import cached_property
from itertools import filterfalse, islice
from pathlib import Path

from pydantic import JsonValue

from p2pdiloco.data.cells import Binary, column_name
from p2pdiloco.data.chat.conversations import Cells
from p2pdiloco.data.classification.folders import is_named_like_image
from p2pdiloco.data.formats.arrow_rows import BINARY
from p2pdiloco.data.formats.decoding import check_encoding
from p2pdiloco.data.formats.reservoir import until_full
from p2pdiloco.data.limits import TooManyError
from p2pdiloco.data.reader import read_sources
from p2pdiloco.data.records import DataReport
from p2pdiloco.data.row_shapes.rows import BAD_ROWS_MAX, Shapes
from p2pdiloco.data.sources import Source, as_sample, list_sources
from p2pdiloco.data.tables.file_sample import CHARACTERS_MAX, FileSample, FileSampler, RowKind
from p2pdiloco.errors import UserError
from p2pdiloco.spec import DataSpec

NAMED_FILES_MAX = 64
"""The most files with the named columns that are sampled. Each still gives over a hundred rows."""

MAIN_FILES_MIN = 4
MAIN_SHARE_MIN = 0.01
"""Beyond the few largest files, one below this share of the largest has no say in the task.
It is more likely a file of settings than data."""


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


class DataSurvey:
    """Samples of the data's files, each read on first use. Relative paths begin at `base`."""

    def __init__(self, data: DataSpec, base: Path, cache: SampleCache | None = None) -> None:
        self.data = data
        self.base = base
        self._cache = cache or SampleCache()
        # More than the start would have to be downloaded, or is not trained on.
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
            sampler = FileSampler(self.data, shapes, 1 / num_files, only_start=self._only_start)
            files.append(sampler.sample(source))
            num_found += bool(files[-1].rows)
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
            sampler = FileSampler(self.data, shapes, share, only_start=self._only_start)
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
        list(
            until_full(
                islice(records, BAD_ROWS_MAX), lambda record: len(str(record)), CHARACTERS_MAX
            )
        )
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
