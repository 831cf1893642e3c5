"""Decides by one rule what each column of a row is for, in every task.

A *shape* is a set of columns that makes a record, such as ("question", "answer"). The spec may name
shapes, and otherwise a list of usual ones applies. A row gets the first shape whose columns it has.
A shape of one column holds a text or a whole chat. In a longer one, the last column is the answer
and the others are the prompt.

The other columns get their use from their names: `system` or `tools` joins the conversation,
`weight` marks whether the row is learnt, and `rejected` makes it a pair. The rest is left out.
`converter.py` builds the record from that `Layout`.
"""

from collections.abc import Collection, Iterable
from dataclasses import dataclass
from enum import IntFlag, auto
from functools import lru_cache

from pydantic import JsonValue

from p2pdiloco.data.cells import column_name, is_blank
from p2pdiloco.data.chat.conversations import Cells, holds_messages
from p2pdiloco.data.chat.template_marks import NO_TEMPLATE, TemplateMarks
from p2pdiloco.data.column_names import (
    CHOSEN,
    CLASS_NAME,
    COMPLETIONS,
    CONTEXTS,
    FLAG_PREFIX,
    GROUP_ID,
    MESSAGES,
    METADATA,
    OPTIONS,
    PASSAGES,
    PROMPTS,
    REJECTED,
    SPLIT_COLUMNS,
    SYSTEMS,
    TOOLS,
    is_media,
)
from p2pdiloco.data.limits import RowError
from p2pdiloco.data.marks import may_mark, truth
from p2pdiloco.data.paths import shown
from p2pdiloco.data.records import Role
from p2pdiloco.data.row_shapes.choices import may_hold_choices
from p2pdiloco.errors import UserError
from p2pdiloco.spec.data import DataSpec

BAD_ROWS_MAX = 1000
"""From this many bad rows on, a file is refused as soon as they outnumber the good ones."""

LAYOUTS_REMEMBERED = 64
"""A file has a layout for each combination of its columns that are empty, which are seldom many."""

_KEYS_OF_ALL_FILES = {
    "system",
    "class_names",
    "split_column",
    "label_means",
    "answer_numbers",
    "nan_is_text",
    "skip_bad_rows",
    "image_size",
}
"""The keys of [data] that also apply to a file without the named columns."""


class Kind(IntFlag):
    """All that a cell's value contributes to the layout of its row."""

    EMPTY = auto()
    TEXT = auto()
    MESSAGES = auto()
    NESTED = auto()
    """Any other list or object."""
    BRACKETED = auto()
    """A text that begins with a bracket, and so may be a list or an object written as JSON."""
    RENDERED = auto()
    """Its text, or its first message, is already in the chat template."""
    YES_OR_NO = auto()
    """A yes or no in a column `rejected`, which is then a flag and not a pair's worse answer."""


@dataclass(frozen=True, slots=True, eq=False, kw_only=True)
class Layout:
    """The columns of a row by their use. A column that has none is left out.

    It depends only on the names of the columns, and on the `Kind` of value in the known ones, so
    `Shapes` makes it once for all rows of a kind.
    """

    names: tuple[str, ...]
    """All columns."""
    shape: tuple[str, ...]
    """The columns that a row must have: its `inputs`, and its `answer` if that is learnt."""
    inputs: tuple[str, ...]
    """The columns of the prompt, or the one column of a whole chat or a text."""
    answer: str | None
    is_text: bool
    is_chat: bool
    """Whether one column holds the whole chat."""
    optional: tuple[str, ...]
    """The further columns that the model reads, such as `system`."""
    rejected: str | None
    """The column of a pair's rejected side, which the row may lack. It is None for other rows."""
    used: tuple[str, ...]
    """The columns of the shape, the optional ones, and that of the rejected side."""
    nested: tuple[str, ...]
    """The used columns that may have fields of their own."""
    choices: tuple[str, ...]
    """The columns that may hold the choices of a multiple choice."""
    marks: tuple[str, ...]
    """The columns that may say whether the row is learnt."""
    media: tuple[str, ...]
    """The columns of pictures or recordings that the model does not get."""
    passages: tuple[str, ...]
    ids: tuple[str, ...]
    """Rows that agree in a column of `passages` or `ids` are held out together."""

    @property
    def required(self) -> tuple[str, ...]:
        """The columns that may not be empty. One of several inputs may be."""
        return self.shape[len(self.inputs) :] if len(self.inputs) > 1 else self.shape

    def roles(self, choices: tuple[str, ...], marks: tuple[str, ...]) -> dict[str, Role]:
        """Returns the role of each column, in a row that has these choices and marks."""
        roles: dict[str, Role] = dict.fromkeys(self.names, "left out")
        roles.update(dict.fromkeys((*self.used, *choices), "input"))
        roles.update(dict.fromkeys(marks, "mark"))
        if self.rejected and self.rejected in self.used:
            roles.update({self.shape[-1]: "chosen", self.rejected: "rejected"})
        elif self.answer:
            roles[self.answer] = "answer"
        elif self.is_text or self.is_chat:
            roles[self.inputs[0]] = "text" if self.is_text else "chat"
        return roles


