"""Reads the files of an RL task. `row_shapes/task_rows.py` turns their rows into tasks."""

from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from p2pdiloco.data.cells import Row
from p2pdiloco.data.checks.refusals import require_few_bad_rows
from p2pdiloco.data.checks.split_doubts import (
    found_split_column,
    require_clear_splits,
    unsettled_column,
)
from p2pdiloco.data.column_names import CONTEXTS
from p2pdiloco.data.formats.decoding import check_encoding, split_lines
from p2pdiloco.data.paths import shown, skipped_lines
from p2pdiloco.data.reader import FileReader
from p2pdiloco.data.records import DataReport, PromptRow
from p2pdiloco.data.row_shapes.rows import Shapes
from p2pdiloco.data.row_shapes.task_rows import TaskConverter, TaskRecord, TaskUse, flat_tasks
from p2pdiloco.data.sources import file_sources, of_split, training_sources
from p2pdiloco.data.tables.columns import as_flags, names_under, unsettled_columns
from p2pdiloco.data.tables.survey import DataSurvey
from p2pdiloco.errors import UserError
from p2pdiloco.files.splits import TRAIN, preferred_first
from p2pdiloco.spec import DataSpec

_USUAL = TaskUse()


def read_prompts(
    name: str, data: DataSpec, base: Path, report: DataReport, use: TaskUse = _USUAL
) -> Iterator[PromptRow]:
    """Yields the rows lazily, and notes the unusable ones in `report`.

    Raises UserError if too many rows are unusable, or if there is none.
    """
    if data.encoding is not None:
        check_encoding(data.encoding)
    sources = training_sources(file_sources([name], base, report, data.split), data, base, report)
    rows = _TaskReader(data, report, use).read(sources)
    first = next(rows, None)
    if first is None:
        raise UserError(f"{shown(name)}: there are no prompts{skipped_lines(report)}")
    yield first
    yield from rows
    split_column = found_split_column(data, report)
    if split_column:
        raise unsettled_column(split_column)
    require_clear_splits(data, report)
    require_few_bad_rows(data, report)


def require_whole_questions(name: str, data: DataSpec, base: Path) -> None:
    """Raises UserError if the model would not see a column that SFT would add to its question.

    Rows with a column `prompt` are complete, as in TRL.
    """
    survey = DataSurvey(data.model_copy(update={"source": "files", "paths": (name,)}), base)
    choice = unsettled_columns(survey, wants_pairs=False)
    if choice is None or "prompt" in choice.examples:
        return
    shapes = Shapes(data, are_tasks=True).matching(choice.examples)
    seen = (*shapes[0], *CONTEXTS) if shapes else ()
    unseen = [each for each in names_under("prompt_column", choice.keys) if each not in seen]
    if seen and unseen:
        raise UserError(
            f"{shown(name)}: column {shown(unseen[0])} may be a part of the question; add "
            f"{as_flags(choice.keys)} to show it to the model, or --text-column {seen[0]} if it is "
            "only for the rewards"
        )


def held_out_prompts(
    name: str, data: DataSpec, base: Path, use: TaskUse = _USUAL
) -> Iterator[PromptRow]:
    """Yields the rows of the first evaluation split that has usable ones, if there is any."""
    seen = DataReport()
    deque(read_prompts(name, data, base, seen, use), maxlen=0)
    files = file_sources([name], base, DataReport(), data.split)
    sources = [replace(source, split=source.split or TRAIN) for source in files]
    for split in preferred_first(seen.other_splits):
        report = DataReport()
        reader = _TaskReader(data.model_copy(update={"split": split}), report, use)
        with suppress(UserError):  # Test rows that are of no use are not the run's fault.
            yield from reader.read(of_split(sources, split, report))
        if report.num_rows > report.bad_rows.count:
            return


class _TaskReader(FileReader[PromptRow]):
    """Reads the rows of a table, or the lines of a text file, as tasks."""

    def __init__(self, data: DataSpec, report: DataReport, use: TaskUse) -> None:
        if not (use.needs_prompt or Shapes(data).named):
            # An environment decides what the model sees of the other columns, as in TRL.
            data = data.model_copy(update={"text_column": "prompt"})
        super().__init__(data, Shapes(data, use.template, are_tasks=True), report, None)
        self._use = use
        self._columns = set[str]()

    def _from_text(self, chunks: Iterable[str], place: str, how: str) -> Iterator[PromptRow]:
        lines = enumerate(split_lines(chunks, place), 1)
        rows = ((f"{place}, line {number}", line.strip()) for number, line in lines if line.strip())
        return self._from_rows(rows, place, f"text {how}, one prompt per line")

    def _from_rows(self, rows: Iterable[Row], place: str, how: str) -> Iterator[PromptRow]:
        converter = TaskConverter(self._shapes, self._use, self._columns, self._report, place, how)
        if self._use.needs_prompt:
            rows = flat_tasks(rows, Shapes(self._data))
        for record in self._converted(rows, converter.records):
            assert isinstance(record, TaskRecord)
            yield record.row
