"""Turns a row into a conversation with its pictures."""

import re
from collections.abc import Collection

from pydantic import JsonValue

from p2pdiloco.data.cells import column_name
from p2pdiloco.data.chat.conversations import Cells
from p2pdiloco.data.chat.template_marks import NO_TEMPLATE, TemplateMarks
from p2pdiloco.data.image_chat.chat import PICTURE_MARK, PictureChat
from p2pdiloco.data.image_chat.placement import Placement
from p2pdiloco.data.image_chat.references import PictureFiles, listed_references
from p2pdiloco.data.limits import RowError
from p2pdiloco.data.paths import shown
from p2pdiloco.data.records import Conversation, DataReport
from p2pdiloco.data.row_shapes.converter import RowConverter
from p2pdiloco.data.row_shapes.rows import Shapes
from p2pdiloco.errors import UserError
from p2pdiloco.spec import DataSpec

DEFAULT_QUESTION = "Describe this picture."
"""What the model is asked about the pictures of a table that has no questions."""

PICTURE_COLUMNS = ("images", "image")
"""The names that the formats of TRL, LLaMA-Factory and LLaVA give the column of pictures."""

_NAME_THE_COLUMNS = (
    "for a table of pictures, name its columns in data.image_column and data.completion_column, "
    "and in data.prompt_column if it has questions"
)
_STALE_COORDINATES = (
    "its picture would be scaled or turned, and the coordinates in its chat would not; if they "
    "count pixels, scale both yourself, and if not, confirm the size by setting data.image_size"
)
_RENDERED = (
    "a message is already in the chat template, in which no picture can be placed; give the "
    "messages without the template"
)
_COORDINATES = re.compile(
    r"[\[(=>](?=[\s\d.,]{0,60}?(?<![\d.])([2-9]|\d\d))"
    r"\s*\d+(\.\d+)?((,\s*|\s+)\d+(\.\d+)?){1,7}\s*[\])<]"
    r"|(?<![\d.,])(?<!\d )(?=[\s\d,]{0,20}\d\d)\d{1,4}((, ?| )\d{1,4}){3}(?![., ]*\d)"
    r"|\b(x|x_?min|x1|left)\W{0,2}[=:]\W{0,3}\d\d"
)
"""Matches a point or a box, such as (120, 40) or x=120, but not fractions of the picture's size."""
_NO_PAIRS = "preference pairs with pictures are not supported"


class PictureShapes(Shapes):
    """The columns of a chat with pictures, or of a table of pictures and their answers.

    In a table without questions, the picture column is the prompt column, and `question` its text.
    """

    takes_pictures = True

    def __init__(self, data: DataSpec, marks: TemplateMarks = NO_TEMPLATE) -> None:
        self.is_size_confirmed = data.image_size is not None
        self.is_table = bool(data.image_column and data.completion_column)
        """Whether every row must have a picture. Chats may be mixed with those of text only."""
        has_no_questions = self.is_table and not data.prompt_column
        self.question = (data.question or DEFAULT_QUESTION) if has_no_questions else ""
        prompt = data.image_column if self.question else data.prompt_column
        keys = {"prompt_column": prompt, "class_names": True}
        super().__init__(data.model_copy(update=keys), marks)
        self.pictures = (column_name(data.image_column),) if data.image_column else PICTURE_COLUMNS
        self.columns.update(self.pictures)
        if data.image_column and self.pictures[0] in _text_columns(data):
            raise UserError(
                "data.image_column must name another column than data.prompt_column, "
                "data.completion_column and data.messages_column"
            )

    def without_names(self) -> PictureShapes:
        return PictureShapes(self._unnamed, self.template)

    def mismatch(self, names: Collection[str]) -> str:
        if self.named:
            return super().mismatch(names)
        found = shown(", ".join(names)[:200]) or "none"
        return f"the columns ({found}) hold no chat that is recognized; {_NAME_THE_COLUMNS}"

    def picture_column(self, cells: Cells) -> str | None:
        """Returns the row's picture column. Of several, it is the first that has a picture."""
        present = [name for name in self.pictures if name in cells]
        filled = [name for name in present if listed_references(cells[name])]
        candidates = filled or present
        return candidates[0] if candidates else None


class PictureRowConverter(RowConverter):
    """Converts the rows of one file. A row with an unusable picture counts as a bad row."""

    _shapes: PictureShapes

    def __init__(
        self, shapes: PictureShapes, files: PictureFiles, report: DataReport, place: str, how: str
    ) -> None:
        super().__init__(shapes, report, place, how)
        self._files = files

    def _record(self, row: JsonValue | RowError, origin: str) -> PictureChat:
        cells = self._cells(row, origin)
        column = self._shapes.picture_column(cells)
        listed: list[JsonValue] = []
        if column is not None:
            listed = listed_references(cells[column])
            cells[column] = self._shapes.question
        placement = Placement()
        tagged = {name: placement.tagged(cell) for name, cell in cells.items()}
        chat = super()._record(tagged, origin)
        if not isinstance(chat, Conversation):
            raise RowError(f"it is plain text and not a chat; {_NAME_THE_COLUMNS}")
        if self._shapes.is_table and not (listed or placement.has_parts):
            raise RowError(f"column {shown(self._shapes.pictures[0])} is missing or empty")
        placed = placement.place(chat.messages, listed)
        texts = (str(each["content"]).replace(PICTURE_MARK, "") for each in placed.messages)
        if any(map(self._shapes.template.is_rendered, texts)):
            raise RowError(_RENDERED)
        pictures = tuple(self._files.load(reference) for reference in placed.references)
        for picture in pictures:
            if picture.harm:
                raise RowError(picture.harm)
        is_moved = not all(each.keeps_coordinates for each in pictures)
        may_be_stale = is_moved and not self._shapes.is_size_confirmed
        if may_be_stale and _COORDINATES.search(str(placed.messages)):
            raise RowError(_STALE_COORDINATES)
        remarks = [*placed.remarks, *(remark for each in pictures for remark in each.remarks)]
        self._report.note(remarks, origin)
        self._report.note_unused(placement.lost_fields(listed), origin)
        return PictureChat(
            messages=placed.messages,
            origin=origin,
            tools=chat.tools,
            context_turns=chat.context_turns,
            context_parts=chat.context_parts,
            rejected=_NO_PAIRS if chat.rejected else None,
            pictures=pictures,
            subjects=(*chat.subjects, *(each.digest.hex() for each in pictures)),
        )


def _text_columns(data: DataSpec) -> list[str]:
    """Returns the columns that the spec names for text."""
    prompts = data.prompt_column if isinstance(data.prompt_column, tuple) else [data.prompt_column]
    names = [*prompts, data.completion_column, data.messages_column]
    return [column_name(name) for name in names if name]
