"""Tokenizes conversations into examples whose targets are the answers.

A chat is rendered as one or more *sequences*. It needs several if the template writes an answer's
prompt differently from the start of the finished chat; see `chat/sequences.py`. `ChatEncoder` makes
an example of each sequence, cut to the sequence length. To save time, it renders and tokenizes only
the start of a very long chat, and `whole` then names the uncut conversation.

The task `chat` uses `SplittingEncoder`. That can also join the sequences of a chat into one prefix
tree, so that they are in the same step, and split a chat that is too long. If a chat gives several
examples, each is a `ChatPiece`, and the first carries the chat's first tokens as its `opening`. By
that, the pieces are held out together.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import pairwise

import numpy as np
import numpy.typing as npt
from transformers import PreTrainedTokenizerBase

from p2pdiloco.data.chat.long_chats import ChatSplitter, PlannedPiece, shortened
from p2pdiloco.data.chat.rendering import (
    ChatTemplate,
    LeftOutChatError,
    RenderedChat,
    UnusableChatError,
    from_first_question,
)
from p2pdiloco.data.chat.sequences import ChatSequence, ChatSequencer
from p2pdiloco.data.classes import count_answer
from p2pdiloco.data.records import ChatPiece, Conversation, DataReport, Example, Omission, Record
from p2pdiloco.data.tokenizing.caching_tokenizer import CachingTokenizer, TokenizedText
from p2pdiloco.data.tokenizing.examples import (
    CHARACTERS_PER_TOKEN,
    CHOSEN_ONLY,
    Tokens,
    count_unknown,
    in_batches,
    num_characters,
    report_unusable,
    with_group_keys,
)
from p2pdiloco.data.tokenizing.tokenizer import unknown_id
from p2pdiloco.errors import UserError
from p2pdiloco.spec import DataSpec

SPARE_TOKENS = 64
"""The extra tokens that are made before a cut and then discarded, because the last tokens may
differ from those of the whole text."""


@dataclass(frozen=True, slots=True)
class TokenizedSequence:
    """A sequence with its tokens. A long one is tokenized only somewhat beyond the length."""

    sequence: ChatSequence
    encoding: TokenizedText


class ChatEncoder:
    """Makes examples of conversations, with the assistant's turns as targets."""

    def __init__(
        self, data: DataSpec, tokenizer: PreTrainedTokenizerBase, report: DataReport
    ) -> None:
        self._template = ChatTemplate(tokenizer, report)
        if not tokenizer.is_fast:
            raise UserError(
                "this tokenizer does not tell where its tokens lie in the text, so answers cannot "
                'be found; set data.tokenizer to one with a tokenizer.json, or set task = "text"'
            )
        self._data = data
        self._tokenizer = tokenizer
        self._cache = CachingTokenizer(tokenizer, self._template.ending())
        self._report = report
        self._unknown_id = unknown_id(tokenizer)
        self._space_stripping_ids = {
            i for i, token in tokenizer.added_tokens_decoder.items() if token.rstrip
        }
        """The added tokens that absorb the white space after them."""
        self._limit = f"data.sequence_length = {data.sequence_length} tokens"
        self._num_tokens_needed = data.sequence_length + SPARE_TOKENS
        self._character_limits = [self._num_tokens_needed * size for size in CHARACTERS_PER_TOKEN]

    def pieces(self, records: Iterable[Record]) -> Iterator[Record]:
        return iter(records)

    def num_characters(self, piece: Record) -> int:
        return num_characters(piece)

    def examples(self, pieces: Iterable[Record]) -> Iterator[Example]:
        for batch in in_batches(self._rendered(pieces), lambda pair: len(pair[1].text)):
            encodings = self._long_enough([chat.text for _, chat in batch])
            for (whole, chat), encoding in zip(batch, encodings, strict=True):
                try:
                    examples = self._examples_of(whole, chat, encoding)
                except UnusableChatError as error:
                    self._skip(error, whole)
                    continue
                for example in examples:
                    # Later pieces are held out with their chat's first one, so they need no keys.
                    is_later_piece = isinstance(example, ChatPiece) and example.opening is None
                    yield example if is_later_piece else with_group_keys(example, whole)

    def _long_enough(self, texts: list[str]) -> list[TokenizedText]:
        """Tokenizes the start of each text, and more of it if that fills no sequence."""
        encodings = self._cache.encode([text[: self._character_limits[0]] for text in texts])
        for index, text in enumerate(texts):
            for cut, longer in pairwise(self._character_limits):
                if len(text) > cut and len(encodings[index]) < self._num_tokens_needed:
                    [encodings[index]] = self._cache.encode([text[:longer]])
        return encodings

    def _rendered(self, records: Iterable[Record]) -> Iterator[tuple[Conversation, RenderedChat]]:
        """Yields each conversation with its rendering, and reports the unusable records."""
        for record in records:
            self._report.num_characters += num_characters(record)
            if record.rejected:
                self._report.note([CHOSEN_ONLY], record.origin)
            if isinstance(record, Conversation):
                try:
                    yield self._with_rendering(record)
                except UnusableChatError as error:
                    self._skip(error, record)
            else:
                cause = 'plain text in a chat task (task = "text" learns text and conversations)'
                self._skip(LeftOutChatError(cause), record)

    def _with_rendering(self, whole: Conversation) -> tuple[Conversation, RenderedChat]:
        """Returns the chat without a greeting that the template refuses, and its rendering."""
        start = self._shortened(whole)
        chat = self._template.render(start)
        lacks_greeting = len(chat.conversation.messages) < len(start.messages)
        usable = from_first_question(whole) if lacks_greeting else whole
        return usable, chat

    def _shortened(self, whole: Conversation) -> Conversation:
        return shortened(whole, self._num_tokens_needed, self._character_limits[-1])

    def _is_long(self, text: str, encoding: TokenizedText) -> bool:
        has_more_tokens = len(encoding) > self._data.sequence_length
        return has_more_tokens or len(text) > self._character_limits[-1]

    def _skip(self, error: UnusableChatError, record: Record) -> None:
        self._report.num_characters_lost += num_characters(record)
        # A long document arrives in several records, but is reported once.
        if isinstance(record, Conversation) or record.is_first:
            report_unusable(error, record, self._report)

    def _examples_of(
        self, whole: Conversation, chat: RenderedChat, encoding: TokenizedText
    ) -> Sequence[Example]:
        """Returns a chat's examples, cut to the sequence length, or raises UnusableChatError.

        `chat` and `encoding` may cover only the start of the `whole` conversation.
        """
        return self._truncated(chat, encoding, self._sequences_within_length(chat, encoding))

    def _sequences_within_length(
        self, chat: RenderedChat, encoding: TokenizedText
    ) -> list[TokenizedSequence]:
        """Returns the chat's sequences, perhaps without the answers that begin too late."""
        length = self._data.sequence_length
        end = encoding.end_of(length) if len(encoding) > length else None
        return self._sequences(chat, encoding, end)

    def _sequences(
        self, chat: RenderedChat, encoding: TokenizedText | None = None, end: int | None = None
    ) -> list[TokenizedSequence]:
        """Returns the chat's sequences with their tokens. `encoding` is that of its text."""
        written = self._sequencer.sequences(chat, end)
        sequences = [self._as_read(each, chat.conversation) for each in written]
        texts = [each.text for each in sequences]
        if encoding is not None and texts == [chat.text]:
            return [TokenizedSequence(sequences[0], encoding)]
        return list(map(TokenizedSequence, sequences, self._long_enough(texts), strict=False))

    def _truncated(
        self, chat: RenderedChat, encoding: TokenizedText, sequences: list[TokenizedSequence]
    ) -> list[Example]:
        """Cuts each sequence to the length, and returns those that keep a target.

        It also adds the chat's warnings, lost characters and answer to the report.
        """
        texts = [
            (chat.text, encoding),
            *((each.sequence.text, each.encoding) for each in sequences),
        ]
        too_long = [pair for pair in texts if self._is_long(*pair)]
        longest = max(too_long, key=lambda pair: len(pair[0]), default=None)
        if longest:
            size = num_characters(chat.conversation)
            self._report.note_long(_estimated_tokens(*longest), size)
        if longest and self._data.long_rows == "skip":
            raise LeftOutChatError(f"longer than {self._limit}")
        length = self._data.sequence_length
        examples = []
        for each in sequences:
            tokens = each.encoding.ids[:length].astype(np.int64)
            example = self._new_example(each.sequence, tokens, self._mask(each, length))
            if example.num_targets:
                self._count_unknown(example, chat.conversation.origin)
                examples.append(example)
        if not examples:
            raise LeftOutChatError(
                f"no answer within {self._limit}" if longest else "no answer to learn"
            )
        if longest:
            self._note_truncation(*longest, size, chat.conversation.origin)
        count_answer(chat.conversation, self._report.answers)
        return examples

    def _note_truncation(self, text: str, encoding: TokenizedText, size: int, origin: str) -> None:
        """Notes that a text is cut, and counts that share of `size` characters as lost."""
        self._report.note([Omission(f"the ends of rows beyond {self._limit}")], origin)
        num_kept = encoding.end_of(min(len(encoding), self._data.sequence_length) - 1)
        share_lost = 1 - num_kept / len(text)
        self._report.num_characters_lost += round(share_lost * size)

    def _count_unknown(self, example: Example, origin: str) -> None:
        # The template's own tokens would dilute the share of unknown ones.
        learnt = example.tokens[example.is_target][:-1]
        count_unknown(self._unknown_id, example.tokens, learnt, origin, self._report)

    @cached_property
    def _sequencer(self) -> ChatSequencer:
        return ChatSequencer(self._template, self._report)

    def _as_read(self, sequence: ChatSequence, conversation: Conversation) -> ChatSequence:
        """Returns the sequence as the model reads it. An override may raise UnusableChatError."""
        return sequence

    def _new_example(
        self, sequence: ChatSequence, tokens: Tokens, is_target: npt.NDArray[np.bool_]
    ) -> Example:
        """Builds the example from a sequence's first tokens.

        An override may raise UnusableChatError.
        """
        return Example(tokens, is_target)

    def _mask(
        self, tokenized: TokenizedSequence, length: int | None = None
    ) -> npt.NDArray[np.bool_]:
        """Returns which of the first `length` tokens are targets: all that overlap an answer.

        The very first token is never a target, since nothing precedes it.
        """
        ids = tokenized.encoding.ids
        starts, ends = tokenized.encoding.offsets[:length].T
        is_target = np.zeros(len(starts), np.bool_)
        for start, end in tokenized.sequence.spans:
            first = int(ends.searchsorted(start, "right"))
            if first == len(starts):
                break
            overlap = tokenized.sequence.text[start : ends[first]]
            if ids[first] in self._space_stripping_ids and not overlap.strip():
                first += 1  # This role token has absorbed the white space that follows it.
            stop = starts.searchsorted(end)
            is_target[max(first, 1) : stop] = True
        return is_target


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
        """Returns the tokens in the longest sequence of a piece that the splitter is trying out.

        A piece that the template refuses counts as too long.
        """
        template, sequencer = self._unreported
        try:
            sequences = sequencer.sequences(template.render(piece))
        except UnusableChatError:
            return self._data.sequence_length + 1
        return max(map(len, self._cache.encode([each.text for each in sequences])))

    @cached_property
    def _unreported(self) -> tuple[ChatTemplate, ChatSequencer]:
        """The template and the sequencer for trying out pieces. Their warnings reach no report."""
        template = ChatTemplate(self._tokenizer, DataReport())
        return template, ChatSequencer(template, DataReport())


def _estimated_tokens(text: str, encoding: TokenizedText) -> int:
    """Returns about how many tokens a text has, of which only the start may be tokenized."""
    num_tokenized = encoding.end_of(-1) if len(encoding) else 0
    return len(encoding) * len(text) // max(1, num_tokenized)
