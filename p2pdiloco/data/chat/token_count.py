"""Counts the tokens of many chats that share most of their turns."""

import re
from functools import lru_cache

from transformers import PreTrainedTokenizerBase

from p2pdiloco.data.chat.rendering import ChatTemplate
from p2pdiloco.data.chat.sequences import ChatSequencer
from p2pdiloco.data.records import Conversation, DataReport

TURNS_CACHED = 2048
"""The most turns whose counts are kept. This covers the candidates for a piece of usual length."""


class TokenCounter:
    """Counts a rendered chat's tokens turn by turn, and tokenizes a recent turn only once.

    The sum is exact, because a tokenizer cuts a text at its added tokens before all else.
    """

    def __init__(self, tokenizer: PreTrainedTokenizerBase) -> None:
        self._tokenizer = tokenizer
        self._template = ChatTemplate(tokenizer, DataReport())
        self._sequencer = ChatSequencer(self._template, DataReport())
        added = tokenizer.added_tokens_decoder
        end_tokens = [added[index] for index in self._template.end_ids()]
        borders = [
            f"(?={re.escape(token.content)})"
            for token in end_tokens
            # With any of these options, a token depends on the text before it.
            if not (token.normalized or token.lstrip or token.single_word)
        ]
        self._border = re.compile("|".join(borders) or "(?!)")
        self._cached_count = lru_cache(TURNS_CACHED)(self._count_text)

    def count(self, conversation: Conversation) -> int:
        """Returns the tokens of the chat's longest sequence, or raises UnusableChatError."""
        sequences = self._sequencer.sequences(self._template.render(conversation))
        return max(
            sum(map(self._cached_count, self._border.split(each.text))) for each in sequences
        )

    def _count_text(self, text: str) -> int:
        return len(self._tokenizer.encode(text, add_special_tokens=False, verbose=False))
