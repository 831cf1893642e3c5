"""Renders a chat with pictures, and expands each placeholder as the model's processor would.

A picture takes three forms on the way. In a message's content it is the character `PICTURE_MARK`.
The chat template writes the model's placeholder for it, such as "<image>". That is then replaced
by the picture's `Expansion`, whose length may depend on the picture's size.
"""

import string
from collections.abc import Sequence
from dataclasses import dataclass

from transformers import PreTrainedTokenizerBase

from p2pdiloco.data.chat.rendering import ChatTemplate, RenderedChat, Tools, UnusableChatError
from p2pdiloco.data.chat.sequences import ChatSequence
from p2pdiloco.data.image_chat.chat import PICTURE_MARK, PictureChat, with_parts
from p2pdiloco.data.image_chat.picture import Picture
from p2pdiloco.data.image_chat.processor import Expansion, PictureProcessor
from p2pdiloco.data.records import Conversation, DataReport, Message
from p2pdiloco.errors import one_line


@dataclass(frozen=True, slots=True)
class PlacedPicture:
    picture: Picture
    position: int
    """Where its placeholder is in the text that the template has written."""
    expansion: Expansion


@dataclass(frozen=True, slots=True)
class ExpandedSequence(ChatSequence):
    """A sequence whose text has the expansions in place of the placeholders."""

    pictures: tuple[PlacedPicture, ...]


def for_template(messages: Sequence[Message]) -> list[Message]:
    """Returns the messages as a chat template expects them.

    The content of a message with pictures becomes a list of text and image parts.
    """
    return [with_parts([each])[0] if _num_pictures(each) else each for each in messages]


class PictureTemplate(ChatTemplate):
    """Renders chats with pictures, and expands the placeholders in their sequences.

    The tokenizer must have a template for pictures; see `template.with_picture_template`.
    """

    def __init__(
        self, tokenizer: PreTrainedTokenizerBase, report: DataReport, processor: PictureProcessor
    ) -> None:
        super().__init__(tokenizer, report)
        self._processor = processor

    def render(self, conversation: Conversation) -> RenderedChat:
        chat = super().render(conversation)
        placeholder = self._processor.placeholder
        num_placeholders = chat.text.count(placeholder)
        num_pictures = len(_pictures_of(conversation))
        if num_placeholders < num_pictures:
            raise UnusableChatError("the chat template leaves out pictures")
        if num_placeholders > num_pictures:
            raise UnusableChatError(f"its text has {placeholder}, but no picture belongs there")
        return chat

    def expanded(self, sequence: ChatSequence, conversation: Conversation) -> ExpandedSequence:
        """Returns a sequence of this chat, with the first of its pictures in their places."""
        placeholder = self._processor.placeholder
        text, *pieces = sequence.text.split(placeholder)
        position = len(text)
        placed: list[PlacedPicture] = []
        for picture, piece in zip(_pictures_of(conversation), pieces, strict=False):
            expansion = self._expansion(picture)
            placed.append(PlacedPicture(picture, position, expansion))
            text += expansion.text + piece
            position += len(placeholder) + len(piece)
        if len(placed) < len(pieces):
            raise UnusableChatError(f"its text has {placeholder}, but no picture belongs there")

        def moved(position: int) -> int:
            before = [each.expansion.text for each in placed if each.position < position]
            return position + sum(len(text) - len(placeholder) for text in before)

        spans = ((moved(start), moved(end)) for start, end in sequence.spans)
        return ExpandedSequence(text, spans, tuple(placed))

    def _expansion(self, picture: Picture) -> Expansion:
        try:
            return self._processor.expansion(picture.width, picture.height)
        except ValueError as error:
            cause = one_line(error)
            raise UnusableChatError(f"the model's processor refuses a picture ({cause})") from error

    def _render(self, messages: list[Message], tools: Tools, *, prompt: bool = False) -> str:
        return super()._render(for_template(messages), tools, prompt=prompt)

    def _marked(self, message: Message, index: int) -> Message:
        """Returns the message with the marker that shows where its content ends.

        The marker goes before any pictures that end the message. After them, it would be a further
        text part, for which a template may write a separator.
        """
        if not _num_pictures(message):
            return super()._marked(message, index)
        content = str(message["content"])
        text = content.rstrip(PICTURE_MARK + string.whitespace) or content
        marked = super()._marked({**message, "content": text}, index)
        trailing_pictures = content[len(text) :]
        return {**marked, "content": f"{marked['content']}{trailing_pictures}"}


def _pictures_of(conversation: Conversation) -> Sequence[Picture]:
    """Returns the pictures that the messages show. A shortened chat still lists those beyond."""
    pictures = conversation.pictures if isinstance(conversation, PictureChat) else ()
    return pictures[: sum(map(_num_pictures, conversation.messages))]


def _num_pictures(message: Message) -> int:
    return str(message.get("content")).count(PICTURE_MARK)
