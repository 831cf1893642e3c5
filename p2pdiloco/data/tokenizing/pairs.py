"""Turns preference pairs into examples. Each joins the chosen and the rejected sequence.

As in TRL's `DPOTrainer`, every token after the shared prompt is a target, and a sequence that is
too long loses its end.
"""

from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import replace
from functools import cached_property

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
from p2pdiloco.data.records import ChatText, Conversation, DataReport, Document, Example, Record
from p2pdiloco.data.row_shapes.pair_rows import NO_PROMPT, num_shared
from p2pdiloco.data.tokenizing.examples import (
    CHARACTERS_PER_TOKEN,
    UNKNOWN_TEXT,
    num_characters,
    report_unusable,
    with_group_keys,
)
from p2pdiloco.data.tokenizing.tokenizer import UnknownTokens
from p2pdiloco.errors import UserError
from p2pdiloco.spec import DataSpec

_NO_PAIR = (
    "not a preference pair, which has the columns chosen and rejected "
    "(--chosen-column and --rejected-column name others)"
)
_OTHER_PROMPT = "chosen and rejected do not answer the same prompt"
_EQUAL = "chosen and rejected are the same"
_EMPTY = "the chosen answer is empty"
_NO_SYSTEM = "a pair that is learnt without the chat template gets no system message"
_COMPARED_WHOLE = "answers are compared whole, including the parts that are marked not to be learnt"
_SEVERAL_TURNS = (
    "chosen and rejected differ before their last answer, so the later messages of users and tools "
    "are compared too"
)


