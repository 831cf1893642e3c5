"""Packs documents into windows of equal length, without padding."""

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING

import numpy as np
import numpy.typing as npt

from p2pdiloco.data.records import Example

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

RUN_TOKENS = 1 << 16
"""The number of tokens that are collected before they are joined and converted to bytes."""


class Continued(Example):
    """A piece of a document that continues in the next example."""

    __slots__ = ()


def end_of_document_id(tokenizer: PreTrainedTokenizerBase) -> int | None:
    """Returns the token that ends a document, if there is one."""
    ids = (tokenizer.eos_token_id, tokenizer.sep_token_id)
    return next((int(token) for token in ids if token is not None), None)


def pack(
    examples: Iterable[Example], tokenizer: PreTrainedTokenizerBase, length: int, width: int
) -> Iterator[bytes]:
    """Yields windows of `length` + 1 tokens of `width` bytes each. The last may be shorter.

    Each window begins with the last token of the previous one, so every token is a target once.
    """
    stride = length * width
    rest = b""
    for tokens in _joined(examples, tokenizer):
        text = rest + tokens.astype(f"<u{width}").tobytes()
        starts = range(0, len(text) - stride - width, stride)
        yield from [text[start : start + stride + width] for start in starts]
        rest = text[len(starts) * stride :]
    if len(rest) > width:
        yield rest


def _joined(
    examples: Iterable[Example], tokenizer: PreTrainedTokenizerBase
) -> Iterator[npt.NDArray[np.int64]]:
    """Joins documents, with a blank line between them where they have no end token."""
    needs_separator = end_of_document_id(tokenizer) is None
    separator = np.array(tokenizer.encode("\n\n", add_special_tokens=False), np.int64)
    parts: list[npt.NDArray[np.int64]] = []
    num_tokens = 0
    has_ended = False
    for example in examples:
        if has_ended and needs_separator:
            parts.append(separator)
        parts.append(example.tokens)
        num_tokens += len(example.tokens)
        has_ended = not isinstance(example, Continued)
        if num_tokens >= RUN_TOKENS:
            yield np.concatenate(parts)
            parts = []
            num_tokens = 0
    if parts:
        yield np.concatenate(parts)
