"""Says what each column of a row is for. `rows.Shapes` decides that once for all rows of a kind.

A `Layout` depends only on the names of the columns, and on the `Kind` of value in the known ones.
"""

from dataclasses import dataclass
from enum import IntFlag, auto

from pydantic import JsonValue

from p2pdiloco.data.cells import is_blank
from p2pdiloco.data.chat.conversations import holds_messages
from p2pdiloco.data.chat.template_marks import TemplateMarks
from p2pdiloco.data.marks import truth
from p2pdiloco.data.records import Role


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
    """It is in a column `rejected`, which may be a mere flag."""


def kind_of(name: str, value: JsonValue, template: TemplateMarks) -> Kind:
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


@dataclass(frozen=True, slots=True, eq=False, kw_only=True)
class Layout:
    """The columns of a row by their use. A column that has none is left out."""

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
