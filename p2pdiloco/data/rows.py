"""Turns a row into a document or a conversation, by its columns."""

import json
import re
from collections.abc import Collection, Iterable, Iterator
from dataclasses import replace
from functools import lru_cache

from pydantic import JsonValue

from p2pdiloco.data.cells import Row, as_text, check_value, column_name, is_blank, structured
from p2pdiloco.data.chat.conversations import (
    CONTEXTS,
    SYSTEMS,
    TOOLS,
    Cells,
    holds_messages,
    read_conversation,
)
from p2pdiloco.data.chat.exports import exported_messages
from p2pdiloco.data.limits import NotDataError, NothingToLearnError, RowError
from p2pdiloco.data.marks import VERDICTS, read_marks, truth
from p2pdiloco.data.paths import shown
from p2pdiloco.data.records import NOTES_MAX, Conversation, DataReport, Document, Record
from p2pdiloco.data.unused import (
    could_matter,
    count_unseen,
    is_media,
    unused_beside_text,
    unused_in_chat,
)
from p2pdiloco.errors import UserError
from p2pdiloco.spec import DataSpec

BAD_ROWS_MAX = 1000
"""From this many bad rows on, a file is refused as soon as they outnumber the good ones."""

EMPTY_TEXT = "the text is empty"

_MESSAGES = ("messages", "conversations", "conversation", "contents")
PROMPTS = ("instruction", "prompt", "question", "query", "problem", "input", "user")
COMPLETIONS = ("output", "completion", "response", "solution", "answer", "assistant")
_CHOSEN = ("chosen", "chosen_response", "chosen_messages", "response_chosen", "preferred_output")
_REJECTED = (*(name.replace("chosen", "rejected") for name in _CHOSEN[:-1]), "non_preferred_output")
CLASS_NAME = re.compile(
    r"(.*_)?(label|class|category|categories|intent|sentiment|emotion|target|tag)s?(_text|_name)?"
)
_OF_A_PAIR = re.compile("chosen|rejected|preferred")
_PLACEHOLDER = re.compile(r"<\|?(image|img|video|audio)[\w ]{0,12}\|?>")


class Shapes:
    """The sets of columns that make a row, in order of preference. The spec's replace the usual."""

    takes_any = False
    """Whether tables of unknown columns are parsed too."""

    def __init__(self, data: DataSpec) -> None:
        self.text = column_name(data.text_column)
        self.messages = column_name(data.messages_column or "messages")
        self.system, self.is_labelled, prompt = data.system, data.labelled, data.prompt_column
        named = [
            (data.messages_column,),
            (*(prompt if isinstance(prompt, tuple) else [prompt]), data.completion_column),
            (None if self.text == "text" else self.text,),
        ]
        self.named = [tuple(column_name(n) for n in names if n) for names in named if all(names)]
        self._shapes = self.named or [
            *((prompt, chosen) for prompt in (*_MESSAGES, *PROMPTS) for chosen in _CHOSEN),
            *((name,) for name in (*_CHOSEN, *_MESSAGES)),
            *((prompt, completion) for prompt in PROMPTS for completion in COMPLETIONS),
            ("text",),
        ]
        usual = {*PROMPTS, *COMPLETIONS, *_REJECTED, *CONTEXTS, *SYSTEMS, *TOOLS}
        self.columns = usual.union(
            *self._shapes, ["text", "choices", "options", "history", "label", "chat_messages"]
        )
        """The columns of one row, which therefore never hold a list of rows."""
        self._matching = lru_cache(8)(self._shapes_among)

    def reads(self, name: str) -> bool:
        name = column_name(name)
        return self.takes_any or name in self.columns or could_matter(name)

    def matching(self, names: Iterable[str]) -> list[tuple[str, ...]]:
        return self._matching(tuple(names))

    def of_row(self, cells: Cells) -> tuple[str, ...]:
        """Returns the first shape whose columns are filled, or else the first."""
        if not (shapes := [s for s in self.matching(cells) if self.named or _fits(s, cells)]):
            raise RowError(self.mismatch(cells))
        # A gap in a conversation must not turn its row into a document.
        filled = (s for s in shapes if s != ("text",) and not any(is_blank(cells[n]) for n in s))
        return next(filled, shapes[0])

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
            "--text-column, --prompt-column, --completion-column)"
        )

    def _shapes_among(self, names: tuple[str, ...]) -> list[tuple[str, ...]]:
        return list(filter(set(map(column_name, names)).issuperset, self._shapes))


