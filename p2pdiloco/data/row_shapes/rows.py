"""Turns a parsed row of any file format into a document or a conversation.

`Shapes` finds the columns that make a row's record, such as ("question", "answer"). A shape of one
column holds a text or a whole chat. In a longer one, the last column is the answer and the others
are the prompt. `RowConverter` builds the record.

A row's other columns have one of four uses. Optional ones, such as `system` and `tools`, become
part of the conversation. One such as `weight` marks whether the row is learnt. A preference pair
has a column for its rejected answer. The rest is unused, and the report names it.
"""

import json
import re
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from dataclasses import replace
from functools import lru_cache

from pydantic import JsonValue

from p2pdiloco.data.cells import (
    Row,
    WithOptions,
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
from p2pdiloco.data.chat.null_fields import without_filled_nulls
from p2pdiloco.data.chat.template_marks import NO_TEMPLATE, TemplateMarks
from p2pdiloco.data.column_names import (
    CHOSEN,
    CLASS_NAME,
    COMPLETIONS,
    CONTEXTS,
    GROUP_ID,
    MESSAGES,
    OPTIONS,
    PASSAGES,
    PROMPTS,
    REJECTED,
    SPLIT_COLUMNS,
    SYSTEMS,
    TOOLS,
    hints_of,
    is_media,
)
from p2pdiloco.data.limits import ACCEPT_BAD_ROWS, NotDataError, NothingToLearnError, RowError
from p2pdiloco.data.marks import VERDICTS, label_kind, label_truth, read_marks
from p2pdiloco.data.paths import shown
from p2pdiloco.data.records import (
    NOTES_MAX,
    Change,
    ChatText,
    Conversation,
    DataReport,
    Document,
    Record,
    Role,
)
from p2pdiloco.data.row_shapes.choices import Choices, choices_in, names_choices, with_choices
from p2pdiloco.data.row_shapes.lost_fields import content_of, lost_fields
from p2pdiloco.data.row_shapes.pair_rows import is_a_note, prompt_doubt, rejected_column
from p2pdiloco.data.row_shapes.values import require_answers, value_warnings, with_class_names
from p2pdiloco.data.unused import (
    count_unseen,
    marks_beside_text,
    report_lost_fields,
    unused_in_chat,
)
from p2pdiloco.errors import UserError
from p2pdiloco.spec.data import DataSpec, LabelMeaning

BAD_ROWS_MAX = 1000
"""From this many bad rows on, a file is refused as soon as they outnumber the good ones."""

EMPTY_TEXT = "the text is empty"

_KEYS_OF_ALL_FILES = {
    "system",
    "class_names",
    "split_column",
    "label_means",
    "answer_numbers",
    "nan_is_text",
    "skip_bad_rows",
}
"""The keys of [data] that also apply to a file without the named columns."""

_MARKED = Change("choices are shown with their marks, and an answer's number becomes its mark")

PLACEHOLDER = re.compile(r"<\|?(image|img|video|audio)[\w ]{0,12}\|?>")
"""Text that stands for a picture, a video or a recording."""


class Shapes:
    """The shapes that a row may have, in order of preference.

    If the spec names columns, their shapes (`named`) replace the usual ones.

    With `are_tasks`, rows are the tasks of RL. Their shapes then end before the answer, and every
    column is read. As in TRL, a column `prompt` comes first.
    """

    takes_any = False
    """Whether tables of unknown columns are parsed too."""

    takes_pictures = False
    """Whether the pictures that are embedded in a table are read."""

    def __init__(
        self, data: DataSpec, marks: TemplateMarks = NO_TEMPLATE, *, are_tasks: bool = False
    ) -> None:
        self.template = marks
        self._are_tasks = are_tasks
        self.text = column_name(data.text_column)
        self.messages = column_name(data.messages_column or "messages")
        self._unnamed = DataSpec(**data.model_dump(include=_KEYS_OF_ALL_FILES))
        self.system = data.system
        self.split_column = column_name(data.split_column or "")
        self.is_labelled = data.labelled
        self.names_classes = data.class_names
        self.has_header = data.header
        self.label_means = data.label_means
        self.answer_numbers = data.answer_numbers
        self.nan_is_text = data.nan_is_text
        self.skips_bad_rows = data.skip_bad_rows
        self.chosen = (column_name(data.chosen_column),) if data.chosen_column else CHOSEN
        self.rejected = (column_name(data.rejected_column),) if data.rejected_column else REJECTED
        prompt = data.prompt_column or ()
        prompts = prompt if isinstance(prompt, tuple) else (prompt,)
        pair_columns = {*map(column_name, prompts), *self.chosen, *self.rejected}
        if data.chosen_column and len(pair_columns) < len(prompts) + 2:
            raise UserError(
                "data.prompt_column, data.chosen_column and data.rejected_column must name "
                "different columns"
            )
        # The spec can name three shapes: a chat, inputs with an answer, and a text. The column
        # "text" is the default, and so does not count as named.
        named = [
            (data.messages_column,),
            (*prompts, data.completion_column or data.chosen_column),
            (None if self.text == "text" else self.text,),
        ]
        complete = [names for names in named if all(names)]
        self.named = [tuple(column_name(name) for name in names if name) for names in complete]
        self._shapes = self.named or [
            *((prompt, chosen) for prompt in (*MESSAGES, *PROMPTS) for chosen in CHOSEN),
            *((name,) for name in (*CHOSEN, *MESSAGES)),
            *((prompt, completion) for prompt in PROMPTS for completion in COMPLETIONS),
            ("text",),
        ]
        if are_tasks:
            questions = (shape[:-1] or shape for shape in self._shapes)
            self._shapes = list(dict.fromkeys(questions))
            if not self.named:
                self._shapes.sort(key=lambda shape: shape != ("prompt",))
        usual = {*PROMPTS, *COMPLETIONS, *self.rejected, *CONTEXTS, *SYSTEMS, *TOOLS}
        self.columns = usual.union(
            *self._shapes, [*OPTIONS, "text", "history", "label", "chat_messages"]
        )
        """The known column names. A JSON key with such a name belongs to a single row, so its value
        is never taken for a list of rows."""
        self._matching = lru_cache(8)(self._shapes_among)

    def reads(self, name: str) -> bool:
        """Returns whether a column could matter, so that its values need to be read."""
        if self._are_tasks:
            return True
        name = column_name(name)
        is_group_id = bool(GROUP_ID.fullmatch(name))
        is_known = name in (*self.columns, *SPLIT_COLUMNS) or is_group_id or names_choices(name)
        return self.takes_any or is_known or name == self.split_column or bool(hints_of(name))

    def matching(self, names: Iterable[str]) -> list[tuple[str, ...]]:
        """Returns the shapes whose columns are all among `names`, in order of preference."""
        return self._matching(tuple(names))

    def matching_named(self, names: Iterable[str]) -> list[tuple[str, ...]]:
        """Is like `matching`, but only for shapes that the spec names."""
        return self.matching(names) if self.named else []

    def without_names(self) -> "Shapes":
        """Returns the usual shapes, for a file that lacks the named columns."""
        return Shapes(self._unnamed, self.template)

    def of_table(self, columns: tuple[str, ...]) -> "Shapes":
        """Returns the shape of one entry of `data.other_tables`."""
        keys = {"prompt_column": columns[:-1], "completion_column": columns[-1], "labelled": True}
        return Shapes(self._unnamed.model_copy(update=keys), self.template)

    def of_row(self, cells: Cells) -> tuple[str, ...]:
        """Returns the first matching shape whose columns are all filled, or else the first match.

        Raises RowError if no shape matches.
        """
        shapes = [shape for shape in self.matching(cells) if self.named or _fits(shape, cells)]
        if not shapes:
            raise RowError(self.mismatch(cells))
        for shape in shapes:
            # An empty cell in a conversation must not turn its row into a document.
            if not self.named and self.is_document(shape, cells):
                continue
            if not any(is_blank(cells[name]) for name in shape):
                return shape
        return shapes[0]

    def is_document(self, shape: tuple[str, ...], cells: Cells) -> bool:
        """Returns whether a row of this shape is plain text rather than a conversation."""
        may_be_text = len(shape) == 1 and shape[0] in (self.text, *self.chosen)
        return may_be_text and not holds_messages(cells[shape[0]])

    def mismatch(self, names: Collection[str]) -> str:
        """Returns the cause for refusing a row that has these columns."""
        got = shown(", ".join(names)[:200]) or "none"
        if self.named:
            expected = " or ".join(" and ".join(shape) for shape in self.named)
            return f"the spec names the columns {expected}, but those found are: {got}; rename them"
        if {"image", "img"}.intersection(names):
            return (
                f"the columns ({got}) hold no text that is recognized; to classify the images, "
                'set task = "vision" (`new --task vision`), or else name data.text_column'
            )
        return (
            f"the columns ({got}) are not recognized; name the right ones in data.text_column, "
            "data.messages_column, or data.prompt_column and data.completion_column (as options: "
            "--text-column, --prompt-column, --completion-column; for preference pairs, "
            "--chosen-column and --rejected-column)"
        )

    def _shapes_among(self, names: tuple[str, ...]) -> list[tuple[str, ...]]:
        present = {column_name(name) for name in names}
        return [shape for shape in self._shapes if present.issuperset(shape)]


class RowConverter:
    """Converts the rows of one file, reports the bad rows, and refuses a file of mostly bad
    rows.

    `place` names the file for messages, and `how` describes its format for the report.
    """

    def __init__(self, shapes: Shapes, report: DataReport, place: str, how: str) -> None:
        self._shapes = shapes
        self._report = report
        self._place = place
        self._how = how
        self._described_columns: set[tuple[str, ...]] = set()
        """The combinations of used columns so far. It is empty until a row has had a known shape.
        """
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
                if not (self._described_columns or isinstance(row, RowError)):
                    unknown_bytes += json_size(row)
                place_in_file = place.removeprefix(f"{self._place}, ")
                first_error = first_error or f"{place_in_file}: {error}"
                may_go_on = self._shapes.skips_bad_rows and self._described_columns
                if num_bad >= BAD_ROWS_MAX and num_bad > num_good and not may_go_on:
                    break
                continue
            finally:
                while pending and self._described_columns:
                    self._report.num_rows += 1
                    self._report.skip_bad_row(*pending.pop(0))
            if isinstance(record, Document) and not record.text.strip():
                self._report.skip(EMPTY_TEXT, origin)
            else:
                num_good += 1
                self._report.num_rows += 1
                yield record
        if not self._described_columns:
            cause = first_error or "the file has no rows"
            sample_bytes = unknown_bytes if num_bad >= BAD_ROWS_MAX else 0
            raise NotDataError(self._place, cause, num_bad, sample_bytes)
        if num_bad > num_good and not self._shapes.skips_bad_rows:
            raise UserError(
                f"{self._place}: {num_bad:,} of the {num_bad + num_good:,} rows read cannot be "
                f"used. The first is {first_error}\n{ACCEPT_BAD_ROWS}"
            )

    def _record(self, row: JsonValue | RowError, origin: str) -> Record:
        """Converts one row and reports its warnings. Raises RowError if it cannot be learnt."""
        cells = self._cells(row, origin)
        shape = self._shapes.of_row(cells)
        is_text = self._shapes.is_document(shape, cells)
        rejected_names = [name for name in self._shapes.rejected if name not in shape]
        has_chosen = shape[-1] in self._shapes.chosen
        rejected = rejected_column(cells, rejected_names, has_chosen=has_chosen)
        used = shape if is_text else (*shape, *self._optional_columns(cells, shape))
        if rejected and rejected in cells:
            used = (*used, rejected)
        if self._shapes.names_classes:
            cells = cells | {name: with_class_names(cells[name]) for name in used}
        choices = None if rejected else self._choices(cells, shape)
        if choices:
            used = (*used, *(name for name in choices.columns if name not in used))
        # The reader has chosen the row by its split.
        known = (*used, *SPLIT_COLUMNS, self._shapes.split_column)
        others = {name: value for name, value in cells.items() if name not in known}
        # Beside a document or a column of classes, `label` is a class, and no verdict on the row.
        has_class = is_text or (self._shapes.is_labelled and bool(CLASS_NAME.fullmatch(shape[-1])))
        meaning = "class" if has_class else self._shapes.label_means
        if meaning is None and not is_blank(others.get("label")):
            meaning = self._assumed_meaning(cells, shape, origin, is_pair=bool(rejected))
        if meaning == "class" and not has_class:
            others.pop("label", None)
        elif meaning == "verdict" and (said := label_truth(others.get("label"))) is not None:
            others["label"] = said
        marks = read_marks({k: v for k, v in others.items() if k != "label" or meaning != "class"})
        self._describe(cells, used, marks)
        self._note_roles(cells, shape, used, marks, rejected)
        _require_learnt(marks)
        others = {name: value for name, value in others.items() if name not in marks}
        required = shape[-1:] if len(shape) > 2 else shape  # One of several inputs may be missing.
        warnings = list(value_warnings(cells, used, required, nan_is_text=self._shapes.nan_is_text))
        if choices:
            record, about_content = self._multiple_choice(cells, shape, choices, origin)
        else:
            record, about_content = self._content(cells, shape, origin, is_pair=bool(rejected))
        warnings += about_content
        if rejected:
            others = {name: value for name, value in others.items() if not is_a_note(name)}
            record, about_pair = self._pair(record, cells, shape, rejected, others)
            warnings += about_pair
        if isinstance(record, Document):
            warnings += marks_beside_text(others)
        else:
            warnings += self._unused_columns(others, record)
            record = _with_subjects(record, cells, used)
        count_unseen(others, record, self._report.columns)
        # A rejected side that cannot be read is reported with its cause.
        unread = rejected if isinstance(record.rejected, str) else None
        rewritten = (*choices.columns, shape[-1]) if choices else ()
        read = {name: cells[name] for name in used if name not in (unread, *rewritten)}
        report_lost_fields(lost_fields(read, content_of(record)), warnings, self._report, origin)
        self._report.note(warnings, origin)
        return record

    def _content(
        self, cells: Cells, shape: tuple[str, ...], origin: str, *, is_pair: bool
    ) -> tuple[Record, list[str]]:
        """Returns the record that the columns of `shape` make, and warnings about its messages."""
        if self._shapes.is_document(shape, cells):
            text = as_text(cells[shape[0]], f"column {shape[0]}")
            if self._shapes.template.is_rendered(text):
                return ChatText(self._shapes.template.with_start(text), origin), []
            return Document(text, origin), []
        content = {name: cells[name] for name in self._optional_columns(cells, shape)}
        nested = [name for name in shape if _is_nested(cells[name])] if len(shape) > 1 else []
        if shape[-1] in nested and not (self._shapes.named or is_pair):
            kind = "a list" if isinstance(cells[shape[-1]], list) else "an object"
            raise RowError(
                f"column {shape[-1]} is {kind}, not text; --completion-column {shape[-1]} learns "
                "it as JSON"
            )
        if self._shapes.named and len(shape) > 1:
            content |= self._prompt_and_answer(cells, shape, is_pair=is_pair)
            # The named inputs have been joined into one prompt, under the first one's name.
            shape = (shape[0], shape[-1])
        else:
            content |= {name: cells[name] for name in shape}
        conversation, remarks = read_conversation(
            content, shape, origin, self._shapes.system, is_pair=is_pair
        )
        if not self._shapes.nan_is_text:
            require_answers(conversation)
        remarks += [Change(f"column {shown(name)} is written as JSON") for name in nested]
        conversation, left_out = self._shapes.template.flagged(conversation)
        return conversation, remarks + left_out

    def _choices(self, cells: Cells, shape: tuple[str, ...]) -> Choices | None:
        """Returns the choices that are added to the question, if the row has any."""
        if len(shape) == 1 or self._shapes.template.is_rendered(cells[shape[0]]):
            return None
        return choices_in(cells, shape[-1])

    def _multiple_choice(
        self, cells: Cells, shape: tuple[str, ...], choices: Choices, origin: str
    ) -> tuple[Record, list[str]]:
        """Is like `_content`, but the prompt ends with the marked choices."""
        numbers = self._shapes.answer_numbers
        cells, lines = with_choices(cells, shape, choices, numbers, self._report, origin)
        if not choices.are_in_context:
            inputs = [name for name in shape[:-1] if name not in choices.columns]
            if not inputs:  # The choices are all that is asked.
                cells = cells | {shape[0]: lines}
                lines = ""
            shape = (*(inputs or shape[:1]), shape[-1])
        chat, remarks = self._content(cells, shape, origin, is_pair=False)
        assert isinstance(chat, Conversation)
        questions = [message for message in chat.messages if message["role"] == "user"]
        if lines and questions:
            questions[-1]["content"] = f"{questions[-1]['content']}\n\n{lines}"
        return chat, [*remarks, _MARKED]

    def _prompt_and_answer(self, cells: Cells, shape: tuple[str, ...], *, is_pair: bool) -> Cells:
        """Returns the prompt and the answer, under the first and the last name of `shape`."""
        answer = cells[shape[-1]]
        if self._shapes.is_labelled:
            self._has_message_answers |= holds_messages(answer)
            # An empty list means no label.
            has_no_label = answer in ([], {}) and not (is_pair or self._has_message_answers)
            answer = json.dumps(answer) if has_no_label else _nested_as_json(answer)
        return {shape[0]: self._input(cells, shape[:-1]), shape[-1]: answer}

    def _input(self, cells: Cells, names: tuple[str, ...]) -> JsonValue:
        """Returns the prompt. Several columns are joined, with a line "name: value" for each."""
        values = {name: cells[name] for name in names}
        if self._shapes.is_labelled:
            values = {name: _nested_as_json(value) for name, value in values.items()}
        if len(names) == 1:
            return values[names[0]]
        if any(map(self._shapes.template.is_rendered, values.values())):
            raise RowError("an input is already in the chat template; name that column alone")
        filled = [name for name in names if values[name] not in ([], {})]
        texts = {name: as_text(values[name], f"column {name}") for name in filled}
        return "\n".join(f"{name}: {text}" for name, text in texts.items() if text.strip())

    def _pair(
        self, chosen: Record, cells: Cells, shape: tuple[str, ...], column: str, unused: Cells
    ) -> tuple[Record, list[str]]:
        """Returns `chosen` with the rejected side from `column` attached, and the warnings.

        Only some tasks need the rejected side. If it is faulty, the cause is therefore stored in
        its place, and no error is raised.
        """
        if is_blank(cells.get(column)):
            return replace(chosen, rejected=f"column {column} is missing or empty"), []
        try:
            rejected, warnings = self._rejected(chosen, cells, shape, column)
        except RowError as error:
            cause = f"with column {column} in place of {shape[-1]}: {error}"
            return replace(chosen, rejected=cause), []
        doubt = prompt_doubt(chosen, rejected, unused, self._shapes.system)
        if doubt and doubt.is_certain:
            return replace(chosen, rejected=doubt.text), []
        if doubt:
            warnings.append(doubt.text)
        return replace(chosen, rejected=rejected), warnings

    def _rejected(
        self, chosen: Record, cells: Cells, shape: tuple[str, ...], column: str
    ) -> tuple[Record, list[str]]:
        """Reads the rejected side. If `chosen` is a whole chat, it may be just a last answer."""
        is_whole_chat = len(shape) == 1
        if is_whole_chat and isinstance(chosen, Conversation):
            answered = with_other_answer(chosen, cells[column], column)
            if answered:
                rejected, remarks = answered
                return self._shapes.template.flagged(rejected)[0], remarks
        with_rejected = cells | {shape[-1]: cells[column]}
        return self._content(with_rejected, shape, chosen.origin, is_pair=True)

    def _unused_columns(self, cells: Cells, conversation: Conversation) -> Iterator[str]:
        """Yields warnings about unused columns.

        Raises RowError if the messages need one of them.
        """
        if not cells:
            return
        contents = [str(message["content"]) for message in conversation.messages]
        media = [name for name, value in cells.items() if is_media(name) and not is_blank(value)]
        if media and not self._shapes.takes_pictures and any(map(PLACEHOLDER.search, contents)):
            name = shown(media[0][:40])
            raise RowError(f"its messages refer to column {name}, which is not text")
        yield from unused_in_chat(cells, "column {}", contents)

    def _assumed_meaning(
        self, cells: Cells, shape: tuple[str, ...], origin: str, *, is_pair: bool
    ) -> LabelMeaning:
        """Takes a boolean `label` for a verdict, and a number or a yes or no for a class.

        The report gets what `checks/refusals.py` needs to confirm that on all rows.
        """
        kind = label_kind(cells["label"])
        value = str(cells["label"]).strip()[:50]
        with suppress(RowError):
            chat, _ = self._content(cells, shape, origin, is_pair=is_pair)
            assert isinstance(chat, Conversation)
            answer = str(chat.messages[-1]["content"])
            if kind in ("no", "yes") and re.search(rf"(?i)\b{re.escape(value)}\b", answer):
                answer = kind  # Answers that state their label agree, whatever else they say.
            self._report.note_label(kind, value, answer, origin)
        # An unknown word marks nothing, but gets the warning of a mark that is ignored.
        return "verdict" if kind in ("false", "true", "other") else "class"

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

    def _optional_columns(self, cells: Cells, shape: tuple[str, ...]) -> list[str]:
        """Returns the columns beyond `shape` that a conversation uses, such as `system`.

        Nothing can be added to a question that is already in the template.
        """
        match cells[shape[0]]:
            case [{"content": opening}, *_] | opening if self._shapes.template.is_rendered(opening):
                return []
        names = [*SYSTEMS, *TOOLS]
        if len(shape) == 2:
            names.append("history")
            if not (self._shapes.named or holds_messages(cells[shape[0]])):
                names.extend(CONTEXTS)
        return [name for name in names if name in cells and name not in shape]

    def _note_roles(
        self,
        cells: Cells,
        shape: tuple[str, ...],
        used: tuple[str, ...],
        marks: Iterable[str],
        rejected: str | None,
    ) -> None:
        """Tells the report how each column is used. Later rows may have further columns."""
        roles: dict[str, Role] = dict.fromkeys(cells, "left out")
        roles.update(dict.fromkeys(used, "input"))
        roles.update(dict.fromkeys(marks, "mark"))
        if rejected in used:
            roles.update({shape[-1]: "chosen", str(rejected): "rejected"})
        elif len(shape) > 1:
            roles[shape[-1]] = "answer"
        else:
            roles[shape[0]] = "text" if self._shapes.is_document(shape, cells) else "chat"
        self._report.note_roles(roles)

    def _describe(self, cells: Cells, used: tuple[str, ...], marks: Iterable[str]) -> None:
        """Notes in the report which columns are read, once for each combination of them."""
        used = (*used, *marks)
        if used in self._described_columns or len(self._described_columns) > NOTES_MAX:
            return
        self._described_columns.add(used)
        *others, last = used
        columns = f"columns {', '.join(others)} and {last}" if others else f"column {last}"
        unused = ", ".join(name for name in cells if name not in used)
        if unused:
            columns += f" (not used: {shown(unused[:200])})"
        self._report.note_read(f"{self._how}, {columns}", self._place)


def _with_subjects(chat: Conversation, cells: Cells, used: Collection[str]) -> Conversation:
    """Adds the passages that the model reads, and any id of the row's chat or document."""
    # Alpaca's `input` is as often a filler, and so is a single word.
    values = [cells[name] for name in used if name in PASSAGES and name != "input"]
    texts = [each.passage if isinstance(each, WithOptions) else str(each) for each in values]
    passages = [text for text in texts if " " in text.strip() or not text.isascii()]
    ids = [cells[name] for name in cells if GROUP_ID.fullmatch(name)]
    subjects = (*passages, *(str(each) for each in ids if not is_blank(each)))
    return replace(chat, subjects=subjects) if subjects else chat


def _require_learnt(marks: dict[str, bool]) -> None:
    """Raises NothingToLearnError if any of a row's marks says not to learn it."""
    for name, is_learnt in marks.items():
        if not is_learnt:
            what = "its answer as undesirable" if name in VERDICTS else "it not to be learnt"
            advice = "add --label-means class" if name == "label" else "rename the column"
            raise NothingToLearnError(f"column {name} marks {what} (if not, {advice})")


def _nested_as_json(value: JsonValue) -> JsonValue:
    """Returns a non-empty list or object, such as several labels, as JSON, unless it is
    messages."""
    return json.dumps(value, ensure_ascii=False) if _is_nested(value) else value


def _is_nested(value: JsonValue) -> bool:
    return isinstance(value, list | dict) and bool(value) and not holds_messages(value)


def _fits(shape: tuple[str, ...], cells: Cells) -> bool:
    """Returns whether a row's values fit a shape whose columns it has.

    The names `contents` and `chosen` have other uses too, and a pair may store its chat a second
    time in a format of its own.
    """
    if "contents" in shape and not holds_messages(cells["contents"]):
        return False
    if shape[-1] not in CHOSEN:
        return True
    # Chosen messages need a prompt of messages or text. Any other chosen value needs a rejected
    # one.
    if holds_messages(cells[shape[-1]]):
        first = cells[shape[0]]
        return holds_messages(first) or not isinstance(first, list | dict)
    return any(name in cells for name in REJECTED)
