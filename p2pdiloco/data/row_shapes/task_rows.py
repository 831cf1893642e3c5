"""Turns a parsed row into a task of RL: the row as SFT reads it, up to its answer.

The task's code gets all columns, and a `prompt` as TRL would give it. If the model is asked more
than that, such as a system message or a context, the row has it under keys of their own.
"""

import json
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field

from pydantic import JsonValue

from p2pdiloco.data.cells import Row, column_name, is_blank
from p2pdiloco.data.chat.conversations import Cells, holds_messages, read_question
from p2pdiloco.data.chat.template_marks import NO_TEMPLATE, TemplateMarks
from p2pdiloco.data.column_names import COMPLETIONS, PROMPTS, UNNAMED
from p2pdiloco.data.limits import RowError
from p2pdiloco.data.records import (
    MODEL_PROMPT,
    MODEL_TOOLS,
    Conversation,
    DataReport,
    PromptRow,
)
from p2pdiloco.data.row_shapes.choices import with_choices
from p2pdiloco.data.row_shapes.nested_rows import flat_rows
from p2pdiloco.data.row_shapes.rows import RowConverter, Shapes
from p2pdiloco.data.row_shapes.values import value_warnings

ROW_BYTES_MAX = 1 << 19
"""The largest row, as JSON. A row is read and sent to the task's code for each trajectory."""
COLUMNS_MAX = 256
"""The most columns of all rows. Every row gets all of them, and each becomes a keyword argument of
the reward functions."""


@dataclass(frozen=True, slots=True)
class TaskUse:
    """How a run uses its rows."""

    needs_prompt: bool = True
    """Whether no environment makes up prompts."""
    takes_messages: bool = True
    """Whether the run's format applies the chat template."""
    template: TemplateMarks = NO_TEMPLATE


@dataclass(frozen=True, slots=True)
class TaskRecord(Conversation):
    """What the model is asked, with the row that the run stores."""

    row: PromptRow = field(kw_only=True)


class _Flattened(dict[str, JsonValue]):
    """A flat row, which remembers the columns that it has been made from."""

    original: Cells


def flat_tasks(rows: Iterable[Row], shapes: Shapes) -> Iterator[Row]:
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


class TaskConverter(RowConverter):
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

    def _record(self, row: JsonValue | RowError, origin: str) -> TaskRecord:
        cells = self._cells(row, origin)
        stored = _columns_of(row)
        shapes = self._shapes.matching(cells)
        has_prompt = any(not is_blank(cells[name]) for shape in shapes for name in shape)
        shape = self._shapes.of_row(cells) if has_prompt or self._use.needs_prompt else ()
        # Reward functions may take any value, but an empty cell that stands in for an error would
        # mislead them.
        checked = [name for name, cell in cells.items() if name in shape or cell == ""]
        required = shape if len(shape) == 1 else ()
        warnings = value_warnings(cells, checked, required, nan_is_text=self._shapes.nan_is_text)
        if not shape:
            self._describe({}, tuple(cells) or ("none",), ())
        chat = self._question(cells, shape, origin) if shape else Conversation([], origin)
        self._report.note(list(warnings), origin)
        if shape:
            stored |= self._prompts(cells, shape, chat)
        if len(json.dumps(stored, ensure_ascii=False).encode()) > ROW_BYTES_MAX:
            raise RowError(f"it has more than {ROW_BYTES_MAX:,} bytes")
        if len(self._columns.union(stored)) > COLUMNS_MAX:
            raise RowError(f"this row would give the file more than {COLUMNS_MAX} columns")
        self._columns.update(stored)
        return TaskRecord(chat.messages, origin, chat.tools, row=stored)

    def _question(self, cells: Cells, shape: tuple[str, ...], origin: str) -> Conversation:
        """Returns all that the model reads before its answer."""
        answer = self._answer_column(cells, shape)
        is_chat = self._is_chat(cells, shape)
        optional = self._optional_columns(cells, shape if is_chat else (*shape, answer))
        has_choices = answer in cells and not holds_messages(cells[shape[0]])
        choices = self._choices(cells, (*shape, answer)) if has_choices else None
        used = (*shape, *optional, *(choices.columns if choices else ()))
        self._describe({}, tuple(dict.fromkeys(used)), ())
        lines = ""
        if choices:
            numbers = self._shapes.answer_numbers
            _, lines = with_choices(cells, (*shape, answer), choices, numbers, DataReport(), origin)
            if not choices.are_in_context:
                shape = tuple(name for name in shape if name not in choices.columns) or shape
        content = {name: cells[name] for name in optional} | {shape[0]: self._input(cells, shape)}
        chat, remarks = read_question(content, shape[0], origin, is_chat=is_chat)
        self._shapes.template.require_readable(chat.messages)
        if lines:
            chat.messages[-1]["content"] = f"{chat.messages[-1]['content']}\n\n{lines}"
        self._report.note(dict.fromkeys(remarks), origin)
        return chat

    def _prompts(self, cells: Cells, shape: tuple[str, ...], chat: Conversation) -> PromptRow:
        """Returns the prompt that the code gets, and what the model gets beyond that."""
        value = self._input(cells, shape)
        is_chat = self._is_chat(cells, shape)
        own, _ = read_question({shape[0]: value}, shape[0], chat.origin, is_chat=is_chat)
        is_text = not holds_messages(value)
        prompts: PromptRow = {"prompt": own.messages[0]["content"] if is_text else [*own.messages]}
        if chat.messages != own.messages:
            as_text = is_text and not self._use.takes_messages
            texts = (str(message["content"]) for message in chat.messages)
            prompts[MODEL_PROMPT] = "\n\n".join(texts) if as_text else [*chat.messages]
        if chat.tools and self._use.takes_messages:
            prompts[MODEL_TOOLS] = chat.tools
        return prompts

    def _answer_column(self, cells: Cells, shape: tuple[str, ...]) -> str:
        """Returns the column of the right answer, by which choices are known, or else ""."""
        named = [each[-1] for each in self._shapes.named if each[:-1] == shape]
        names = named if self._shapes.named else COMPLETIONS
        return next((name for name in names if name in cells), "")

    def _is_chat(self, cells: Cells, shape: tuple[str, ...]) -> bool:
        """Returns whether the row's column holds a whole chat, and not a prompt."""
        is_prompt = shape[0] in PROMPTS or any(each[:-1] == shape for each in self._shapes.named)
        return not is_prompt and holds_messages(cells[shape[0]])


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
