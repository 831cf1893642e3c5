"""Renders a chat with pictures, and expands each placeholder as the model's processor would.

A picture takes three forms on the way. In a message's content it is the character `PICTURE_MARK`.
The chat template writes the model's placeholder for it, such as "<image>". That is then replaced
by the picture's `Expansion`, whose length may depend on the picture's size.
"""

import string
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from transformers import PreTrainedTokenizerBase

from p2pdiloco.data.chat.rendering import ChatTemplate, RenderedChat, Tools, UnusableChatError
from p2pdiloco.data.image_chat.chat import PICTURE_MARK, PictureChat, with_parts
from p2pdiloco.data.image_chat.picture import Picture
from p2pdiloco.data.image_chat.processor import Expansion, PictureProcessor
from p2pdiloco.data.records import Conversation, DataReport, Message, Span
from p2pdiloco.errors import one_line


@dataclass(frozen=True, slots=True)
class PlacedPicture:
    picture: Picture
    position: int
    """Where its placeholder is in the text that the template has written."""
    expansion: Expansion


@dataclass(frozen=True, slots=True)
class ExpandedChat(RenderedChat):
    """A chat whose `text` has the expansions in place of the placeholders.

    The markers' `positions`, like the position of each picture, still refer to `unexpanded.text`.
    """

    unexpanded: RenderedChat
    pictures: tuple[PlacedPicture, ...]


def for_template(messages: Sequence[Message]) -> list[Message]:
    """Returns the messages as a chat template expects them.

    The content of a message with pictures becomes a list of text and image parts.
    """
    return [with_parts([each])[0] if _num_pictures(each) else each for each in messages]


class PictureTemplate(ChatTemplate):
    """Renders chats with pictures, and finds the answers in the expanded text.

    The tokenizer must have a template for pictures; see `template.with_picture_template`.
    """

    def __init__(
        self, tokenizer: PreTrainedTokenizerBase, report: DataReport, processor: PictureProcessor
    ) -> None:
        super().__init__(tokenizer, report)
        self._processor = processor

    def render(self, conversation: Conversation) -> ExpandedChat:
        chat = super().render(conversation)
        pictures = conversation.pictures if isinstance(conversation, PictureChat) else ()
        # `long_chats.shortened` drops text that lies beyond the length of an example. The pictures
        # in that text are still listed, so they are dropped here.
        num_pictures = sum(map(_num_pictures, conversation.messages))
        pictures = pictures[:num_pictures]
        placeholder = self._processor.placeholder
        text, *pieces = chat.text.split(placeholder)
        if len(pieces) < len(pictures):
            raise UnusableChatError("the chat template leaves out pictures")
        if len(pieces) > len(pictures):
            raise UnusableChatError(f"its text has {placeholder}, but no picture belongs there")
        position = len(text)
        placed = []
        for picture, piece in zip(pictures, pieces, strict=True):
            expansion = self._expansion(picture)
            placed.append(PlacedPicture(picture, position, expansion))
            text += expansion.text + piece
            position += len(placeholder) + len(piece)
        return ExpandedChat(
            conversation=chat.conversation,
            text=text,
            marked=chat.marked,
            positions=chat.positions,
            unexpanded=chat,
            pictures=tuple(placed),
        )

    def answer_spans(self, chat: RenderedChat) -> Iterator[Span]:
        assert isinstance(chat, ExpandedChat)
        for start, end in super().answer_spans(chat.unexpanded):
            yield self._moved(start, chat), self._moved(end, chat)

    def _moved(self, position: int, chat: ExpandedChat) -> int:
        """Returns where a position of the unexpanded text lies in the expanded one."""
        before = [each.expansion.text for each in chat.pictures if each.position < position]
        return position + sum(len(text) - len(self._processor.placeholder) for text in before)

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


def _num_pictures(message: Message) -> int:
    return str(message.get("content")).count(PICTURE_MARK)
