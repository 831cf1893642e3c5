"""Implements `echo`, which returns a prompt token by token, with log-probabilities."""

import json
from array import array
from collections.abc import Iterator, Sequence
from itertools import accumulate, pairwise

from p2pdiloco.rollout.request import Token
from p2pdiloco_daemon.training.rl.worker.detokenizer import Detokenizer
from p2pdiloco_daemon.training.rl.worker.messages import Echoed

TOKENS_PER_MESSAGE = 32
"""With 20 alternatives each, even the longest tokens then fit into a message."""
_CHARACTER_TOKENS_MAX = 4
"""A character has at most four bytes, and a token at least one."""

_Entry = tuple[str, float | None, list[tuple[str, float]]]


class Echo:
    """Turns the scores of one prompt into messages."""

    def __init__(
        self, detokenizer: Detokenizer, number: int, tokens: Sequence[int], text: str
    ) -> None:
        """Splits the prompt into token texts. `text` is empty for a prompt given as tokens."""
        self._detokenizer = detokenizer
        self._number = number
        pieces = _pieces(detokenizer, tokens)
        is_spelled = "".join(pieces).endswith(text)
        self._unspelled = "" if is_spelled else text
        """The text, if the tokenizer has dropped or changed some of it. It is then sent whole, and
        the tokens show what the model has read."""
        first, *rest = _cut_like(text, pieces) if text and is_spelled else pieces
        self._pieces = iter(rest)
        self._unsent: list[_Entry] = [(first, None, [])]
        """Nothing precedes the first token, so it has no likelihood."""

    def messages(self, scored: Sequence[Token]) -> Iterator[Echoed]:
        """Yields the messages for the prompt's next tokens."""
        if self._unsent and self._unspelled:
            yield Echoed(self._number, self._unspelled, "[]")
        entries = self._unsent + [self._entry(token, next(self._pieces)) for token in scored]
        self._unsent = []
        for first in range(0, len(entries), TOKENS_PER_MESSAGE):
            part = entries[first : first + TOKENS_PER_MESSAGE]
            text = "" if self._unspelled else "".join(piece for piece, _, _ in part)
            yield Echoed(self._number, text, json.dumps(part))

    def _entry(self, token: Token, piece: str) -> _Entry:
        return piece, token.logprob, spell_alternatives(self._detokenizer, token, piece)


def spell_alternatives(
    detokenizer: Detokenizer, token: Token, text: str
) -> list[tuple[str, float]]:
    """Returns the text and log-probability of each alternative to a token that has this text. They
    are rounded to float32, as the token's own is on its way to the client."""
    texts = (
        text if each.token == token.token else detokenizer.decode([each.token])
        for each in token.alternatives
    )
    logprobs = array("f", [each.logprob for each in token.alternatives])
    return list(zip(texts, logprobs, strict=True))


def _pieces(detokenizer: Detokenizer, tokens: Sequence[int]) -> list[str]:
    """Returns the text that each token adds. A character goes to the token that completes it."""
    # `decode` drops a final end token. Appending one keeps those that belong to the prompt.
    closing = sorted(detokenizer.end_tokens)[:1]
    pieces: list[str] = []
    pending: list[int] = []
    for place, token in enumerate(tokens, start=1):
        pending.append(token)
        text = detokenizer.decode([*pending, *closing])
        may_grow = len(pending) < _CHARACTER_TOKENS_MAX and place < len(tokens)
        if may_grow and text.endswith("\N{REPLACEMENT CHARACTER}"):
            pieces.append("")
        else:
            pieces.append(text)
            pending = []
    return pieces


def _cut_like(text: str, pieces: Sequence[str]) -> list[str]:
    """Cuts the text into parts as long as the pieces. It measures from the end, because a tokenizer
    may put a start token or a space in front."""
    lengths = list(accumulate(map(len, pieces)))
    ends = [max(0, len(text) - lengths[-1] + length) for length in lengths]
    return [text[start:end] for start, end in pairwise([0, *ends])]
