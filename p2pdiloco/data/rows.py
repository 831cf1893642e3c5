"""Recognizes the shape of a row from its columns, and makes a document or conversation of it."""

import re
from collections.abc import Collection, Iterable, Iterator

from pydantic import JsonValue

from p2pdiloco.data.cells import Row, as_text, check_value, column_name, is_blank, structured
from p2pdiloco.data.limits import NotDataError, RowError
from p2pdiloco.data.paths import shown
from p2pdiloco.data.records import Conversation, DataReport, Document, Record
from p2pdiloco.data.turns import Turn, is_message, read_tools, read_turns, turn
from p2pdiloco.errors import UserError
from p2pdiloco.spec import DataSpec

BAD_ROWS_MAX = 1000
"""From this many bad rows on, a file is refused as soon as they outnumber the good ones."""

_MESSAGES = ("messages", "conversations", "conversation")
_PROMPTS = ("instruction", "prompt", "question", "query", "problem", "input", "user")
_COMPLETIONS = ("output", "completion", "response", "solution", "answer", "assistant")
_CONTEXTS = ("input", "context", "passage")
_SYSTEMS = ("system", "system_prompt")
_TOOLS = ("tools", "functions")
_CONTENT = {*_PROMPTS, *_COMPLETIONS, *_CONTEXTS, "text", "choices", "options", "reasoning"}
"""Columns that an answer may depend on, so that leaving one out deserves a warning."""

_MESSAGES_AS_TEXT = re.compile(r"""\s*\[\s*\{\s*["'](role|from|content)["']\s*:""")
_ROLE_KEY = re.compile(r"""["'](role|from)["']\s*:\s*["'](user|human|assistant|gpt)["']""")

Cells = dict[str, JsonValue]


class Shapes:
    """The sets of columns that make a row, in order of preference. The spec's replace the usual."""

    def __init__(self, data: DataSpec) -> None:
        self.text = column_name(data.text_column)
        self.messages = column_name(data.messages_column or "messages")
        named = [
            (data.messages_column,),
            (data.prompt_column, data.completion_column),
            (None if self.text == "text" else self.text,),
        ]
        self.named = [tuple(column_name(n) for n in names if n) for names in named if all(names)]
        self._shapes = self.named or [
            *((name,) for name in _MESSAGES),
            *((prompt, completion) for prompt in _PROMPTS for completion in _COMPLETIONS),
            ("text",),
        ]
        self.columns = _CONTENT.union(*self._shapes, _SYSTEMS, _TOOLS, ["history", "label"])
        """All columns that are looked at."""

    def reads(self, name: str) -> bool:
        return column_name(name) in self.columns

    def matching(self, names: Iterable[str]) -> list[tuple[str, ...]]:
        return list(filter(set(map(column_name, names)).issuperset, self._shapes))

    def mismatch(self, names: Collection[str]) -> str:
        """Returns the cause for refusing a row that has these columns."""
        got = shown(", ".join(names)[:200]) or "none"
        if self.named:
            expected = " or ".join(" and ".join(shape) for shape in self.named)
            return f"the spec names the columns {expected}, but those found are: {got}"
        if {"image", "img"}.intersection(names):
            return (
                f"the columns ({got}) hold no text that is recognized; to classify the images, "
                'set task = "vision" (`new --task vision`), or else name data.text_column'
            )
        return (
            f"the columns ({got}) are not recognized; name the right ones in data.text_column, "
            "data.messages_column, or data.prompt_column and data.completion_column"
        )


