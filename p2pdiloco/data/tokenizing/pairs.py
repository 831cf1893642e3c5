"""Turns preference pairs into examples. Each joins the chosen and the rejected sequence.

As in TRL's `DPOTrainer`, every token after the shared prompt is a target, and a sequence that is
too long loses its end.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import islice

import numpy as np
from transformers import PreTrainedTokenizerBase

from p2pdiloco.data.chat.reasoning import reasoning_of
from p2pdiloco.data.chat.rendering import (
    NO_REASONING,
    ChatTemplate,
    LeftOutChatError,
    UnusableChatError,
)
from p2pdiloco.data.chat.sequences import ChatSequence, ChatSequencer
from p2pdiloco.data.records import (
    Change,
    ChatText,
    Conversation,
    DataReport,
    Document,
    Example,
    Omission,
    Record,
)
from p2pdiloco.data.row_shapes.pair_rows import NO_PROMPT, num_shared
from p2pdiloco.data.tokenizing.caching_tokenizer import CachingTokenizer
from p2pdiloco.data.tokenizing.examples import (
    CHARACTERS_PER_TOKEN,
    count_unknown,
    in_batches,
    num_characters,
    report_unusable,
    with_group_keys,
)
from p2pdiloco.data.tokenizing.tokenizer import surrounding_ids, unknown_id
from p2pdiloco.spec import DataSpec

_NO_PAIR = (
    "not a preference pair, which has the columns chosen and rejected "
    "(--chosen-column and --rejected-column name others)"
)
_OTHER_PROMPT = "chosen and rejected do not answer the same prompt"
_EQUAL = "chosen and rejected are the same"
_EMPTY = "the chosen answer is empty"
_NO_SYSTEM = Omission("the system message, in pairs that are learnt without the chat template")
_MARKED_PARTS = "a part of an answer is marked not to be learnt, but answers are compared whole"
_SEVERAL_TURNS = Change(
    "chosen and rejected differ before their last answer, so the later messages of users and tools "
    "are compared too"
)


@dataclass(frozen=True, slots=True)
class _PairTexts:
    """The text of a pair's prompt, and that of each side with its prompt."""

    prompt: str
    chosen: str
    rejected: str
    lacks_special_tokens: bool = False
    """Whether the texts still need the tokens that the tokenizer puts around any text."""