_Kinds = dict[str, Kind]
"""The kind of value in each known column of a row."""


class Shapes:
    """The shapes that a row may have, in order of preference.

    If the spec names columns, their shapes (`named`) replace the usual ones.

    With `are_tasks`, rows are the problems of an RL run, which have no answer to learn. Their
    shapes then end before the answer, and every column is read. As in TRL, `prompt` comes first.
    """

    takes_any = False
    """Whether tables of unknown columns are parsed too."""

    takes_pictures = False
    """Whether the pictures that are embedded in a table are read."""

    pictures: tuple[str, ...] = ()
    """The columns whose pictures the model gets."""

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
        self._matching = lru_cache(LAYOUTS_REMEMBERED)(self._shapes_among)
        self._layout = lru_cache(LAYOUTS_REMEMBERED)(self._new_layout)

    def reads(self, name: str) -> bool:
        """Returns whether a column could matter, so that its values need to be read."""
        name = column_name(name)
        is_known = name in (*self.columns, *SPLIT_COLUMNS, *METADATA, self.split_column)
        may_select = name.startswith(FLAG_PREFIX) or may_mark(name) or GROUP_ID.fullmatch(name)
        may_be_input = may_hold_choices(name) or is_media(name)
        return bool(self._are_tasks or self.takes_any or is_known or may_select or may_be_input)

    def matching(self, names: Iterable[str]) -> list[tuple[str, ...]]:
        """Returns the shapes whose columns are all among `names`, in order of preference."""
        return self._matching(tuple(names))

    def matching_named(self, names: Iterable[str]) -> list[tuple[str, ...]]:
        """Is like `matching`, but only for shapes that the spec names."""
        return self.matching(names) if self.named else []

    def without_names(self) -> Shapes:
        """Returns the usual shapes, for a file that lacks the named columns."""
        return Shapes(self._unnamed, self.template)

    def of_table(self, columns: tuple[str, ...]) -> Shapes:
        """Returns the shape of one entry of `data.other_tables`."""
        keys = {"prompt_column": columns[:-1], "completion_column": columns[-1], "labelled": True}
        return Shapes(self._unnamed.model_copy(update=keys), self.template)

    def layout(self, cells: Cells) -> Layout:
        """Returns the use of each of a row's columns. Raises RowError if it has no shape."""
        known = (name for name in cells if name in self.columns)
        kinds = tuple(_kind_of(name, cells[name], self.template) for name in known)
        return self._layout(tuple(cells), kinds)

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

    def _new_layout(self, names: tuple[str, ...], known_kinds: tuple[Kind, ...]) -> Layout:
        known = (name for name in names if name in self.columns)
        kinds = dict(zip(known, known_kinds, strict=True))
        shape = self._shape(names, kinds)
        inputs, answer = self._inputs_and_answer(shape, kinds)
        is_text = self._is_text(shape, kinds)
        is_chat = not is_text and self._is_chat(shape, kinds)
        rejected = None if self._are_tasks else self._rejected_column(shape, kinds)
        optional = () if is_text else self._optional_columns(inputs, answer, kinds, is_chat=is_chat)
        used = (*shape, *optional, *([rejected] if rejected and rejected in kinds else []))
        has_fields = Kind.MESSAGES | Kind.NESTED | Kind.BRACKETED
        unused = [name for name in names if name not in used]
        return Layout(
            names=names,
            shape=shape,
            inputs=inputs,
            answer=answer,
            is_text=is_text,
            is_chat=is_chat,
            optional=optional,
            rejected=rejected,
            used=used,
            nested=tuple(name for name in used if kinds[name] & has_fields),
            choices=self._choice_columns(names, inputs, answer, kinds, is_pair=bool(rejected)),
            marks=self._marks(unused, shape, is_text=is_text),
            media=() if self.takes_pictures else tuple(filter(is_media, unused)),
            # Alpaca's `input` is as often a filler as a passage.
            passages=tuple(name for name in used if name in PASSAGES and name != "input"),
            ids=tuple(filter(GROUP_ID.fullmatch, names)),
        )

    def _shape(self, names: tuple[str, ...], kinds: _Kinds) -> tuple[str, ...]:
        """Returns the first matching shape whose columns are all filled, or else the first one."""
        shapes = [shape for shape in self.matching(names) if self.named or _fits(shape, kinds)]
        if not shapes:
            raise RowError(self.mismatch(names))
        for shape in shapes:
            # An empty cell in a conversation must not turn its row into a document.
            may_stand_in = self.named or not self._is_text(shape, kinds)
            if may_stand_in and all(kinds[name] != Kind.EMPTY for name in shape):
                return shape
        return shapes[0]

    def _inputs_and_answer(
        self, shape: tuple[str, ...], kinds: _Kinds
    ) -> tuple[tuple[str, ...], str | None]:
        if not self._are_tasks:
            return (shape[:-1], shape[-1]) if len(shape) > 1 else (shape, None)
        named = [each[-1] for each in self.named if each[:-1] == shape]
        usual = (*COMPLETIONS, "label")
        answers = (name for name in (named if self.named else usual) if name in kinds)
        return shape, next(answers, None)

    def _is_text(self, shape: tuple[str, ...], kinds: _Kinds) -> bool:
        may_be_text = len(shape) == 1 and shape[0] in (self.text, *self.chosen)
        return may_be_text and not (self._are_tasks or kinds[shape[0]] & Kind.MESSAGES)

    def _is_chat(self, shape: tuple[str, ...], kinds: _Kinds) -> bool:
        """Returns whether a shape that is no text is a whole chat, rather than a prompt."""
        if not self._are_tasks:
            return len(shape) == 1
        is_prompt = shape[0] in PROMPTS or any(each[:-1] == shape for each in self.named)
        return not is_prompt and Kind.MESSAGES in kinds[shape[0]]

    def _rejected_column(self, shape: tuple[str, ...], kinds: _Kinds) -> str | None:
        """Returns the column of the rejected side, or None if the row is not a pair."""
        names = [name for name in self.rejected if name not in shape]
        present = [name for name in names if name in kinds]
        filled = [name for name in present if kinds[name] != Kind.EMPTY]
        if shape[-1] in self.chosen:
            return (filled or present or names)[0]
        is_flag = filled == ["rejected"] and kinds["rejected"] == Kind.YES_OR_NO
        return filled[0] if filled and not is_flag else None

    def _optional_columns(
        self, inputs: tuple[str, ...], answer: str | None, kinds: _Kinds, *, is_chat: bool
    ) -> tuple[str, ...]:
        """Returns the further columns that a conversation uses, such as `system`."""
        first = kinds[inputs[0]]
        if Kind.RENDERED in first:  # Nothing can be added to what is already in the template.
            return ()
        names = [*SYSTEMS, *TOOLS]
        if len(inputs) == 1 and not is_chat:
            names.append("history")
            if not (self.named or Kind.MESSAGES in first):
                names.extend(CONTEXTS)
        # A column of pictures is used too. It is empty by now, as the pictures were taken out.
        names += [name for name in self.pictures if kinds.get(name) == Kind.EMPTY]
        return tuple(name for name in names if name in kinds and name not in (*inputs, answer))

    def _choice_columns(
        self,
        names: tuple[str, ...],
        inputs: tuple[str, ...],
        answer: str | None,
        kinds: _Kinds,
        *,
        is_pair: bool,
    ) -> tuple[str, ...]:
        """Returns the columns that may hold the choices of the row's question."""
        if self._are_tasks:
            # A question that is named without an answer is complete, and so is TRL's `prompt`.
            is_complete = answer is None and (bool(self.named) or inputs == ("prompt",))
            is_complete |= Kind.MESSAGES in kinds[inputs[0]]
        else:
            is_complete = answer is None
        if is_complete or Kind.RENDERED in kinds[inputs[0]]:
            return ()
        others = (name for name in names if name != answer)
        return tuple(name for name in others if may_hold_choices(name, is_pair=is_pair))

    def _marks(
        self, unused: list[str], shape: tuple[str, ...], *, is_text: bool
    ) -> tuple[str, ...]:
        """Returns the columns that may mark a row. A task has no answer to mark."""
        if self._are_tasks:
            return ()
        # Beside a document or a column of classes, `label` is a class, and no verdict on the row.
        has_class = is_text or (self.is_labelled and bool(CLASS_NAME.fullmatch(shape[-1])))
        others = [self.split_column, "label" if has_class or self.label_means == "class" else ""]
        marks = (name for name in unused if may_mark(name) or name in METADATA)
        return tuple(name for name in marks if name not in others)


