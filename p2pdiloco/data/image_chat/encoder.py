"""The reader and the encoder that the task `pictures` declares."""

from collections.abc import Iterator, Sequence
from itertools import accumulate
from pathlib import Path

import numpy as np
import numpy.typing as npt
from pydantic import JsonValue
from transformers import PreTrainedTokenizerBase

from p2pdiloco.data.chat.rendering import LeftOutChatError, UnusableChatError
from p2pdiloco.data.chat.sequences import ChatSequence
from p2pdiloco.data.image_chat.chat import PictureChat
from p2pdiloco.data.image_chat.processor import PictureProcessor
from p2pdiloco.data.image_chat.reader import (
    ROWS_SURVEYED,
    data_files_among,
    list_picture_sources,
    read_picture_sources,
)
from p2pdiloco.data.image_chat.rendering import ExpandedSequence, PictureTemplate
from p2pdiloco.data.image_chat.settings import PictureSettings
from p2pdiloco.data.records import Conversation, DataReport, PictureExample, Progress, Record
from p2pdiloco.data.sharding.row_formats import PICTURES_PER_ROW_MAX
from p2pdiloco.data.sources import Source
from p2pdiloco.data.task_reader import TaskReader
from p2pdiloco.data.tokenizing.examples import ChatEncoder, Tokens
from p2pdiloco.spec import DataSpec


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