class RowConverter:
    """Converts the rows of one file, reports the bad ones, and refuses the file if most are."""

    def __init__(self, shapes: Shapes, report: DataReport, place: str, how: str) -> None:
        self._shapes, self._report, self._place, self._how = shapes, report, place, how
        self._described: set[tuple[str, ...]] = set()
        self._has_classes = False

    def records(self, rows: Iterable[Row]) -> Iterator[Record]:
        num_good, num_bad, first = 0, 0, ""
        pending: list[tuple[str, str]] = []  # A file that is skipped whole is reported only once.
        for origin, row in rows:
            try:
                record = self._record(row, origin)
            except NothingToLearnError as error:
                pending.append((str(error), origin))
                num_good += 1
                continue
            except RowError as error:
                pending.append((str(error), origin))
                num_bad += 1
                first = first or f"{origin.removeprefix(self._place + ', ')}: {error}"
                if num_bad >= BAD_ROWS_MAX and num_bad > num_good:
                    break
                continue
            finally:
                while pending and self._described:
                    self._report.skip(*pending.pop(0))
            if isinstance(record, Document) and not record.text.strip():
                self._report.skip(EMPTY_TEXT, origin)
            else:
                num_good += 1
                yield record
        if not self._described:
            raise NotDataError(self._place, first or "the file has no rows")
        if num_bad > num_good:
            raise UserError(
                f"{self._place}: {num_bad:,} of the {num_bad + num_good:,} rows read cannot be "
                f"used; correct or remove them. The first is {first}"
            )

    def _record(
        self, row: JsonValue | RowError, origin: str, *, is_rejected: bool = False
    ) -> Record:
        cells = self._cells(row)
        shape = self._shapes.of_row(cells)
        may_be_text = shape == (self._shapes.text,) or (shape[0] in _CHOSEN and len(shape) == 1)
        is_text = may_be_text and not holds_messages(cells[shape[0]])
        used = shape if is_text else (*shape, *self._extras(cells, shape))
        others = {name: value for name, value in cells.items() if name not in used}
        has_class = self._shapes.is_labelled and bool(CLASS_NAME.fullmatch(shape[-1]))
        marks = self._marks(others, is_classified=is_text or has_class)
        is_pair = _is_pair(cells, shape)
        rivals = [name for name in _REJECTED if is_pair and not is_blank(cells.get(name))][:1]
        self._describe(cells, (*used, *rivals), marks)
        if against := [name for name, is_learnt in marks.items() if not is_learnt]:
            what = "its answer as undesirable" if against[0] in VERDICTS else "it not to be learnt"
            raise NothingToLearnError(f"column {against[0]} marks {what} (if not, rename it)")
        others = {
            name: value
            for name, value in others.items()
            if name not in marks
            and not (is_pair and name not in _CHOSEN and _OF_A_PAIR.search(name))
        }
        record: Record
        if is_text:
            record = Document(as_text(cells[shape[0]], f"column {shape[0]}"), origin)
            warnings = [*unused_beside_text(others, record.text, is_named=bool(self._shapes.named))]
        else:
            content = {name: cells[name] for name in used}
            if self._shapes.named and shape[1:]:
                content = {name: cells[name] for name in used if name not in shape}
                content |= _as_exchange(cells, shape, as_json=self._shapes.is_labelled)
                shape = shape[0], shape[-1]
            system = self._shapes.system
            record, warnings = read_conversation(content, shape, origin, system, is_pair=is_pair)
            warnings += _unused_columns(others, record)
        if is_rejected:
            return record
        count_unseen(others, record, self._report.columns)
        if is_pair:
            record = replace(record, rejected=self._rejected(cells, shape[-1], rivals, origin))
        for warning in dict.fromkeys(warnings):
            self._report.warn(warning, origin)
        return record

    def _marks(self, cells: Cells, *, is_classified: bool) -> dict[str, bool]:
        """Returns a row's flags. Once a file has shown a label such as 2, its 0 and 1 are classes
        too."""
        label = cells.get("label")
        self._has_classes |= str(label).isdecimal() and truth(label) is None
        if is_classified or (self._has_classes and str(label).isdecimal()):
            cells = {name: value for name, value in cells.items() if name != "label"}
        return read_marks(cells)

    def _rejected(self, cells: Cells, chosen: str, rivals: list[str], origin: str) -> Record | str:
        """Reads the row with the other answer. Only some tasks need it, so a fault is returned."""
        if not rivals:
            return "the rejected answer is missing or empty"
        try:
            return self._record(cells | {chosen: cells[rivals[0]]}, origin, is_rejected=True)
        except RowError as error:
            return f"with column {rivals[0]} in place of {chosen}: {error}"

    def _cells(self, row: JsonValue | RowError) -> Cells:
        if isinstance(row, RowError):
            raise row
        check_value(row)
        if isinstance(row, str) and row.startswith('{"'):
            row = structured(row, "the object inside a string")
        if holds_messages(row) and not isinstance(row, dict):
            return {self._shapes.messages: row}
        if isinstance(row, str):
            return {self._shapes.text: row}
        if not isinstance(row, dict):
            raise RowError("a row must be an object, a string or a list of messages")
        if not self._shapes.named and (messages := exported_messages(row)) is not None:
            return {self._shapes.messages: messages}
        cells = {column_name(name): value for name, value in row.items()}
        if len(cells) < len(row):
            raise RowError("two columns have names that differ only in letter case or blanks")
        if isinstance(request := cells.get("input"), dict) and "messages" in request:
            del cells["input"]  # OpenAI's preference data
            return {**request, **cells}
        return cells

    def _extras(self, cells: Cells, shape: tuple[str, ...]) -> list[str]:
        names = [*SYSTEMS, *TOOLS]
        if len(shape) == 2:
            is_plain = not (self._shapes.named or holds_messages(cells[shape[0]]))
            names += ["history", *(CONTEXTS if is_plain else ())]
        return [name for name in names if name in cells and name not in shape]

    def _describe(self, cells: Cells, used: tuple[str, ...], marks: Iterable[str]) -> None:
        if (used := (*used, *marks)) in self._described or len(self._described) > NOTES_MAX:
            return
        self._described.add(used)
        *others, last = used
        columns = f"columns {', '.join(others)} and {last}" if others else f"column {last}"
        if unused := shown(", ".join(name for name in cells if name not in used)[:200]):
            columns += f" (not used: {unused})"
        self._report.note_read(f"{self._how}, {columns}", self._place)


