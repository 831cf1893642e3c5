"""Tokenizes texts part by part, so that a turn or a word which many texts share is tokenized once.

The sequences of a chat repeat most of their turns, and any text repeats most of its words. A text
is cut only where the tokenizer itself cuts it, so the result equals that for the whole text.

Up to two caches are stacked: texts are cut into turns, and new turns into words. Each cache is used
only if the tokenizer is known to cut there.
"""

import re
from collections.abc import Callable, Sequence, Sized
from dataclasses import dataclass
from functools import partial
from itertools import chain, pairwise

import numpy as np
import numpy.typing as npt
from transformers import PreTrainedTokenizerBase

CHARACTERS_KEPT = 1 << 20
"""The characters of turns, and of words, beyond which their tokens are forgotten. This covers
several batches of turns, or over a hundred thousand words."""

_WORD = re.compile(r"(?s).[^ ]*(?:(?:(?<=[\s>]) | (?![A-Za-z]))[^ ]*)*")
"""Matches up to the next single blank before a Latin letter, where the usual pre-tokenizers begin a
word. A blank after ">" does not count, because an added token may absorb it."""
_WORDS_PROBE = "It's a B2 c, 12 d. e) f\u00e9 g \u65e5 h \U0001f600 i'' j_ k\n l  m the end"

_Rows = bytes
"""A text's tokens as int32: for each its id, and the characters at which it starts and ends."""
_ROW_BYTES = 12


@dataclass(frozen=True, slots=True)
class TokenizedText:
    """The tokens of a text, and the characters at which each of them starts and ends."""

    ids: npt.NDArray[np.int32]
    offsets: npt.NDArray[np.int32]
    """A row for each token, with its start and its end. They are 0 if the tokenizer is not fast."""

    def __len__(self) -> int:
        return len(self.ids)

    def end_of(self, index: int) -> int:
        return int(self.offsets[index, 1])


class CachingTokenizer:
    """Tokenizes texts without adding special tokens, and keeps the tokens of recent parts.

    `ending` is the text with which a chat template ends a turn.
    """

    def __init__(self, tokenizer: PreTrainedTokenizerBase, ending: str = "") -> None:
        self._rows: Callable[[Sequence[str]], list[_Rows]] = partial(_rows_of_whole, tokenizer)
        if tokenizer.is_fast and _always_cuts_words(tokenizer):
            self._rows = _PartCache(_WORD.findall, self._rows).rows
        if tokenizer.is_fast and _always_cuts_before(ending, tokenizer):
            self._rows = _PartCache(partial(_turns, ending), self._rows).rows

    def encode(self, texts: Sequence[str]) -> list[TokenizedText]:
        tables = (np.frombuffer(rows, np.int32).reshape(-1, 3) for rows in self._rows(texts))
        return [TokenizedText(table[:, 0], table[:, 1:]) for table in tables]


class _PartCache:
    """Cuts texts into parts, and has `tokenize` make the tokens of the parts that are new."""

    def __init__(
        self, cut: Callable[[str], list[str]], tokenize: Callable[[Sequence[str]], list[_Rows]]
    ) -> None:
        self._cut = cut
        self._tokenize = tokenize
        self._known: dict[str, _Rows] = {}
        self._num_characters = 0

    def rows(self, texts: Sequence[str]) -> list[_Rows]:
        """Returns the tokens of each text, which are those of its parts with shifted offsets."""
        parts_by_text = list(map(self._cut, texts))
        parts = list(chain.from_iterable(parts_by_text))
        rows = self._rows_of_parts(parts)
        part_starts = _starts(parts)  # in characters of all texts
        row_starts = _starts(rows)  # in bytes of all rows
        first_parts = _starts(parts_by_text)  # the index in `parts` at which each text begins
        # A part's offsets move by its distance from the start of its text.
        shifts = part_starts[:-1] - np.repeat(part_starts[first_parts[:-1]], np.diff(first_parts))
        table = np.frombuffer(bytearray().join(rows), np.int32).reshape(-1, 3)
        token_shifts = np.repeat(shifts.astype(np.int32), np.diff(row_starts) // _ROW_BYTES)
        table[:, 1] += token_shifts
        table[:, 2] += token_shifts
        joined = table.tobytes()
        return [joined[start:end] for start, end in pairwise(row_starts[first_parts].tolist())]

    def _rows_of_parts(self, parts: list[str]) -> list[_Rows]:
        if self._num_characters > CHARACTERS_KEPT:
            self._known = {}
            self._num_characters = 0
        new = list(set(parts).difference(self._known))
        if new:
            self._known.update(zip(new, self._tokenize(new), strict=True))
            self._num_characters += sum(map(len, new))
        return list(map(self._known.__getitem__, parts))


def _starts(items: Sequence[Sized]) -> npt.NDArray[np.int64]:
    """Returns where each item would begin if they were joined, and where the last would end."""
    return np.fromiter(chain([0], map(len, items)), np.int64, len(items) + 1).cumsum()


def _turns(ending: str, text: str) -> list[str]:
    first, *others = text.split(ending)
    return [first, *(ending + turn for turn in others)]


def _rows_of_whole(tokenizer: PreTrainedTokenizerBase, texts: Sequence[str]) -> list[_Rows]:
    """Tokenizes the texts in one call of the tokenizer."""
    if not tokenizer.is_fast:
        ids = (tokenizer.encode(text, add_special_tokens=False, verbose=False) for text in texts)
        return [np.array([(token, 0, 0) for token in each], np.int32).tobytes() for each in ids]
    # The wrapper of transformers would take longer for a word than its tokenizing does.
    backend = tokenizer.backend_tokenizer
    backend.no_truncation()
    backend.no_padding()
    encodings = backend.encode_batch(texts, add_special_tokens=False)
    starts = _starts(encodings)
    spans = chain.from_iterable(encoding.offsets for encoding in encodings)
    table = np.empty((starts[-1], 3), np.int32)
    table[:, 0] = np.fromiter(chain.from_iterable(each.ids for each in encodings), np.int32)
    table[:, 1:] = np.fromiter(chain.from_iterable(spans), np.int32).reshape(-1, 2)
    return [table[start:end].tobytes() for start, end in pairwise(starts.tolist())]


def _always_cuts_words(tokenizer: PreTrainedTokenizerBase) -> bool:
    """Returns whether the tokenizer treats each `_WORD` of a text by itself.

    Its pre-tokenizer must cut there, since the model then never sees two words together.
    """
    pre_tokenizer = tokenizer.backend_tokenizer.pre_tokenizer
    added = tokenizer.added_tokens_decoder.values()
    # `_WORD` must not cut an added token, nor between it and a blank that it absorbs.
    in_text = (f"a{token.content}{' ' if token.rstrip else ''}a" for token in added)
    if pre_tokenizer is None or not all(map(_WORD.fullmatch, in_text)):
        return False
    borders = _starts(_WORD.findall(_WORDS_PROBE)).tolist()
    spans = [span for _, span in pre_tokenizer.pre_tokenize_str(_WORDS_PROBE)]
    if any(start < border < end for start, end in spans for border in borders):
        return False
    whole = partial(_rows_of_whole, tokenizer)
    return _PartCache(_WORD.findall, whole).rows([_WORDS_PROBE]) == whole([_WORDS_PROBE])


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
