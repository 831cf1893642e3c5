"""Tokenizes rendered chats turn by turn, so that a turn which many texts share is tokenized once.

The sequences of a chat, and the candidates for a piece of a long one, repeat most of their turns.
The result equals that for the whole text, because a tokenizer cuts a text at its added tokens
before all else.
"""

import re
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import accumulate, chain

import numpy as np
import numpy.typing as npt
from tokenizers import Encoding
from transformers import PreTrainedTokenizerBase

CHARACTERS_KEPT = 1 << 21
"""The characters of turns beyond which their tokens are forgotten. This covers several batches."""


@dataclass(frozen=True, slots=True)
class TokenizedText:
    """The tokens of a text, and the characters at which each of them starts and ends."""

    ids: npt.NDArray[np.int32]
    offsets: npt.NDArray[np.int32]
    """A row for each token, with its start and its end."""

    def __len__(self) -> int:
        return len(self.ids)

    def end_of(self, index: int) -> int:
        return int(self.offsets[index, 1])


class TurnTokenizer:
    """Tokenizes texts without adding special tokens, and keeps the tokens of recent turns.

    `ending` is the text with which the chat template ends a turn.
    """

    def __init__(self, tokenizer: PreTrainedTokenizerBase, ending: str) -> None:
        self._tokenizer = tokenizer
        is_border = _always_cuts_before(ending, tokenizer)
        self._border = re.compile(f"(?={re.escape(ending)})" if is_border else "(?!)")
        self._known: dict[str, TokenizedText] = {}
        self._num_characters = 0

    def encode(self, texts: Sequence[str]) -> list[TokenizedText]:
        return [self._joined(turns) for turns in self._known_turns(texts)]

    def count(self, texts: Sequence[str]) -> list[int]:
        """Returns the number of tokens in each text."""
        return [sum(len(self._known[turn]) for turn in turns) for turns in self._known_turns(texts)]

    def _known_turns(self, texts: Sequence[str]) -> list[list[str]]:
        """Returns the turns of each text, after tokenizing all that are new in one batch."""
        turns = [self._border.split(text) for text in texts]
        needed = dict.fromkeys(chain.from_iterable(turns))
        if self._num_characters > CHARACTERS_KEPT:
            self._known = {turn: self._known[turn] for turn in needed if turn in self._known}
            self._num_characters = 0
        new = [turn for turn in needed if turn not in self._known]
        if new:
            batch = self._tokenizer(
                new, add_special_tokens=False, return_attention_mask=False, verbose=False
            )
            self._known.update(zip(new, map(_as_arrays, batch.encodings), strict=True))
            self._num_characters += sum(map(len, new))
        return turns

    def _joined(self, turns: list[str]) -> TokenizedText:
        parts = [self._known[turn] for turn in turns]
        starts = accumulate(map(len, turns), initial=0)
        offsets = [part.offsets + start for part, start in zip(parts, starts, strict=False)]
        return TokenizedText(np.concatenate([part.ids for part in parts]), np.concatenate(offsets))


def _as_arrays(encoding: Encoding) -> TokenizedText:
    offsets = np.fromiter(chain.from_iterable(encoding.offsets), np.int32)
    return TokenizedText(np.array(encoding.ids, np.int32), offsets.reshape(-1, 2))


def _always_cuts_before(text: str, tokenizer: PreTrainedTokenizerBase) -> bool:
    """Returns whether a text is an added token that does not depend on what precedes it."""
    added = {token.content: token for token in tokenizer.added_tokens_decoder.values()}
    token = added.get(text)
    if token is None or token.normalized or token.lstrip or token.single_word:
        return False
    return not (tokenizer.split_special_tokens or any(_may_run_into(each, text) for each in added))


def _may_run_into(token: str, later: str) -> bool:
    """Returns whether a token that begins earlier in a text may cover the start of `later`."""
    tails = (token[start:] for start in range(1, len(token)))
    return any(tail.startswith(later) or later.startswith(tail) for tail in tails)
