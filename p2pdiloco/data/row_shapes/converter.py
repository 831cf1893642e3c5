"""Turns a parsed row of any file format into a document or a conversation, by its `Layout`.

A row's *shape* is a set of columns that makes a record, such as ("question", "answer"). Its layout
adds the use of every other column; see `rows.py`. *Marks* are columns that say whether a row is
learnt, and *remarks* are sentences for the report. In a multiple choice, `lines` is the list of
choices that is appended to the question.
"""

import json
import re
from collections.abc import Iterable, Iterator
from dataclasses import replace
from functools import lru_cache

from pydantic import JsonValue

from p2pdiloco.data.cells import (
    Row,
    as_text,
    check_value,
    column_name,
    is_blank,
    json_size,
    structured,
)
from p2pdiloco.data.chat.conversations import (
    Cells,
    holds_messages,
    read_conversation,
    with_other_answer,
)
from p2pdiloco.data.limits import (
    ACCEPT_BAD_ROWS,
    EmptyFileError,
    NotDataError,
    NothingToLearnError,
    RowError,
)
from p2pdiloco.data.paths import shown
from p2pdiloco.data.records import (
    NOTES_MAX,
    Change,
    ChatText,
    Conversation,
    DataReport,
    Document,
    Record,
)
from p2pdiloco.data.row_shapes.choices import Choices, choices_in, with_choices
from p2pdiloco.data.row_shapes.lost_fields import content_of, lost_fields
from p2pdiloco.data.row_shapes.pair_rows import missing_prompt
from p2pdiloco.data.row_shapes.row_marks import marks_of_row, require_learnt
from p2pdiloco.data.row_shapes.rows import BAD_ROWS_MAX, LAYOUTS_REMEMBERED, Layout, Shapes
from p2pdiloco.data.row_shapes.values import (
    checked_cells,
    require_answers,
    with_class_names,
    without_filled_nulls,
)
from p2pdiloco.errors import UserError

EMPTY_TEXT = "the text is empty"

PLACEHOLDER = re.compile(r"<\|?(image|img|video|audio)[\w ]{0,12}\|?>")
"""Text that stands for a picture, a video or a recording."""

_CHOICES_SHOWN = Change(
    "choices are shown with their marks, and an answer's number becomes its mark"
)


