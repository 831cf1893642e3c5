"""The encoder of the task `chat`.

It can join the sequences of a chat into one prefix tree, so that they are in the same step. It can
also make several examples of a chat that is too long.
"""

from collections.abc import Sequence
from dataclasses import replace
from functools import cached_property

import numpy as np

from p2pdiloco.data.chat.long_chats import ChatSplitter, PlannedPiece
from p2pdiloco.data.chat.rendering import (
    ChatTemplate,
    LeftOutChatError,
    RenderedChat,
    UnusableChatError,
)
from p2pdiloco.data.chat.sequences import ChatSequencer
from p2pdiloco.data.classes import count_answer
from p2pdiloco.data.records import ChatPiece, Conversation, DataReport, Example, Omission
from p2pdiloco.data.tokenizing.caching_tokenizer import TokenizedText
from p2pdiloco.data.tokenizing.examples import ChatEncoder, num_characters


class SplittingEncoder(ChatEncoder):
    """A `ChatEncoder` that makes prefix trees and splits long chats, if the spec says so."""

    def _shortened(self, whole: Conversation) -> Conversation:
        if self._data.long_rows == "split" and self._has_too_many_messages(whole):
            # Some templates take quadratic time, and only the opening is needed of this rendering.
            whole = replace(whole, messages=whole.messages[: self._num_tokens_needed])
        return super()._shortened(whole)

    def _examples_of(
        self, whole: Conversation, chat: RenderedChat, encoding: TokenizedText
    ) -> Sequence[Example]:
        may_split = self._data.long_rows == "split"
        is_long = self._is_long(chat.text, encoding) or self._has_too_many_messages(whole)
        sequences = [] if may_split and is_long else self._sequences_within_length(chat, encoding)
        is_long |= any(self._is_long(each.sequence.text, each.encoding) for each in sequences)
        if may_split and is_long:
            examples = self._split(whole)
            count_answer(whole, self._report.answers)
        else:
            examples = self._trees(self._truncated(chat, encoding, sequences))
            if len(examples) == 1:
                return examples
        first, *others = (
            ChatPiece(each.tokens, each.is_target, forks=each.forks) for each in examples
        )
        opening = np.array(encoding.ids[: self._data.sequence_length], np.int64)
        return [replace(first, opening=opening), *others]

    def _trees(self, sequences: list[Example]) -> list[Example]:
        """Joins neighbouring sequences into as few prefix trees as possible, if the run has trees.

        No tree has more targets than the sequence length, since peers bound a step's tokens by it.
        """
        if not self._data.prefix_trees:
            return sequences
        groups: list[list[Example]] = []
        room = 0
        for sequence in sequences:
            if sequence.num_targets > room:
                groups.append([])
                room = self._data.sequence_length
            groups[-1].append(sequence)
            room -= sequence.num_targets
        return [Example.forked(group) if len(group) > 1 else group[0] for group in groups]

    def _has_too_many_messages(self, whole: Conversation) -> bool:
        return len(whole.messages) > self._num_tokens_needed

    def _split(self, whole: Conversation) -> list[Example]:
        """Returns a chat's pieces, and reports what they lose.

        Raises UnusableChatError if there is none.
        """
        length = self._data.sequence_length
        splitter = ChatSplitter(whole, length, self._character_limits[-1], self._count_tokens)
        counts = self._report.long_chats
        counts.num_chats += 1
        chat_size = num_characters(whole)
        pieces: list[Example] = []
        causes = dict[str, UnusableChatError]()
        num_characters_lost = 0
        for planned in splitter.pieces():
            counts.num_answers += planned.num_answers
            size = round(planned.share * chat_size)
            try:
                pieces += self._trees(self._tokenized(planned, size))
            except UnusableChatError as error:
                causes[str(error)] = error
                counts.num_answers_lost += planned.num_answers
                num_characters_lost += size
        if not pieces:
            raise next(iter(causes.values()), LeftOutChatError("no answer to learn"))
        lost = (Omission(f"pieces of long chats ({cause})") for cause in causes)
        self._report.note(lost, whole.origin)
        self._report.num_characters_lost += num_characters_lost
        counts.num_pieces += len(pieces)
        counts.num_tokens += sum(len(piece.tokens) for piece in pieces)
        return pieces

    def _tokenized(self, planned: PlannedPiece, size: int) -> list[Example]:
        """Returns a piece's sequences, cut to the sequence length, or raises UnusableChatError.

        `size` is the number of the chat's characters that the piece stands for in the report.
        """
        if planned.conversation is None:
            raise self._beyond_length(planned, size)
        length = self._data.sequence_length
        origin = planned.conversation.origin
        chat = self._template.render(super()._shortened(planned.conversation))
        examples = []
        for each in self._sequences(chat):
            ids = each.encoding.ids
            text = each.sequence.text
            is_target = self._mask(each)
            example = Example(np.array(ids[:length], np.int64), is_target[:length])
            if not example.num_targets:
                raise self._beyond_length(planned, size)
            if is_target[length:].any() or len(text) > self._character_limits[-1]:
                self._report.note_long(planned.num_tokens, size)
                self._report.long_chats.num_answers_cut += 1
                self._note_truncation(text, each.encoding, size, origin)
            self._count_unknown(example, origin)
            examples.append(example)
        return examples

    def _beyond_length(self, planned: PlannedPiece, size: int) -> UnusableChatError:
        """Notes the length that a piece needs, and returns the error that leaves it out."""
        self._report.note_long(planned.num_tokens, size)
        return LeftOutChatError(f"no answer within {self._limit}")

    def _count_tokens(self, piece: Conversation) -> int:
        """Measures a candidate's longest sequence. One that the template refuses does not fit."""
        template, sequencer = self._unreported
        try:
            sequences = sequencer.sequences(template.render(piece))
        except UnusableChatError:
            return self._data.sequence_length + 1
        return max(map(len, self._cache.encode([each.text for each in sequences])))

    @cached_property
    def _unreported(self) -> tuple[ChatTemplate, ChatSequencer]:
        """The template and the sequencer for candidates, whose warnings reach no report."""
        template = ChatTemplate(self._tokenizer, DataReport())
        return template, ChatSequencer(template, DataReport())
