"""Reads the prompts of an RL run. Here, a *task* is one row: a problem for the model to solve.

A row is read as for supervised fine-tuning (SFT), but only up to its answer. The run's code, such
as its reward functions, gets all columns, and a `prompt` as TRL would give it. If the model is
asked more than that, such as a system message or a context, the row also has the whole question
under `MODEL_PROMPT`, and any tools under `MODEL_TOOLS`.
"""

import json
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path

from pydantic import JsonValue

from p2pdiloco.data.cells import Row, column_name, is_blank
from p2pdiloco.data.chat.conversations import Cells, holds_messages, read_question
from p2pdiloco.data.chat.template_marks import NO_TEMPLATE, TemplateMarks
from p2pdiloco.data.checks.refusals import require_few_bad_rows
from p2pdiloco.data.column_names import CONTEXTS, UNNAMED
from p2pdiloco.data.formats.decoding import check_encoding, split_lines
from p2pdiloco.data.limits import RowError
from p2pdiloco.data.paths import shown, skipped_lines
from p2pdiloco.data.reader import FileReader
from p2pdiloco.data.records import (
    MODEL_PROMPT,
    MODEL_TOOLS,
    Conversation,
    DataReport,
    Omission,
    PromptRow,
)
from p2pdiloco.data.row_shapes.choices import with_choices
from p2pdiloco.data.row_shapes.converter import RowConverter
from p2pdiloco.data.row_shapes.nested_rows import flat_rows
from p2pdiloco.data.row_shapes.rows import Layout, Shapes
from p2pdiloco.data.row_shapes.values import checked_cells, gap_in
from p2pdiloco.data.row_splits import (
    found_split_column,
    require_clear_splits,
    unsettled_column,
)
from p2pdiloco.data.sources import file_sources, of_split, training_sources
from p2pdiloco.data.tables.columns import as_flags, names_under, unsettled_columns
from p2pdiloco.data.tables.survey import DataSurvey
from p2pdiloco.errors import UserError
from p2pdiloco.files.splits import TRAIN, preferred_first
from p2pdiloco.spec import DataSpec

ROW_BYTES_MAX = 1 << 19
"""The largest row, as JSON. A row is read and sent to the task's code for each trajectory."""
COLUMNS_MAX = 256
"""The most columns of all rows. Every row gets all of them, and each becomes a keyword argument of
the reward functions."""


@dataclass(frozen=True, slots=True)
class TaskUse:
    """How a run uses its rows."""

    needs_prompt: bool = True
    """Whether each row must have a prompt. It need not if an environment makes up the prompts."""
    takes_messages: bool = True
    """Whether the run's format applies the chat template."""
    template: TemplateMarks = NO_TEMPLATE


_USUAL = TaskUse()


@dataclass(frozen=True)
class _TaskRecord(Conversation):
    """What the model is asked, with the row that the run stores."""

    row: PromptRow = field(kw_only=True)


class _Flattened(dict[str, JsonValue]):
    """A flat row, which remembers the columns that it has been made from."""

    original: Cells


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
        converter = _TaskConverter(self._shapes, self._use, self._columns, self._report, place, how)
        if self._use.needs_prompt:
            rows = _flat_tasks(rows, Shapes(self._data))
        for record in self._converted(rows, converter.records):
            assert isinstance(record, _TaskRecord)
            yield record.row


def _flat_tasks(rows: Iterable[Row], shapes: Shapes) -> Iterator[Row]:
    """Takes nested questions apart, as for SFT. A row with a `prompt` stays as it is, as in TRL."""
    for origin, row in rows:
        if not isinstance(row, dict) or "prompt" in map(column_name, row):
            yield origin, row
            continue
        # The rewards get the fields that the flat row lacks, so none is reported as lost.
        flat = list(flat_rows([(origin, row)], shapes, DataReport()))
        match flat:
            case [(_, dict(cells))] if cells is not row:
                flattened = _Flattened(cells)
                flattened.original = row
                yield origin, flattened
            case _:
                yield from flat