class PairEncoder:
    """Makes one example of each record that has a rejected side."""

    def __init__(
        self, data: DataSpec, tokenizer: PreTrainedTokenizerBase, report: DataReport
    ) -> None:
        self._data = data
        self._tokenizer = tokenizer
        self._report = report
        self._pair_report = DataReport()
        """The warnings about the current pair. Each is reported once, and only if the pair is
        kept."""
        self._template = (
            ChatTemplate(tokenizer, self._pair_report) if tokenizer.chat_template else None
        )
        self._special_ids = set(tokenizer.all_special_ids)
        self._unknown = UnknownTokens(tokenizer)
        self._characters_max = data.sequence_length * CHARACTERS_PER_TOKEN[-1]
        self._num_records = 0
        self._without_prompt = Counter[str]()

    def pieces(self, records: Iterable[Record]) -> Iterator[Record]:
        return (each for each in records if isinstance(each, Conversation) or each.is_first)

    def num_characters(self, piece: Record) -> int:
        """Returns the number of characters in both sides, each with its prompt."""
        sides = (piece, piece.rejected)
        return sum(num_characters(side) for side in sides if isinstance(side, Record))

    def examples(self, pieces: Iterable[Record]) -> Iterator[Example]:
        for record in pieces:
            self._num_records += 1
            self._report.num_characters += self.num_characters(record)
            self._pair_report.warnings.clear()
            try:
                example = self._example(record)
            except UnusableChatError as error:
                self._skip(record, error)
                continue
            for warning in self._pair_report.warnings:
                self._report.warn(warning, record.origin)
            yield with_group_keys(example, record)
        self._require_prompts()
        self._unknown.require_mostly_known()

    def _skip(self, record: Record, error: UnusableChatError) -> None:
        cause = str(error)
        self._report.num_characters_lost += self.num_characters(record)
        report_unusable(error, record, self._report)
        if cause.startswith(NO_PROMPT):
            self._without_prompt[cause] += 1

    def _require_prompts(self) -> None:
        """Raises UserError if most pairs have no prompt.

        The answers of the other pairs then only happen to begin alike, and have no prompt either.
        """
        count = self._without_prompt.total()
        if 2 * count > self._num_records:
            [(cause, _)] = self._without_prompt.most_common(1)
            raise UserError(f"in {count:,} of the {self._num_records:,} rows read, {cause}")

    def _example(self, record: Record) -> Example:
        """Returns a pair's example, cut to the sequence length, or raises UnusableChatError."""
        prompt, chosen, rejected = self._encode_pair(record)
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
        start = num_shared(prompt, *(side[:-1] for side in sides))
        if self._special_ids.issuperset(chosen[:start]):
            raise UnusableChatError(NO_PROMPT)
        if is_long:
            self._pair_report.warn(f"truncated to {limit}", record.origin)
            share_kept = sum(map(len, sides)) / (len(chosen) + len(rejected))
            num_lost = round(self.num_characters(record) * (1 - share_kept))
            self._report.num_characters_lost += num_lost
        sequences = [Example(np.array(each), np.arange(len(each)) >= start) for each in sides]
        self._unknown.count(sequences[0].tokens[start:], record.origin)
        if any(self._unknown.id in side for side in sides):
            self._pair_report.warn(UNKNOWN_TEXT, record.origin)
        return Example.joined(sequences)

    def _encode_pair(self, chosen: Record) -> list[list[int]]:
        """Returns the tokens of the prompt, and those of each side with its prompt."""
        rejected = chosen.rejected
        if isinstance(chosen, Document) and isinstance(rejected, Document):
            return self._encode_documents(chosen, rejected)
        if not (isinstance(chosen, Conversation) and isinstance(rejected, Conversation)):
            raise UnusableChatError(rejected if isinstance(rejected, str) else _NO_PAIR)
        if chosen.messages == rejected.messages:
            raise LeftOutChatError(_EQUAL)
        first = num_shared(chosen.messages[:-1], rejected.messages[:-1])
        answers = [side.messages[first] for side in (chosen, rejected)]
        if first == 0 or any(answer["role"] != "assistant" for answer in answers):
            raise UnusableChatError(_OTHER_PROMPT)
        if not (str(answers[0]["content"]).strip() or answers[0].get("tool_calls")):
            raise UnusableChatError(_EMPTY)
        if self._template is None and len(chosen.messages) == len(rejected.messages) == 2:
            question = str(chosen.messages[0]["content"])
            sides = [f"{question}{answer['content']}" for answer in answers]
            return self._encode_plain(question, *sides)
        return self._encode_chats(chosen, rejected, first)

    def _encode_documents(self, chosen: Document, rejected: Document) -> list[list[int]]:
        """Encodes a pair whose prompt is the start that its two texts share."""
        text = chosen.text.rstrip()
        is_unanswered = text.endswith(":")  # For example, a transcript may end with "Assistant:".
        if is_unanswered and rejected.text.startswith(text):
            raise UnusableChatError(_EMPTY)
        if self._data.system:
            self._pair_report.warn(_NO_SYSTEM, chosen.origin)
        if self._template and isinstance(chosen, ChatText):
            sides = [self._encode(self._template.closed(side.text)) for side in (chosen, rejected)]
            return [sides[0], *sides]
        return self._encode_plain(chosen.text, chosen.text, rejected.text)

    def _encode_chats(
        self, chosen: Conversation, rejected: Conversation, first: int
    ) -> list[list[int]]:
        """Renders and tokenizes the prompt and both sides. The answers begin at message `first`."""
        if self._template is None:
            raise UnusableChatError("a conversation needs a template (see data.chat_template)")
        if chosen.context_parts or rejected.context_parts:
            self._pair_report.warn(_COMPARED_WHOLE, chosen.origin)
        compared = [*chosen.messages[first:], *rejected.messages[first:]]
        if any(message["role"] != "assistant" for message in compared):
            self._pair_report.warn(_SEVERAL_TURNS, chosen.origin)
        text, start = self._side(chosen, first)
        other, _ = self._side(rejected, first)
        return [self._encode(each) for each in (text[:start], text, other)]

    def _side(self, side: Conversation, first: int) -> tuple[str, int]:
        """Returns the text of one side, and where its answer at `first` begins in it.

        A side is one sequence. If its answers need several, it is the finished chat.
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
            self._pair_report.warn(NO_REASONING, side.origin)
        start, _ = next(iter(sequence.spans), (0, 0))  # A rejected answer may be empty.
        return sequence.text, start

    @cached_property
    def _sequencer(self) -> ChatSequencer:
        assert self._template
        return ChatSequencer(self._template, self._pair_report)

    def _encode_plain(self, prompt: str, *sides: str) -> list[list[int]]:
        """Tokenizes the prompt and the sides as plain text, and adds missing start and end
        tokens."""
        end = self._tokenizer.eos_token or ""
        begin = self._tokenizer.bos_token
        ended = [side if side.rstrip().endswith(end) else side + end for side in sides]
        has_begin = bool(begin and prompt.startswith(begin))
        return [self._encode(text, add_special_tokens=not has_begin) for text in (prompt, *ended)]

    def _encode(self, text: str, *, add_special_tokens: bool = False) -> list[int]:
        """Tokenizes as much of a text as a sequence can use."""
        start = text[: self._characters_max]
        ids = self._tokenizer.encode(start, add_special_tokens=add_special_tokens, verbose=False)
        return list(ids)
