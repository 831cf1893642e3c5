"""A conversation with pictures, and its messages in the form that processors take."""

from collections.abc import Iterable
from dataclasses import dataclass

from pydantic import JsonValue

from p2pdiloco.data.image_chat.picture import Picture
from p2pdiloco.data.records import Conversation, Message

PICTURE_MARK = chr(0xFDD0)
"""Stands for a picture in a message. Unicode reserves this code point for internal use."""


@dataclass(frozen=True, slots=True)
class PictureChat(Conversation):
    """A conversation whose user messages hold one `PICTURE_MARK` for each of its pictures.

    The content of every message is still a string, so code for text works on it too.
    """

    pictures: tuple[Picture, ...] = ()
    """The pictures in the order of their marks. A row of mixed data may have none."""


def with_parts(messages: Iterable[Message]) -> list[Message]:
    """Returns the messages with a list of parts as the content of each.

    A part is {"type": "image"} or {"type": "text", "text": ...}.
    """
    return [{**message, "content": _parts(str(message["content"]))} for message in messages]


def _parts(content: str) -> list[JsonValue]:
    parts: list[JsonValue] = []
    for index, text in enumerate(content.split(PICTURE_MARK)):
        if index > 0:
            parts.append({"type": "image"})
        if text:
            parts.append({"type": "text", "text": text})
    return parts or [{"type": "text", "text": ""}]