class PairEncoder:
    """Makes one example of each record that has a rejected side."""

    def __init__(
        self, data: DataSpec, tokenizer: PreTrainedTokenizerBase, report: DataReport
    ) -> None:
        self._data = data
        self._tokenizer = tokenizer
        self._report = report
        self._pair_report = DataReport()
        """The remarks on the current pair. Each is reported once, and only if the pair is
        kept."""
        self._template = (
            ChatTemplate(tokenizer, self._pair_report) if tokenizer.chat_template else None
        )
        self._special_ids = set(tokenizer.all_special_ids)
        self._unknown_id = unknown_id(tokenizer)
        self._cache = CachingTokenizer(tokenizer, self._template.ending() if self._template else "")
        self._surrounding_ids = surrounding_ids(tokenizer)
        self._characters_max = data.sequence_length * CHARACTERS_PER_TOKEN[-1]

    def pieces(self, records: Iterable[Record]) -> Iterator[Record]:
        return (each for each in records if isinstance(each, Conversation) or each.is_first)

    def num_characters(self, piece: Record) -> int:
        """Returns the number of characters in both sides, each with its prompt."""
        sides = (piece, piece.rejected)
        return sum(num_characters(side) for side in sides if isinstance(side, Record))

    def examples(self, pieces: Iterable[Record]) -> Iterator[Example]:
        for batch in in_batches(pieces, self.num_characters):
            pairs = list(self._written(batch))
            tokens = self._tokens([texts for _, texts, _ in pairs])
            for (record, _, remarks), ids in zip(pairs, tokens, strict=True):
                try:
                    example = self._example(record, *ids)
                except UnusableChatError as error:
                    self._skip(record, error)
                    continue
                self._report.note(remarks, record.origin)
                yield with_group_keys(example, record)

    def _written(self, records: list[Record]) -> Iterator[tuple[Record, _PairTexts, list[str]]]:
        """Yields each usable pair with its texts and its remarks, and reports the others."""
        for record in records:
            self._report.num_characters += self.num_characters(record)
            self._pair_report.take_remarks()  # This discards those of a pair that was skipped.
            try:
                yield record, self._texts(record), self._pair_report.take_remarks()
            except UnusableChatError as error:
                self._skip(record, error)

    def _tokens(self, pairs: list[_PairTexts]) -> Iterator[list[list[int]]]:
        """Tokenizes as much of each pair's three texts as a sequence can use, in one batch."""
        texts = [text for pair in pairs for text in (pair.prompt, pair.chosen, pair.rejected)]
        encodings = iter(self._cache.encode([text[: self._characters_max] for text in texts]))
        for pair in pairs:
            before, after = self._surrounding_ids if pair.lacks_special_tokens else ([], [])
            yield [before + each.ids.tolist() + after for each in islice(encodings, 3)]

    def _skip(self, record: Record, error: UnusableChatError) -> None:
        self._report.num_characters_lost += self.num_characters(record)
        report_unusable(error, record, self._report)

    def _example(
        self, record: Record, prompt: list[int], chosen: list[int], rejected: list[int]
    ) -> Example:
        """Returns a pair's example, cut to the sequence length, or raises UnusableChatError."""
        length = self._data.sequence_length
        longest = max(len(chosen), len(rejected))
        limit = f"data.sequence_length = {length} tokens"
        is_long = longest > length
        if is_long:
            self._report.note_long(longest, self.num_characters(record))
        if is_long and self._data.long_rows == "skip":
            raise LeftOutChatError(f"longer than {limit}")
        sides = (chosen[:length], rejected[:length])
        if sides[0] == sides[1]:
            raise LeftOutChatError(f"{_EQUAL} within {limit}" if is_long else _EQUAL)
        # Targets begin after the prompt's tokens that both sides have. Each side keeps a target.
        start = num_shared(prompt, *(side[:-1] for side in sides))
        if self._special_ids.issuperset(chosen[:start]):
            raise UnusableChatError(NO_PROMPT)
        if is_long:
            self._report.note([Omission(f"the ends of rows beyond {limit}")], record.origin)
            share_kept = sum(map(len, sides)) / (len(chosen) + len(rejected))
            num_lost = round(self.num_characters(record) * (1 - share_kept))
            self._report.num_characters_lost += num_lost
        sequences = [Example(np.array(each), np.arange(len(each)) >= start) for each in sides]
        read = np.concatenate([each.tokens for each in sequences])
        learnt = sequences[0].tokens[start:]
        count_unknown(self._unknown_id, read, learnt, record.origin, self._report)
        return Example.joined(sequences)

    def _texts(self, chosen: Record) -> _PairTexts:
        """Returns the texts of a pair, or raises UnusableChatError."""
        rejected = chosen.rejected
        if isinstance(chosen, Document) and isinstance(rejected, Document):
            return self._document_texts(chosen, rejected)
        if not (isinstance(chosen, Conversation) and isinstance(rejected, Conversation)):
            raise UnusableChatError(rejected if isinstance(rejected, str) else _NO_PAIR)
        if chosen.messages == rejected.messages:
            raise LeftOutChatError(_EQUAL)
        # `first` is the first message in which the sides differ, but at most the last of either.
        first = num_shared(chosen.messages[:-1], rejected.messages[:-1])
        answers = [side.messages[first] for side in (chosen, rejected)]
        if first == 0 or any(answer["role"] != "assistant" for answer in answers):
            raise UnusableChatError(_OTHER_PROMPT)
        if not (str(answers[0]["content"]).strip() or answers[0].get("tool_calls")):
            raise UnusableChatError(_EMPTY)
        if self._template is None and len(chosen.messages) == len(rejected.messages) == 2:
            question = str(chosen.messages[0]["content"])
            sides = [f"{question}{answer['content']}" for answer in answers]
            return self._plain_texts(question, *sides)
        return self._chat_texts(chosen, rejected, first)

    def _document_texts(self, chosen: Document, rejected: Document) -> _PairTexts:
        """Returns the texts of a pair whose prompt is the start that its two sides share."""
        text = chosen.text.rstrip()
        is_unanswered = text.endswith(":")  # For example, a transcript may end with "Assistant:".
        if is_unanswered and rejected.text.startswith(text):
            raise UnusableChatError(_EMPTY)
        if self._data.system:
            self._pair_report.note([_NO_SYSTEM], chosen.origin)
        if self._template and isinstance(chosen, ChatText):
            sides = [self._template.closed(side.text) for side in (chosen, rejected)]
            return _PairTexts(sides[0], sides[0], sides[1])
        return self._plain_texts(chosen.text, chosen.text, rejected.text)

    def _chat_texts(self, chosen: Conversation, rejected: Conversation, first: int) -> _PairTexts:
        """Renders the prompt and both sides. The answers begin at message `first`."""
        if self._template is None:
            raise UnusableChatError("a conversation needs a template (see data.chat_template)")
        if any(index >= first for index in (*chosen.context_parts, *rejected.context_parts)):
            raise UnusableChatError(_MARKED_PARTS)
        compared = [*chosen.messages[first:], *rejected.messages[first:]]
        if any(message["role"] != "assistant" for message in compared):
            self._pair_report.note([_SEVERAL_TURNS], chosen.origin)
        text, start = self._side(chosen, first)
        other, _ = self._side(rejected, first)
        return _PairTexts(text[:start], text, other)

    def _side(self, side: Conversation, first: int) -> tuple[str, int]:
        """Returns the text of one side, and where its answer at `first` begins in it.

        A side must be a single sequence. If its answers would need several, each after its own
        prompt, the rendering of the finished chat is used instead.
        """
        assert self._template
        side = replace(side, context_turns=frozenset(range(first)), context_parts={})
        chat = self._template.render(side)
        sequence, *others = self._sequencer.sequences(chat)
        if others:
            chat = self._template.render_whole(side)
            sequence = ChatSequence(chat.text, self._template.answer_spans(chat))
        answers = chat.conversation.messages[first:]
        if any(reasoning_of(each) not in sequence.text for each in answers):
            self._pair_report.note([NO_REASONING], side.origin)
        start, _ = next(iter(sequence.spans), (0, 0))  # A rejected answer may be empty.
        return sequence.text, start

    @cached_property
    def _sequencer(self) -> ChatSequencer:
        assert self._template
        return ChatSequencer(self._template, self._pair_report)

    def _plain_texts(self, prompt: str, *sides: str) -> _PairTexts:
        """Returns the texts of a pair without a template, with any missing start and end tokens."""
        end = self._tokenizer.eos_token or ""
        begin = self._tokenizer.bos_token
        chosen, rejected = (side if side.rstrip().endswith(end) else side + end for side in sides)
        has_begin = bool(begin and prompt.startswith(begin))
        return _PairTexts(prompt, chosen, rejected, lacks_special_tokens=not has_begin)
