"""The reader, the encoder and the template of the task `pictures`.

A picture takes three forms on the way. In a message's content it is the character `PICTURE_MARK`.
The chat template writes the model's placeholder for it, such as "<image>". That is then replaced by
the picture's `Expansion`, whose length may depend on the picture's size. It has the *slots*: the
tokens whose embeddings the model computes from the picture.
"""

import string
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import accumulate
from pathlib import Path

import numpy as np
import numpy.typing as npt
from pydantic import JsonValue
from transformers import PreTrainedTokenizerBase

from p2pdiloco.data.chat.rendering import (
    ChatTemplate,
    LeftOutChatError,
    RenderedChat,
    Tools,
    UnusableChatError,
)
from p2pdiloco.data.chat.sequences import ChatSequence
from p2pdiloco.data.image_chat.chat import PICTURE_MARK, Picture, PictureChat, with_parts
from p2pdiloco.data.image_chat.processor import Expansion, PictureProcessor, PictureSettings
from p2pdiloco.data.image_chat.reader import (
    ROWS_SURVEYED,
    data_files_among,
    list_picture_sources,
    read_picture_sources,
)
from p2pdiloco.data.records import (
    Conversation,
    DataReport,
    Message,
    PictureExample,
    Progress,
    Record,
)
from p2pdiloco.data.sharding.row_formats import PICTURES_PER_ROW_MAX
from p2pdiloco.data.sources import Source
from p2pdiloco.data.tokenizing.chat_encoder import ChatEncoder
from p2pdiloco.data.tokenizing.examples import Tokens
from p2pdiloco.data.tokenizing.task_reader import TaskReader
from p2pdiloco.errors import one_line
from p2pdiloco.spec import DataSpec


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


class PictureReader(TaskReader):
    """Reads chats whose pictures are scaled for the model."""

    has_only_tokens = False
    rows_surveyed = ROWS_SURVEYED

    def __init__(self, data: DataSpec, tokenizer: PreTrainedTokenizerBase) -> None:
        super().__init__(data, tokenizer)
        self._side_max = PictureSettings(tokenizer.name_or_path, data.image_size).side_max

    def sources(self, base: Path, report: DataReport) -> list[Source]:
        return list_picture_sources(self._data, base, report)

    def data_files(self, files: Sequence[Source]) -> list[Source]:
        return data_files_among(files, self._data)

    def records(
        self,
        sources: Sequence[Source],
        report: DataReport,
        progress: Progress | None = None,
        start: int = 0,
    ) -> Iterator[tuple[int, Record]]:
        return read_picture_sources(
            sources, self._data, report, progress, start, side_max=self._side_max, marks=self._marks
        )

    def identity(self, record: Record) -> JsonValue:
        assert isinstance(record, PictureChat)
        return [super().identity(record), *(each.digest.hex() for each in record.pictures)]


class PictureTemplate(ChatTemplate):
    """Renders chats with pictures, and expands the placeholders in their sequences.

    The tokenizer must have a template for pictures; see `with_picture_template`.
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


class PictureEncoder(ChatEncoder):
    """Makes one example of each sequence, with the pictures that its tokens have room for."""

    _template: PictureTemplate

    def __init__(
        self, data: DataSpec, tokenizer: PreTrainedTokenizerBase, report: DataReport
    ) -> None:
        self._processor = PictureProcessor(tokenizer, data.image_size)
        super().__init__(data, tokenizer, report)
        self._template = PictureTemplate(tokenizer, report, self._processor)

    def num_characters(self, piece: Record) -> int:
        """Counts each byte of a picture as a character, since this count bounds the memory used."""
        assert isinstance(piece, PictureChat)
        return super().num_characters(piece) + sum(len(each.jpeg) for each in piece.pictures)

    def _as_read(self, sequence: ChatSequence, conversation: Conversation) -> ExpandedSequence:
        return self._template.expanded(sequence, conversation)

    def _new_example(
        self, sequence: ChatSequence, tokens: Tokens, is_target: npt.NDArray[np.bool_]
    ) -> PictureExample:
        assert isinstance(sequence, ExpandedSequence)
        slots_per_picture = [each.expansion.num_slots for each in sequence.pictures]
        slots_so_far = list(accumulate(slots_per_picture, initial=0))
        num_slots = self._processor.num_slots(tokens[:-1])  # The last token is only a target.
        length = self._data.sequence_length
        if len(tokens) < length and num_slots != slots_so_far[-1]:
            raise UnusableChatError("its text has a token that the model reserves for pictures")
        if num_slots not in slots_so_far:
            raise LeftOutChatError(f"data.sequence_length = {length} tokens ends inside a picture")
        kept = sequence.pictures[: slots_so_far.index(num_slots)]
        if len(kept) > PICTURES_PER_ROW_MAX:
            raise UnusableChatError(f"more than {PICTURES_PER_ROW_MAX:,} pictures")
        return PictureExample(tokens, is_target, tuple(each.picture.jpeg for each in kept))


def for_template(messages: Sequence[Message]) -> list[Message]:
    """Returns the messages as a chat template expects them.

    The content of a message with pictures becomes a list of text and image parts.
    """
    return [with_parts([each])[0] if _num_pictures(each) else each for each in messages]


def _pictures_of(conversation: Conversation) -> Sequence[Picture]:
    """Returns the pictures that the messages show. A shortened chat still lists those beyond."""
    pictures = conversation.pictures if isinstance(conversation, PictureChat) else ()
    return pictures[: sum(map(_num_pictures, conversation.messages))]


def _num_pictures(message: Message) -> int:
    return str(message.get("content")).count(PICTURE_MARK)
