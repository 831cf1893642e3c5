"""The encoder of the task `chat`, which can make several examples of a chat that is too long."""

from collections.abc import Sequence
from dataclasses import replace
from functools import cached_property

import numpy as np
from tokenizers import Encoding

from p2pdiloco.data.chat.rendering import RenderedChat, UnusableChatError
from p2pdiloco.data.chat.splitting import ChatSplitter, PlannedPiece
from p2pdiloco.data.chat.token_count import TokenCounter
from p2pdiloco.data.classes import count_answer
from p2pdiloco.data.records import ChatPiece, Conversation, Example
from p2pdiloco.data.tokenizing.examples import ChatEncoder, num_characters


class SplittingEncoder(ChatEncoder):
    """Splits long chats if `data.long_rows` says so, and is otherwise a `ChatEncoder`."""

    def _shortened(self, whole: Conversation) -> Conversation:
        if self._data.long_rows == "split" and self._has_too_many_messages(whole):
            # Some templates take quadratic time, and only the opening is needed of this rendering.
            whole = replace(whole, messages=whole.messages[: self._num_tokens_needed])
        return super()._shortened(whole)

    def _examples_of(
        self, whole: Conversation, chat: RenderedChat, encoding: Encoding
    ) -> Sequence[Example]:
        is_long = self._is_long(chat, encoding) or self._has_too_many_messages(whole)
        if not (is_long and self._data.long_rows == "split"):
            return super()._examples_of(whole, chat, encoding)
        first, *others = self._split(whole)
        count_answer(whole, self._report.answers)
        opening = np.array(encoding.ids[: self._data.sequence_length], np.int64)
        return [replace(first, opening=opening), *others]

    def _has_too_many_messages(self, whole: Conversation) -> bool:
        return len(whole.messages) > self._num_tokens_needed

    def _split(self, whole: Conversation) -> list[ChatPiece]:
        """Returns a chat's pieces, and reports what they lose.

        Raises UnusableChatError if there is none.
        """
        length = self._data.sequence_length
        splitter = ChatSplitter(whole, length, self._character_limits[-1], self._count_tokens)
        counts = self._report.long_chats
        counts.num_chats += 1
        chat_size = num_characters(whole)
        pieces = []
        causes = dict[str, None]()
        num_characters_lost = 0
        for planned in splitter.pieces():
            counts.num_answers += planned.num_answers
            size = round(planned.share * chat_size)
            try:
                pieces.append(self._tokenized(planned, size))
            except UnusableChatError as error:
                causes[str(error)] = None
                counts.num_answers_lost += planned.num_answers
                num_characters_lost += size
        if not pieces:
            raise UnusableChatError(next(iter(causes), "no answer to learn"))
        for cause in causes:
            self._report.warn(f"a piece of a long chat is left out: {cause}", whole.origin)
        self._report.num_characters_lost += num_characters_lost
        counts.num_pieces += len(pieces)
        counts.num_tokens += sum(len(piece.tokens) for piece in pieces)
        return pieces

    def _tokenized(self, planned: PlannedPiece, size: int) -> ChatPiece:
        """Tokenizes a piece and cuts it to the sequence length, or raises UnusableChatError.

        `size` is the number of the chat's characters that the piece stands for in the report.
        """
        if planned.conversation is None:
            raise self._beyond_length(planned, size)
        length = self._data.sequence_length
        origin = planned.conversation.origin
        chat = self._template.render(super()._shortened(planned.conversation))
        [encoding] = self._encode([chat], self._character_limits[0])
        encoding = self._long_enough(chat, encoding)
        ids = encoding.ids
        offsets = encoding.offsets
        is_target = self._mask(chat, ids, offsets)
        piece = ChatPiece(np.array(ids[:length], np.int64), is_target[:length])
        if not piece.num_targets:
            raise self._beyond_length(planned, size)
        if is_target[length:].any() or len(chat.text) > self._character_limits[-1]:
            self._report.note_long(planned.num_tokens, size)
            self._report.long_chats.num_answers_cut += 1
            self._note_truncation(chat, offsets, size)
        self._count_unknown(piece, ids, origin)
        return piece

    def _beyond_length(self, planned: PlannedPiece, size: int) -> UnusableChatError:
        """Notes the length that a piece needs, and returns the error that leaves it out."""
        self._report.note_long(planned.num_tokens, size)
        return UnusableChatError(f"no answer within {self._limit}")

    def _count_tokens(self, piece: Conversation) -> int:
        """Measures a candidate for a piece. One that the template refuses does not fit."""
        try:
            return self._counter.count(piece)
        except UnusableChatError:
            return self._data.sequence_length + 1

    @cached_property
    def _counter(self) -> TokenCounter:
        return TokenCounter(self._tokenizer)
