"""Decides which picture stands where in a row's conversation.

The reader of conversations knows only text. Before it runs, each part of a message that is a
picture is therefore replaced by a numbered tag. Afterwards, the tags and the placeholders `<image>`
are matched with the row's pictures, and each becomes the character `PICTURE_MARK`.

A *reference* is whatever gives a picture: a path, a URL or bytes. A part may hold its own, or take
one of those that are `listed` in the row's column of pictures.
"""

import re
from collections.abc import Sequence
from dataclasses import dataclass

from pydantic import JsonValue

from p2pdiloco.data.cells import column_name, is_blank, structured
from p2pdiloco.data.chat.conversations import holds_messages
from p2pdiloco.data.chat.turns import PICTURE_TYPES
from p2pdiloco.data.image_chat.chat import PICTURE_MARK
from p2pdiloco.data.image_chat.references import listed_references, looks_like_picture, unwrapped
from p2pdiloco.data.limits import RowError
from p2pdiloco.data.records import Change, Message, Omission
from p2pdiloco.data.row_shapes.converter import PLACEHOLDER
from p2pdiloco.data.row_shapes.lost_fields import lost_fields
from p2pdiloco.errors import UserError

PICTURES_MAX = 64
"""The most pictures in one row. More would not fit a sequence that a home computer can train on."""

_CONTENT_KEYS = ("content", "value", "text", "parts")
_TAG_START = chr(0xFDD1)
_TAG_END = chr(0xFDD2)
_RESERVED = re.compile(f"[{PICTURE_MARK}{_TAG_START}{_TAG_END}]")
_HAS_RESERVED = "its text has one of the reserved characters U+FDD0 to U+FDD2"
_IMAGE_PLACEHOLDER = r"\n?<image>\n?"
"""LLaVA sets a placeholder off with a line break, which is not part of the text: the model's chat
template has its own separators."""
_PLACE = re.compile(rf"{_TAG_START}(\d+){_TAG_END}|{_IMAGE_PLACEHOLDER}")
"""A tag or a placeholder."""


@dataclass(frozen=True, slots=True)
class Placed:
    """Messages with a `PICTURE_MARK` for each reference, in the same order."""

    messages: list[Message]
    references: list[JsonValue]
    remarks: list[str]


def with_marks(question: str, num_pictures: int) -> str:
    """Marks the places of the pictures in a typed question, by the rule for a row of data.

    They replace the placeholders `<image>`, or without any stand before the question.
    """
    marked, num_placeholders = re.subn(_IMAGE_PLACEHOLDER, PICTURE_MARK, question)
    if num_placeholders == 0:
        return PICTURE_MARK * num_pictures + question
    if num_placeholders != num_pictures:
        raise UserError(
            f"the question needs one <image> for each picture, or none (placeholders: "
            f"{num_placeholders}, pictures: {num_pictures})"
        )
    return marked


class Placement:
    """Places the pictures of one row. Call `tagged` for each cell, and then `place` once."""

    def __init__(self) -> None:
        self._parts: list[Message] = []

    @property
    def has_parts(self) -> bool:
        """Whether any message so far had a part that is a picture."""
        return bool(self._parts)

    def lost_fields(self, listed: list[JsonValue]) -> list[str]:
        """Returns what the parts and the `listed` references hold beside their pictures."""
        objects = [each for each in (*self._parts, *listed) if isinstance(each, dict)]
        kept: JsonValue = [
            [unwrapped(each), each.get("index"), each.get("path")] for each in objects
        ]
        paths: list[str] = []
        for each in objects:
            by_path = {f"<picture>.{key}": item for key, item in each.items() if key != "type"}
            paths += lost_fields(by_path, kept)
        return list(dict.fromkeys(paths))

    def tagged(self, cell: JsonValue) -> JsonValue:
        """Returns the cell with a tag in place of each picture in its messages."""
        if isinstance(cell, str) and holds_messages(cell):
            try:
                cell = structured(cell, "a cell")
            except RowError:  # The reader of conversations reports it, if the column is used.
                return cell
        if _has_reserved_character(cell):
            raise RowError(_HAS_RESERVED)
        if not holds_messages(cell):
            return cell
        if isinstance(cell, list):
            return [self._tagged_message(message) for message in cell]
        return self._tagged_message(cell)

    def place(self, messages: Sequence[Message], listed: list[JsonValue]) -> Placed:
        """Matches the tags and placeholders with the pictures `listed` in the picture column.

        Raises RowError unless each tag and placeholder gets exactly one picture.
        """
        parts: list[Message] = []
        marked: list[Message] = []
        for message in messages:
            _check_places(message)
            content = str(message["content"])
            parts += map(self._part_at, _PLACE.finditer(content))
            marked.append({**message, "content": _PLACE.sub(PICTURE_MARK, content)})
        if max(len(parts), len(listed)) > PICTURES_MAX:
            raise RowError(f"it has more than {PICTURES_MAX} pictures")
        if not parts:
            return _before_first_question(marked, listed)
        if all(map(_has_own_picture, parts)):
            unused = Omission("the column of pictures, since the messages give their own")
            return Placed(marked, list(parts), [unused] if listed else [])
        return Placed(marked, _matched(parts, listed), [])

    def _part_at(self, place: re.Match[str]) -> Message:
        """Returns the part that a tag stands for, or an empty part for a placeholder."""
        if place[1] is None:
            return {}
        number = int(place[1])
        if number >= len(self._parts):
            raise RowError(_HAS_RESERVED)
        return self._parts[number]

    def _tagged_message(self, message: JsonValue) -> JsonValue:
        if not isinstance(message, dict):
            return message
        fields: Message = {
            column_name(key): value for key, value in message.items() if value is not None
        }
        key = next((key for key in _CONTENT_KEYS if key in fields), "content")
        content = fields.get(key, [])
        # Ollama lists the pictures of a message beside its content.
        beside = listed_references(fields.pop("images", None))
        parts: list[JsonValue] = [{"type": "image", "image": each} for each in beside]
        parts += content if isinstance(content, list) else [content]
        if any(map(_is_picture, parts)):
            fields[key] = [self._tagged_part(part) for part in parts]
        return fields

    def _tagged_part(self, part: JsonValue) -> JsonValue:
        if not (isinstance(part, dict) and _is_picture(part)):
            return part
        if looks_like_picture(part.get("value")):  # LLaMA-Factory has it there.
            part = {"path": part["value"], **part}
        self._parts.append(part)
        return {"type": "text", "text": f"{_TAG_START}{len(self._parts) - 1}{_TAG_END}"}