class _TaskConverter(RowConverter):
    """Converts the rows of one file. No column marks a row, since it has no answer to learn."""

    def __init__(
        self,
        shapes: Shapes,
        use: TaskUse,
        columns: set[str],
        report: DataReport,
        place: str,
        how: str,
    ) -> None:
        super().__init__(shapes, report, place, how)
        self._use = use
        self._columns = columns
        """The columns of all files so far."""

    def _record(self, row: JsonValue | RowError, origin: str) -> _TaskRecord:
        cells = self._cells(row, origin)
        stored = _columns_of(row)
        shapes = self._shapes.matching(cells)
        has_prompt = any(not is_blank(cells[name]) for shape in shapes for name in shape)
        chat = Conversation([], origin)
        if has_prompt or self._use.needs_prompt:
            layout = self._shapes.layout(cells)
            chat = self._question(cells, layout, origin)
            stored |= self._prompts(cells, layout, chat)
        else:
            self._describe(tuple(cells) or ("none",), ())
        # Reward functions may take any value, but get an empty cell in place of an error.
        gaps = (gap_in(cells[name], name, nan_is_text=True) for name in cells if cells[name] == "")
        self._report.note([Omission(f"the cells in which {gap}") for gap in gaps if gap], origin)
        if len(json.dumps(stored, ensure_ascii=False).encode()) > ROW_BYTES_MAX:
            raise RowError(f"it has more than {ROW_BYTES_MAX:,} bytes")
        if len(self._columns.union(stored)) > COLUMNS_MAX:
            raise RowError(f"this row would give the file more than {COLUMNS_MAX} columns")
        self._columns.update(stored)
        return _TaskRecord(chat.messages, origin, chat.tools, row=stored)

    def _question(self, cells: Cells, layout: Layout, origin: str) -> Conversation:
        """Returns all that the model reads before its answer."""
        choices = self._choices(cells, layout)
        seen = tuple(dict.fromkeys(layout.used + (choices.columns if choices else ())))
        self._describe(seen, ())
        self._report.note_roles({name: "input" if name in seen else "reward" for name in cells})
        cells, remarks = checked_cells(cells, layout, nan_is_text=self._shapes.nan_is_text)
        lines = ""
        if choices:
            numbers = self._shapes.answer_numbers
            _, lines = with_choices(cells, layout.inputs, choices, numbers, DataReport(), origin)
        content, column, lines = self._question_cells(cells, layout, choices, lines)
        chat, about_messages = read_question(content, column, origin, is_chat=layout.is_chat)
        self._shapes.template.require_readable(chat.messages)
        self._append_choices(chat, lines)
        self._report.note(remarks + about_messages, origin)
        return chat

    def _prompts(self, cells: Cells, layout: Layout, chat: Conversation) -> PromptRow:
        """Returns the prompt that the code gets, and what the model gets beyond that."""
        column = layout.inputs[0]
        value = self._input(cells, layout.inputs)
        own, _ = read_question({column: value}, column, chat.origin, is_chat=layout.is_chat)
        is_text = not holds_messages(value)
        prompts: PromptRow = {"prompt": own.messages[0]["content"] if is_text else [*own.messages]}
        if chat.messages != own.messages:
            as_text = is_text and not self._use.takes_messages
            texts = (str(message["content"]) for message in chat.messages)
            prompts[MODEL_PROMPT] = "\n\n".join(texts) if as_text else [*chat.messages]
        if chat.tools and self._use.takes_messages:
            prompts[MODEL_TOOLS] = chat.tools
        return prompts


def _columns_of(row: JsonValue | RowError) -> PromptRow:
    """Returns a row's columns under the names that they have in its file."""
    if not isinstance(row, dict):
        return {}
    columns: PromptRow = {}
    if isinstance(row, _Flattened):
        own_names = set(map(column_name, row.original))
        columns = {name: cell for name, cell in row.items() if name not in own_names}
        row = row.original
    for name, cell in row.items():
        if not (UNNAMED.fullmatch(name) or name in (MODEL_PROMPT, MODEL_TOOLS)):
            columns["prompt" if column_name(name) == "prompt" else name] = cell
    return columns