class RowConverter:
    """Converts the rows of one file, reports the bad ones, and refuses the file if most are."""

    def __init__(self, shapes: Shapes, report: DataReport, place: str, how: str) -> None:
        self._shapes, self._report, self._place, self._how = shapes, report, place, how
        self._described: set[tuple[str, ...]] = set()

    def records(self, rows: Iterable[Row]) -> Iterator[Record]:
        num_good, num_bad, first = 0, 0, ""
        pending: list[tuple[str, str]] = []  # A file that is skipped whole is reported only once.
        for origin, row in rows:
            try:
                record = self._record(row, origin)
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
                self._report.skip("the text is empty", origin)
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

    def _record(self, row: JsonValue | RowError, origin: str) -> Record:
        cells = self._cells(row)
        if not (shapes := self._shapes.matching(cells)):
            raise RowError(self._shapes.mismatch(cells))
        # A gap in a conversation must not turn its row into a document.
        filled = (s for s in shapes if s != ("text",) and not any(is_blank(cells[n]) for n in s))
        shape = next(filled, shapes[0])
        is_text = shape == (self._shapes.text,) and not holds_messages(cells[shape[0]])
        used = shape if is_text else (*shape, *self._extras(cells, shape))
        self._describe(cells, used)
        if is_text:
            return Document(as_text(cells[shape[0]], f"column {shape[0]}"), origin)
        if str(cells.get("label")).lower() == "false" and "completion" in shape:
            raise RowError("its label marks the completion as undesirable, as in data for KTO")
        conversation = _conversation({name: cells[name] for name in used}, shape, origin)
        for name in sorted(_CONTENT.intersection(cells).difference(used)):
            if not _is_redundant(cells[name], conversation):
                self._report.warn(f"column {name} is not part of what the model sees", origin)
        return conversation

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
        cells = {column_name(name): value for name, value in row.items()}
        if len(cells) < len(row):
            raise RowError("two columns have names that differ only in letter case or blanks")
        return cells

    def _extras(self, cells: Cells, shape: tuple[str, ...]) -> list[str]:
        names = [*_SYSTEMS, *_TOOLS]
        if len(shape) == 2:
            is_plain = not (self._shapes.named or holds_messages(cells[shape[0]]))
            names += ["history", *(_CONTEXTS if is_plain else ())]
        return [name for name in names if name in cells and name not in shape]

    def _describe(self, cells: Cells, used: tuple[str, ...]) -> None:
        if used in self._described:
            return
        self._described.add(used)
        *others, last = used
        columns = f"columns {', '.join(others)} and {last}" if others else f"column {last}"
        if unused := shown(", ".join(name for name in cells if name not in used)[:200]):
            columns += f" (not used: {unused})"
        self._report.note_read(f"{self._how}, {columns}", self._place)


def _conversation(cells: Cells, shape: tuple[str, ...], origin: str) -> Conversation:
    cells = {name: value for name, value in cells.items() if not is_blank(value)}
    if missing := [name for name in shape if name not in cells]:
        raise RowError(f"column {missing[0]} is empty")
    extras = {name: value for name, value in cells.items() if name not in shape}
    if len(shape) == 1:
        turns = read_turns(cells[shape[0]], shape[0])
    else:
        prompt, completion = shape
        asked = _side(cells[prompt], prompt, "user")
        contexts = [as_text(extras[n], f"column {n}") for n in _CONTEXTS if n in extras]
        if contexts:
            asked = [turn("user", "\n\n".join([as_text(cells[prompt], prompt), *contexts]))]
        turns = _history(extras.get("history")) + [(message, False) for message, _ in asked]
        turns += _side(cells[completion], completion, "assistant")
    turns = _with_system(turns, next((extras[n] for n in _SYSTEMS if n in extras), None))
    answers = {i: learnt for i, (m, learnt) in enumerate(turns) if m["role"] == "assistant"}
    if not any(answers.values()):
        raise RowError("the conversation has no assistant message to learn")
    return Conversation(
        [message for message, _ in turns],
        origin,
        read_tools(next((extras[n] for n in _TOOLS if n in extras), None)),
        frozenset(index for index, is_learnt in answers.items() if not is_learnt),
    )


def _side(value: JsonValue, column: str, role: str) -> list[Turn]:
    if holds_messages(value):
        return read_turns([value] if isinstance(value, dict) else value, column)
    return [turn(role, as_text(value, f"column {column}"))]


def _history(value: JsonValue) -> list[Turn]:
    pairs = structured(value, "column history") or []
    if holds_messages(pairs):
        return read_turns(pairs, "history")
    turns = []
    for pair in pairs if isinstance(pairs, list) else [pairs]:
        match pair:
            case [str(question), str(answer)]:
                turns += [turn("user", question), turn("assistant", answer)]
            case _:
                raise RowError("column history is not a list of [question, answer] pairs")
    return turns


def _with_system(turns: list[Turn], value: JsonValue) -> list[Turn]:
    if not (system := as_text(value, "the system column")):
        return turns
    if not turns or turns[0][0]["role"] != "system":
        return [turn("system", system), *turns]
    if turns[0][0]["content"] != system:
        raise RowError("the system column differs from the conversation's system message")
    return turns


def holds_messages(value: JsonValue) -> bool:
    if isinstance(value, str):
        return bool(_MESSAGES_AS_TEXT.match(value) and _ROLE_KEY.search(value))
    return any(map(is_message, value if isinstance(value, list) else [value]))


def _is_redundant(value: JsonValue, conversation: Conversation) -> bool:
    """Tells whether a cell is empty, part of a message, or the conversation written out."""
    if is_blank(value) or isinstance(value, list | dict):
        return is_blank(value)
    text = as_text(value, "a cell").strip()
    contents = [str(message["content"]).strip() for message in conversation.messages]
    return any(text in content for content in contents) or all(
        content.partition("\n")[0] in text for content in contents[-2:]
    )
