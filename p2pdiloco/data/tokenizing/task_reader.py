"""Defines how a task finds, reads and samples its files. `TaskTraits.reader` names its reader."""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import cached_property
from itertools import islice
from pathlib import Path

from pydantic import JsonValue
from transformers import PreTrainedTokenizerBase

from p2pdiloco.data.chat.rendering import template_marks
from p2pdiloco.data.chat.template_marks import TemplateMarks
from p2pdiloco.data.formats.reservoir import until_full
from p2pdiloco.data.reader import read_sources
from p2pdiloco.data.records import DataReport, Document, Progress, Record
from p2pdiloco.data.sources import Source, as_sample, list_sources
from p2pdiloco.data.tokenizing.examples import num_characters
from p2pdiloco.errors import UserError
from p2pdiloco.registry import TaskName, load
from p2pdiloco.spec import DataSpec
from p2pdiloco.spec.task import task_traits

CHARACTERS_READ = 1 << 24
"""The characters of the data that a sample has, which take about a second to read."""

SAMPLE_FACTOR_MAX = 10
"""A sample may exceed its size by this factor, since even the smallest file gives some rows."""


class TaskReader:
    """Reads documents and conversations. A task with other records has a subclass."""

    has_only_tokens = True
    """Whether the task's examples are only tokens. Other processes can then make them, and
    `segments.py` can save them for a restart."""

    rows_surveyed = 10_000
    """The number of rows to which a new draft of a spec is fitted. Reading them takes about a
    second."""

    def __init__(self, data: DataSpec, tokenizer: PreTrainedTokenizerBase) -> None:
        self._data = data
        self._tokenizer = tokenizer

    @cached_property
    def _marks(self) -> TemplateMarks:
        return template_marks(self._tokenizer)

    def sources(self, base: Path, report: DataReport) -> list[Source]:
        """Lists the training data, whose relative paths begin at `base`."""
        return list_sources(self._data, base, report)

    def data_files(self, files: Sequence[Source]) -> list[Source]:
        """Returns the sources that these files make."""
        return list(files)

    def records(
        self,
        sources: Sequence[Source],
        report: DataReport,
        progress: Progress | None = None,
        start: int = 0,
    ) -> Iterator[tuple[int, Record]]:
        """Yields the records of `sources[start:]`, each paired with the index of its source."""
        return read_sources(sources, self._data, report, progress, start, self._marks)

    def identity(self, record: Record) -> JsonValue:
        """Returns a value that two records share only if one is a copy of the other."""
        return record.text.strip() if isinstance(record, Document) else list(record.messages)


def reader_for(
    task: TaskName | None, data: DataSpec, tokenizer: PreTrainedTokenizerBase | None
) -> TaskReader:
    """Returns the task's reader. Data whose task is still to be guessed is read as text."""
    path = task_traits(task).reader
    reader_class = load(path) if path else TaskReader
    reader: TaskReader = reader_class(data, tokenizer)
    return reader


def sampled_records(
    reader: TaskReader, sources: Sequence[Source], data: DataSpec, report: DataReport
) -> list[Record]:
    """Returns all records of small data, or else the first and some from all over it."""
    records = _first_records(reader, sources, report, 1)
    size = sum(map(num_characters, records))
    has_more = len(records) == reader.rows_surveyed or size > CHARACTERS_READ
    # Of a dataset, the rest would have to be downloaded, and beyond `max_tokens` it is not learnt.
    if has_more and not (data.dataset or data.max_tokens):
        with suppress(UserError):  # The check reports a later fault, with its true line.
            records[1:] = _first_records(reader, as_sample(sources), report, SAMPLE_FACTOR_MAX)
    return records


def _first_records(
    reader: TaskReader, sources: Sequence[Source], report: DataReport, factor: int
) -> list[Record]:
    numbered = islice(reader.records(sources, report), factor * reader.rows_surveyed)
    records = (record for _, record in numbered)
    return list(until_full(records, num_characters, factor * CHARACTERS_READ))