def _is_picture(part: JsonValue) -> bool:
    """Returns whether a part is a picture.

    If the part has no type, as in Gemini's format, its content decides.
    """
    if not isinstance(part, dict):
        return False
    if part.get("type") is None:
        return is_blank(part.get("text")) and looks_like_picture(part)
    return column_name(str(part["type"])) in PICTURE_TYPES


def _has_own_picture(part: Message) -> bool:
    return not is_blank(unwrapped(part))


def _has_reserved_character(value: JsonValue) -> bool:
    if isinstance(value, str):
        return not value.isascii() and bool(_RESERVED.search(value))
    if isinstance(value, dict):
        return any(map(_has_reserved_character, value.values()))
    return isinstance(value, list) and any(map(_has_reserved_character, value))


def _check_places(message: Message) -> None:
    """Refuses a picture that is not the user's, and a placeholder that would be learnt as text."""
    content = str(message["content"])
    if message["role"] != "user":
        if _PLACE.search(content):
            role = message["role"]
            raise RowError(f"a message of the role {role} has a picture; only the user's may")
        return
    for found in PLACEHOLDER.finditer(content):
        if found[0] != "<image>":
            error = RowError("a message has a placeholder other than <image>, which is not read")
            error.subject = found[0]
            raise error


def _before_first_question(messages: list[Message], listed: list[JsonValue]) -> Placed:
    """Puts the pictures of a row without any placeholder where TRL puts them."""
    if not listed:
        return Placed(messages, [], [])
    questions = [message for message in messages if message["role"] == "user"]
    if not questions:
        raise RowError("it has pictures, but no user message for them")
    questions[0]["content"] = PICTURE_MARK * len(listed) + str(questions[0]["content"])
    remarks: list[str] = []
    if len(listed) > 1 and len(questions) > 1:
        remarks.append(Change("pictures without placeholders stand before the first question"))
    return Placed(messages, listed, remarks)


def _matched(parts: Sequence[Message], listed: list[JsonValue]) -> list[JsonValue]:
    """Returns the reference of each part.

    A part without a picture of its own takes the next `listed` picture, or the one that its `index`
    names.
    """
    open_parts = [part for part in parts if not _has_own_picture(part)]
    if len(open_parts) != len(listed):
        advice = "" if listed else " (data.image_column names the column of pictures)"
        error = RowError(f"it needs exactly one picture for each placeholder{advice}")
        error.subject = f"placeholders: {len(open_parts)}, pictures: {len(listed)}"
        raise error
    indexes = [_index(part, position) for position, part in enumerate(open_parts)]
    if sorted(indexes) != list(range(len(listed))):
        raise RowError("the indexes in its parts must name each of its pictures once, from 0 on")
    remaining = (listed[index] for index in indexes)
    return [part if _has_own_picture(part) else next(remaining) for part in parts]


def _index(part: Message, default: int) -> int:
    """Returns a part's index, which pandas may have made a float because text parts have none."""
    index = part.get("index")
    if isinstance(index, float) and index.is_integer():
        return int(index)
    return index if isinstance(index, int) else default