class RowConverter:
    """Converts the rows of one file, reports the bad ones, and refuses a file of mostly bad rows.

    `place` names the file for messages, and `how` describes its format for the report.
    """

    def __init__(self, shapes: Shapes, report: DataReport, place: str, how: str) -> None:
        self._shapes = shapes
        self._report = report
        self._place = place
        self._how = how
        self._described: set[tuple[str, ...]] = set()
        """The combinations of used columns that the report has been told of."""
        self._note_layout = lru_cache(LAYOUTS_REMEMBERED)(self._note_new_layout)
        self._has_message_answers = False
        """Whether an answer has been a list of messages. An empty list is then a missing answer."""

    def records(self, rows: Iterable[Row]) -> Iterator[Record]:
        """Yields the record of each usable row.

        Raises NotDataError if no row has a known shape, and UserError if most rows are bad.
        """
        num_good = 0
        num_bad = 0
        unknown_bytes = 0
        first_error = ""
        # Bad rows are reported only once some row has had a known shape. Otherwise the file is
        # skipped whole, and is reported once.
        pending: list[tuple[str, str]] = []
        for origin, row in rows:
            try:
                record = self._record(row, origin)
            except NothingToLearnError as error:
                # A row that is marked not to be learnt is skipped, but is no fault of its file.
                self._report.skip(str(error), origin)
                num_good += 1
                continue
            except RowError as error:
                place = f"{origin} ({error.subject})" if error.subject else origin
                pending.append((str(error), place))
                num_bad += 1
                if not (self._has_seen_a_shape or isinstance(row, RowError)):
                    unknown_bytes += json_size(row)
                place_in_file = place.removeprefix(f"{self._place}, ")
                first_error = first_error or f"{place_in_file}: {error}"
                may_go_on = self._shapes.skips_bad_rows and self._has_seen_a_shape
                if num_bad >= BAD_ROWS_MAX and num_bad > num_good and not may_go_on:
                    break
                continue
            finally:
                while pending and self._has_seen_a_shape:
                    self._report.num_rows += 1
                    self._report.skip_bad_row(*pending.pop(0))
            if isinstance(record, Document) and not record.text.strip():
                self._report.skip(EMPTY_TEXT, origin)
            else:
                num_good += 1
                self._report.num_rows += 1
                yield record
        if not self._has_seen_a_shape:
            sample_bytes = unknown_bytes if num_bad >= BAD_ROWS_MAX else 0
            raise _without_records(self._place, first_error, num_bad, sample_bytes)
        if num_bad > num_good and not self._shapes.skips_bad_rows:
            raise UserError(
                f"{self._place}: {num_bad:,} of the {num_bad + num_good:,} rows read cannot be "
                f"used. The first is {first_error}\n{ACCEPT_BAD_ROWS}"
            )

    @property
    def _has_seen_a_shape(self) -> bool:
        """Whether any row so far had a known shape, even if it was bad in another way."""
        return bool(self._described)

    def _record(self, row: JsonValue | RowError, origin: str) -> Record:
        """Converts one row and notes what it leaves out. Raises RowError if it cannot be learnt."""
        cells = self._cells(row, origin)
        layout = self._shapes.layout(cells)
        if self._shapes.names_classes:
            cells |= {name: with_class_names(cells[name]) for name in layout.used}
        choices = self._choices(cells, layout)
        marks = marks_of_row(cells, layout, self._shapes.label_means, self._report, origin)
        self._note_layout(layout, choices.columns if choices else (), tuple(marks))
        require_learnt(marks)
        cells, remarks = checked_cells(cells, layout, nan_is_text=self._shapes.nan_is_text)
        record = self._content(cells, layout, choices, origin, remarks)
        if layout.rejected:
            record = self._pair(record, cells, layout, choices, remarks)
        if isinstance(record, Conversation):
            _require_no_media(record, cells, layout)
            record = _with_subjects(record, cells, layout)
        # A rejected side that cannot be read is reported with its cause.
        unread = layout.rejected if isinstance(record.rejected, str) else None
        rewritten = choices.columns if choices else ()
        nested = {name: cells[name] for name in layout.nested if name not in (unread, *rewritten)}
        nested |= {name: cells[name] for name in rewritten if _is_nested(cells[name])}
        if nested:
            self._report.note_unused(lost_fields(nested, content_of(record)), origin)
        self._report.note(remarks, origin)
        return record

    def _cells(self, row: JsonValue | RowError, origin: str) -> Cells:
        """Returns a row's cells by normalized column name.

        A bare text or chat becomes one column.
        """
        if isinstance(row, RowError):
            raise row
        check_value(row)
        # The row may be an object that was encoded as JSON twice.
        if isinstance(row, str) and row.startswith('{"'):
            row = structured(row, "the object inside a string")
        if holds_messages(row) and not isinstance(row, dict):
            return {self._shapes.messages: row}
        if isinstance(row, str):
            return {self._shapes.text: row}
        if not isinstance(row, dict):
            raise RowError("a row must be an object, a string or a list of messages")
        cells = {column_name(name): value for name, value in row.items()}
        if len(cells) < len(row):
            raise RowError("two columns have names that differ only in letter case or blanks")
        cells, remarks = without_filled_nulls(cells)
        self._report.note(remarks, origin)
        request = cells.get("input")
        if isinstance(request, dict) and "messages" in request:
            del cells["input"]  # OpenAI's preference data nests the chat under this key.
            return {**request, **cells}
        return cells

    def _choices(self, cells: Cells, layout: Layout) -> Choices | None:
        """Returns the choices that are added to the question, if the row has any."""
        if not layout.choices:
            return None
        candidates = {name: cells[name] for name in (*layout.choices, layout.answer) if name}
        return choices_in(candidates, layout.answer)

    def _content(
        self, cells: Cells, layout: Layout, choices: Choices | None, origin: str, remarks: list[str]
    ) -> Record:
        """Returns the record without a rejected side, and adds to the `remarks` on its row."""
        template = self._shapes.template
        if layout.is_text:
            text = as_text(cells[layout.shape[0]], f"column {layout.shape[0]}")
            if template.is_rendered(text):
                return ChatText(template.with_start(text), origin)
            return Document(text, origin)
        lines = ""
        if choices:
            numbers = self._shapes.answer_numbers
            cells, lines = with_choices(
                cells, layout.inputs, choices, numbers, self._report, origin
            )
            remarks.append(_CHOICES_SHOWN)
        content, column, lines = self._question_cells(cells, layout, choices, lines)
        shape: tuple[str, ...] = (column,)
        if layout.answer:
            content[layout.answer] = self._answer(cells, layout.answer, layout)
            shape = (column, layout.answer)
            nested = [name for name in layout.nested if _is_nested(cells[name])]
            as_json = [name for name in nested if name in layout.shape and not choices]
            remarks += [Change(f"column {shown(name)} is written as JSON") for name in as_json]
        chat, about_messages = read_conversation(
            content, shape, origin, self._shapes.system, is_pair=bool(layout.rejected)
        )
        if not self._shapes.nan_is_text:
            require_answers(chat)
        chat, left_out = template.flagged(chat)
        self._append_choices(chat, lines)
        remarks += about_messages + left_out
        return chat

    def _question_cells(
        self, cells: Cells, layout: Layout, choices: Choices | None, lines: str
    ) -> tuple[Cells, str, str]:
        """Returns the cells of all that the model reads, with the inputs joined into one column.

        It also returns the name of that column, and the `lines` of choices that are still to add.
        """
        content = {name: cells[name] for name in layout.optional}
        inputs = layout.inputs
        if choices:
            inputs = tuple(name for name in inputs if name not in choices.columns)
        if not inputs:  # The choices are all that is asked.
            return content | {layout.inputs[0]: lines}, layout.inputs[0], ""
        content[inputs[0]] = cells[inputs[0]] if layout.is_chat else self._input(cells, inputs)
        return content, inputs[0], lines

    @staticmethod
    def _append_choices(chat: Conversation, lines: str) -> None:
        questions = [each for each in chat.messages if each["role"] == "user"] if lines else []
        if questions:
            questions[-1]["content"] = f"{questions[-1]['content']}\n\n{lines}"

    def _input(self, cells: Cells, names: tuple[str, ...]) -> JsonValue:
        """Returns the prompt. Several columns are joined, with a line "name: value" for each."""
        values = {name: cells[name] for name in names}
        if self._shapes.is_labelled and self._shapes.named:
            values = {name: _nested_as_json(value) for name, value in values.items()}
        if len(names) == 1:
            return values[names[0]]
        if any(map(self._shapes.template.is_rendered, values.values())):
            raise RowError("an input is already in the chat template; name that column alone")
        filled = [name for name in names if values[name] not in ([], {})]
        texts = {name: as_text(values[name], f"column {name}") for name in filled}
        return "\n".join(f"{name}: {text}" for name, text in texts.items() if text.strip())

    def _answer(self, cells: Cells, column: str, layout: Layout) -> JsonValue:
        """Returns the answer. A list or an object is learnt as JSON only if its column is named."""
        answer = cells[column]
        if self._shapes.is_labelled and self._shapes.named:
            self._has_message_answers |= holds_messages(answer)
            # An empty list means no label.
            has_no_label = answer in ([], {}) and not (layout.rejected or self._has_message_answers)
            return json.dumps(answer) if has_no_label else _nested_as_json(answer)
        if _is_nested(answer) and not (self._shapes.named or layout.rejected):
            kind = "a list" if isinstance(answer, list) else "an object"
            raise RowError(
                f"column {column} is {kind}, not text; --completion-column {column} learns it as "
                "JSON"
            )
        return answer

    def _pair(
        self,
        chosen: Record,
        cells: Cells,
        layout: Layout,
        choices: Choices | None,
        remarks: list[str],
    ) -> Record:
        """Returns `chosen` with its rejected side attached.

        Only some tasks need that side. If it is faulty, the cause is therefore stored in its place,
        and no error is raised.
        """
        column = str(layout.rejected)
        if is_blank(cells.get(column)):
            return replace(chosen, rejected=f"column {column} is missing or empty")
        try:
            rejected = self._rejected(chosen, cells, layout, choices, remarks)
        except RowError as error:
            cause = f"with column {column} in place of {layout.shape[-1]}: {error}"
            return replace(chosen, rejected=cause)
        unused = {name: cell for name, cell in cells.items() if name not in layout.used}
        problem = missing_prompt(chosen, rejected, unused, self._shapes.system)
        return replace(chosen, rejected=problem or rejected)

    def _rejected(
        self,
        chosen: Record,
        cells: Cells,
        layout: Layout,
        choices: Choices | None,
        remarks: list[str],
    ) -> Record:
        """Reads the rejected side. If `chosen` is a whole chat, it may be just a last answer."""
        column = str(layout.rejected)
        if layout.is_chat and isinstance(chosen, Conversation):
            answered = with_other_answer(chosen, cells[column], column)
            if answered:
                chat, about_answer = answered
                remarks += about_answer
                rejected, _ = self._shapes.template.flagged(chat)
                return rejected
        swapped = cells | {layout.shape[-1]: cells[column]}
        return self._content(swapped, layout, choices, chosen.origin, remarks)

    def _note_new_layout(
        self, layout: Layout, choices: tuple[str, ...], marks: tuple[str, ...]
    ) -> None:
        """Tells the report how each column is used."""
        self._report.note_roles(layout.roles(choices, marks))
        self._describe(tuple(dict.fromkeys((*layout.used, *choices, *marks))), layout.names)

    def _describe(self, used: tuple[str, ...], names: Iterable[str]) -> None:
        """Notes in the report which columns are read, once for each combination of them."""
        if used in self._described or len(self._described) > NOTES_MAX:
            return
        self._described.add(used)
        *others, last = used
        columns = f"columns {', '.join(others)} and {last}" if others else f"column {last}"
        unused = ", ".join(name for name in names if name not in used)
        if unused:
            columns += f" (not used: {shown(unused[:200])})"
        self._report.note_read(f"{self._how}, {columns}", self._place)


