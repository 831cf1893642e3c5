"""Renders a chat with pictures, and expands each placeholder as the model's processor would."""

import string
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from transformers import PreTrainedTokenizerBase

from p2pdiloco.data.chat.rendering import ChatTemplate, RenderedChat, Tools, UnusableChatError
from p2pdiloco.data.pictures.chat import PICTURE_MARK, PictureChat, with_parts
from p2pdiloco.data.pictures.picture import Picture
from p2pdiloco.data.pictures.processor import Expansion, PictureProcessor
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
    """A chat whose `text` has the expansions. Its `positions` are those of `unexpanded`."""

    unexpanded: RenderedChat
    pictures: tuple[PlacedPicture, ...]


def for_template(messages: Sequence[Message]) -> list[Message]:
    """Gives the messages that hold pictures a list of parts as their content."""
    return [with_parts([each])[0] if _num_marks(each) else each for each in messages]


class PictureTemplate(ChatTemplate):
    """The chat template of a tokenizer that `with_picture_template` has returned."""

    def __init__(
        self, tokenizer: PreTrainedTokenizerBase, report: DataReport, processor: PictureProcessor
    ) -> None:
        super().__init__(tokenizer, report)
        self._processor = processor

    def render(self, conversation: Conversation) -> ExpandedChat:
        chat = super().render(conversation)
        pictures = conversation.pictures if isinstance(conversation, PictureChat) else ()
        # A very long chat has been shortened, and may have lost marks that no example would reach.
        num_marks = sum(map(_num_marks, conversation.messages))
        pictures = pictures[:num_marks]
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
            chat.conversation, text, chat.marked, chat.positions, chat, tuple(placed)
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
        """Puts the marker before any pictures that end a message.

        After them, the marker would be a further text part, for which a template may write a
        separator.
        """
        if not _num_marks(message):
            return super()._marked(message, index)
        content = str(message["content"])
        text = content.rstrip(PICTURE_MARK + string.whitespace) or content
        marked = super()._marked({**message, "content": text}, index)
        trailing_pictures = content[len(text) :]
        return {**marked, "content": f"{marked['content']}{trailing_pictures}"}


def _num_marks(message: Message) -> int:
    return str(message.get("content")).count(PICTURE_MARK)
