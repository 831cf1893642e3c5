"""Turns preference pairs into examples: the chosen sequence, joined with the rejected one.

As in TRL's `DPOTrainer`, all that follows the shared prompt is a target, and ends are cut off.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace

import numpy as np
from transformers import PreTrainedTokenizerBase

from p2pdiloco.data.chat.rendering import ChatTemplate, UnusableChatError
from p2pdiloco.data.examples import CHARACTERS_PER_TOKEN, num_characters
from p2pdiloco.data.records import Conversation, DataReport, Document, Example, Record
from p2pdiloco.data.tokenizer import UnknownTokens
from p2pdiloco.spec import DataSpec

_NO_PAIR = "not a preference pair, which has the columns chosen and rejected"
_NO_PROMPT = "chosen and rejected do not answer the same prompt"
_EQUAL = "chosen and rejected are the same"


class PairEncoder:
    """Makes one example of each record that has a rejected side."""

    def __init__(
        self, data: DataSpec, tokenizer: PreTrainedTokenizerBase, report: DataReport
    ) -> None:
        self._data, self._tokenizer, self._report = data, tokenizer, report
        self._template = ChatTemplate(tokenizer, report) if tokenizer.chat_template else None
        ends = self._template.end_ids() if self._template else []
        self._turn_ends = tokenizer.convert_ids_to_tokens(ends)
        self._unknown = UnknownTokens(tokenizer)
        self._characters_max = data.sequence_length * CHARACTERS_PER_TOKEN[-1]

    def pieces(self, records: Iterable[Record]) -> Iterator[Record]:
        return (each for each in records if isinstance(each, Conversation) or each.is_first)

    def num_characters(self, piece: Record) -> int:
        return num_characters(piece)

    def examples(self, pieces: Iterable[Record]) -> Iterator[Example]:
        for record in pieces:
            self._report.num_characters += num_characters(record)
            try:
                yield self._example(record)
            except UnusableChatError as error:
                self._report.num_characters_lost += num_characters(record)
                self._report.skip(str(error), record.origin)
        self._unknown.require_mostly_known()

    def _example(self, record: Record) -> Example:
        prompt, chosen, rejected = self._tokens(record)
        length, longest = self._data.sequence_length, max(len(chosen), len(rejected))
        limit = f"data.sequence_length = {length} tokens"
        if longest > length:
            self._report.note_long(longest, num_characters(record))
        if longest > length and self._data.long_rows == "skip":
            raise UnusableChatError(f"longer than {limit}")
        sides = chosen[:length], rejected[:length]
        if sides[0] == sides[1]:
            raise UnusableChatError(f"{_EQUAL} within {limit}" if longest > length else _EQUAL)
        if (start := _num_shared(prompt, *(side[:-1] for side in sides))) == 0:
            raise UnusableChatError(_NO_PROMPT)
        if longest > length:
            self._report.warn(f"truncated to {limit}", record.origin)
            lost = num_characters(record) * (1 - length / longest)
            self._report.num_characters_lost += round(lost)
        sequences = [Example(np.array(each), np.arange(len(each)) >= start) for each in sides]
        self._unknown.count(sequences[0].tokens[start:], record.origin)
        return Example.joined(sequences)

    def _tokens(self, chosen: Record) -> list[list[int]]:
        """Returns the tokens of the prompt, and those of each side with its prompt."""
        rejected = chosen.rejected
        if isinstance(chosen, Document) and isinstance(rejected, Document):
            return self._plain(chosen.text, chosen.text, rejected.text)
        if not (isinstance(chosen, Conversation) and isinstance(rejected, Conversation)):
            raise UnusableChatError(rejected if isinstance(rejected, str) else _NO_PAIR)
        if chosen.messages == rejected.messages:
            raise UnusableChatError(_EQUAL)
        first = _num_shared(chosen.messages[:-1], rejected.messages[:-1])
        answers = [side.messages[first] for side in (chosen, rejected)]
        if any(answer["role"] != "assistant" for answer in answers):
            raise UnusableChatError(_NO_PROMPT)
        question = str(chosen.messages[0]["content"])
        is_rendered = self._template is None or any(end in question for end in self._turn_ends)
        if is_rendered and len(chosen.messages) == len(rejected.messages) == 2:
            return self._plain(question, *(f"{question}{each['content']}" for each in answers))
        return self._chats(chosen, rejected, first)

    def _chats(self, chosen: Conversation, rejected: Conversation, first: int) -> list[list[int]]:
        if self._template is None:
            raise UnusableChatError("a conversation needs a template (see data.chat_template)")
        if chosen.context_parts or rejected.context_parts:
            self._report.warn("answers are compared whole, despite their marks", chosen.origin)
        whole = replace(chosen, context_turns=frozenset(range(first)), context_parts={})
        chat, other = self._template.render(whole), self._template.render(rejected)
        start, _ = next(self._template.answer_spans(chat), (None, None))
        return [self._encode(text) for text in (chat.text[:start], chat.text, other.text)]

    def _plain(self, prompt: str, *sides: str) -> list[list[int]]:
        """Adds the tokens that begin and end a text, unless it has them."""
        end, begin = self._tokenizer.eos_token or "", self._tokenizer.bos_token
        texts = [prompt, *(each if each.rstrip().endswith(end) else each + end for each in sides)]
        is_bare = not (begin and prompt.startswith(begin))
        return [self._encode(text, is_bare=is_bare) for text in texts]

    def _encode(self, text: str, *, is_bare: bool = False) -> list[int]:
        start = text[: self._characters_max]
        return list(self._tokenizer.encode(start, add_special_tokens=is_bare, verbose=False))


def _num_shared(*sequences: Sequence[object]) -> int:
    """Returns the length of their common prefix."""
    columns = enumerate(zip(*sequences, strict=False))
    differing = (index for index, items in columns if items.count(items[0]) < len(items))
    return next(differing, min(map(len, sequences)))