def _require_no_media(chat: Conversation, cells: Cells, layout: Layout) -> None:
    """Raises RowError if the messages refer to a picture or a recording that is left out."""
    media = [name for name in layout.media if not is_blank(cells[name])]
    if media and any(PLACEHOLDER.search(str(each["content"])) for each in chat.messages):
        raise RowError(f"its messages refer to column {shown(media[0][:40])}, which is not text")


def _with_subjects(chat: Conversation, cells: Cells, layout: Layout) -> Conversation:
    """Adds the passages that the model reads, and any id of the row's chat or document."""
    texts = [str(cells[name]) for name in layout.passages]
    # A single word, such as "none", is often a filler that unrelated rows share.
    passages = [text for text in texts if " " in text.strip() or not text.isascii()]
    ids = [str(cells[name]) for name in layout.ids if not is_blank(cells[name])]
    return replace(chat, subjects=(*passages, *ids)) if passages or ids else chat


def _nested_as_json(value: JsonValue) -> JsonValue:
    """Returns a non-empty list or object, such as several labels, as JSON, unless it is
    messages."""
    return json.dumps(value, ensure_ascii=False) if _is_nested(value) else value


def _is_nested(value: JsonValue) -> bool:
    return isinstance(value, list | dict) and bool(value) and not holds_messages(value)


def _without_records(
    place: str, first_error: str | None, num_bad: int, sample_bytes: int
) -> NotDataError:
    """Returns the error for a file in which no row could be used."""
    if not first_error:
        return EmptyFileError(place, "the file has no rows")
    return NotDataError(place, first_error, num_bad, sample_bytes)