def _kind_of(name: str, value: JsonValue, template: TemplateMarks) -> Kind:
    if is_blank(value):
        return Kind.EMPTY
    if holds_messages(value):
        match value:
            case [{"content": opening}, *_] if template.is_rendered(opening):
                return Kind.MESSAGES | Kind.RENDERED
        return Kind.MESSAGES
    if isinstance(value, list | dict):
        return Kind.NESTED
    if name == "rejected" and truth(value) is not None:
        return Kind.YES_OR_NO
    if template.is_rendered(value):
        return Kind.RENDERED
    return Kind.BRACKETED if str(value).lstrip().startswith(("[", "{")) else Kind.TEXT


def _fits(shape: tuple[str, ...], kinds: _Kinds) -> bool:
    """Returns whether a row's values fit a usual shape whose columns it has.

    The names `contents` and `chosen` have other uses too, and a pair may store its chat a second
    time in a format of its own.
    """
    if "contents" in shape and Kind.MESSAGES not in kinds["contents"]:
        return False
    if shape[-1] not in CHOSEN:
        return True
    # Chosen messages need a prompt of messages or text. Any other chosen value needs a rejected
    # one.
    if Kind.MESSAGES in kinds[shape[-1]]:
        return kinds[shape[0]] != Kind.NESTED
    return any(name in kinds for name in REJECTED)