def _as_exchange(cells: Cells, shape: tuple[str, ...], *, as_json: bool) -> Cells:
    """Returns the first and last of the named columns. The first takes in any other inputs, each
    after its name. A list or object, such as several labels, may be written `as_json`."""

    def plain(value: JsonValue) -> JsonValue:
        is_nested = isinstance(value, list | dict) and not holds_messages(value)
        return json.dumps(value, ensure_ascii=False) if as_json and is_nested and value else value

    *inputs, answer = shape
    prompt = plain(cells[inputs[0]])
    if inputs[1:]:
        texts = {name: as_text(plain(cells[name]), f"column {name}") for name in inputs}
        prompt = "\n".join(f"{name}: {text}" for name, text in texts.items() if text.strip())
    return {inputs[0]: prompt, answer: plain(cells[answer])}


def _fits(shape: tuple[str, ...], cells: Cells) -> bool:
    """Whether a row has this shape. The names `contents` and `chosen` have other uses too."""
    if "contents" in shape and not holds_messages(cells["contents"]):
        return False
    if shape[-1] in _CHOSEN:
        return holds_messages(cells[shape[-1]]) or any(name in cells for name in _REJECTED)
    return True


def _is_pair(cells: Cells, shape: tuple[str, ...]) -> bool:
    """Whether a row is a preference pair. A column `rejected` by itself may be just yes or no."""
    rejected = [name for name in _REJECTED if not is_blank(cells.get(name))]
    if shape[-1] in _CHOSEN or not rejected:
        return shape[-1] in _CHOSEN
    return shape[-1] not in _REJECTED and (
        rejected != ["rejected"] or truth(cells["rejected"]) is None
    )


def _unused_columns(cells: Cells, conversation: Conversation) -> Iterator[str]:
    if not cells:
        return
    contents = [str(message["content"]) for message in conversation.messages]
    media = [name for name, value in cells.items() if is_media(name) and not is_blank(value)]
    if media and any(map(_PLACEHOLDER.search, contents)):
        raise RowError(f"its messages refer to column {shown(media[0][:40])}, which is not text")
    yield from unused_in_chat(cells, "column {}", contents)
