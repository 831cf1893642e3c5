"""The forms in which a shard stores one example, or one window of documents without padding.

A row of tokens is the tokens, then the mask if any: one bit per token, set for a target.
A row that may be a prefix tree is little-endian:

    uint32            f, the number of forks
    uint32[f, 2]      each fork's start and shared tokens; see `records.Fork`
    the row of tokens, with a mask

So is a row with pictures:

    uint32            the size of its row of tokens
    uint32            p, the number of pictures
    uint32[p]         the size of each picture
    the row of tokens, with a mask
    p JPEG files
"""

import hashlib
import struct
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from itertools import accumulate, pairwise
from typing import TYPE_CHECKING

import numpy as np
import numpy.typing as npt

from p2pdiloco.data.records import Example, Fork, PictureExample

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

PICTURES_PER_ROW_MAX = 1024
"""A picture takes dozens of tokens at least, so no model has room for more in a chat."""

_NUM_FORKS = struct.Struct("<I")
_FORK = struct.Struct("<II")
_PICTURE_HEADER = struct.Struct("<II")

RUN_TOKENS = 1 << 16
"""The number of tokens that are collected before they are joined and converted to bytes."""


@dataclass(frozen=True, slots=True)
class RowFormat:
    """Rows of tokens, each of `width` bytes."""

    width: int
    has_mask: bool
    num_sequences: int = 1

    @property
    def header(self) -> tuple[int, int]:
        """The two numbers that identify this format in a shard's header."""
        return self.width, int(self.has_mask)

    @property
    def bits_per_token(self) -> int:
        return 8 * self.width + self.has_mask

    def tokens_in_bytes(self, num_bytes: int) -> int:
        """Returns the number of tokens that fit into `num_bytes`, with their mask if there is
        one."""
        return 8 * num_bytes // self.bits_per_token

    def is_row_size(self, num_bytes: int) -> bool:
        """Returns whether a row of two or more tokens can have exactly this size."""
        num_spare_bits = 8 * num_bytes % self.bits_per_token
        return self.tokens_in_bytes(num_bytes) >= 2 and num_spare_bits < 8

    def num_tokens(self, row: bytes) -> int:
        return self.tokens_in_bytes(len(row))

    def longest_pass(self, row: bytes) -> int:
        """Returns the most tokens of the row that a model must compute in one pass."""
        return self.num_tokens(row)

    def simplest(self, rows: list[bytes]) -> tuple[RowFormat, list[bytes]]:
        """Returns the smallest format that can hold these rows, and the rows in that format."""
        return self, rows

    def tokens_of(self, row: bytes) -> bytes:
        """Returns the bytes by which `held_out.Copies` compares rows."""
        return row[: self.width * self.num_tokens(row)]

    def encode(self, example: Example) -> bytes:
        tokens = example.tokens.astype(f"<u{self.width}")
        return tokens.tobytes() + np.packbits(example.is_target).tobytes()

    def decode(self, row: bytes) -> Example:
        tokens = np.frombuffer(row, f"<u{self.width}", self.tokens_in_bytes(len(row)))
        mask = np.frombuffer(row, np.uint8, offset=tokens.nbytes)
        bits = np.unpackbits(mask, count=len(tokens)) if self.has_mask else np.ones_like(tokens)
        return Example(tokens.astype(np.int64), bits.astype(np.bool_))

    def count(self, rows: list[bytes]) -> tuple[int, int]:
        """Returns the number of tokens, without the padding of joined sequences, and of targets."""
        if not self.has_mask:
            sizes = Counter(map(len, rows))
            num_tokens = sum(self.tokens_in_bytes(size) * count for size, count in sizes.items())
            return num_tokens, num_tokens - len(rows)
        num_tokens = 0
        num_targets = 0
        for example in map(self.decode, rows):
            parts = [example] if example.forks else example.sequences(self.num_sequences)
            num_tokens += sum(len(each.tokens) for each in parts)
            num_targets += example.num_targets
        return num_tokens, num_targets


class Continued(Example):
    """An example whose document goes on in the next one, so `pack` adds no separator."""


class TreeRowFormat(RowFormat):
    """Rows of tokens with a mask, and their forks."""

    __slots__ = ()

    KIND = 3
    """The second number in the header of a shard with forks."""

    def __init__(self, width: int) -> None:
        super().__init__(width, has_mask=True)

    @property
    def header(self) -> tuple[int, int]:
        return self.width, self.KIND

    def num_tokens(self, row: bytes) -> int:
        return self.tokens_in_bytes(len(row) - _forks_end(row))

    def longest_pass(self, row: bytes) -> int:
        forks, _ = self.split(row)
        return max(_branch_lengths(forks, self.num_tokens(row)))

    def simplest(self, rows: list[bytes]) -> tuple[RowFormat, list[bytes]]:
        if any(_forks_end(row) > _NUM_FORKS.size for row in rows):
            return self, rows
        return RowFormat(self.width, has_mask=True), [row[_NUM_FORKS.size :] for row in rows]

    def tokens_of(self, row: bytes) -> bytes:
        return row[_forks_end(row) :][: self.width * self.num_tokens(row)]

    def encode(self, example: Example) -> bytes:
        forks = (_FORK.pack(*fork) for fork in example.forks)
        return b"".join([_NUM_FORKS.pack(len(example.forks)), *forks, super().encode(example)])

    def decode(self, row: bytes) -> Example:
        forks, token_row = self.split(row)
        return replace(super().decode(token_row), forks=forks)

    def split(self, row: bytes) -> tuple[tuple[Fork, ...], bytes]:
        """Splits a row into its forks and its row of tokens.

        Raises ValueError or struct.error unless the forks describe a tree of those tokens.
        """
        end = _forks_end(row)
        if not self.is_row_size(len(row) - end):
            raise ValueError("invalid row size")
        forks = tuple(Fork(*each) for each in _FORK.iter_unpack(row[_NUM_FORKS.size : end]))
        num_tokens = self.num_tokens(row)
        starts = [0, *(fork.start for fork in forks), num_tokens]
        lengths = _branch_lengths(forks, num_tokens)
        is_ordered = all(start < following for start, following in pairwise(starts))
        shares_known = all(
            fork.num_shared <= each for fork, each in zip(forks, lengths, strict=False)
        )
        if not (is_ordered and shares_known and min(lengths) >= 2):
            raise ValueError("invalid forks")
        return forks, row[end:]


class PictureRowFormat(RowFormat):
    """Rows of tokens with a mask, and their pictures."""

    __slots__ = ()

    KIND = 2
    """The second number in the header of a shard with pictures."""

    def __init__(self, width: int) -> None:
        super().__init__(width, has_mask=True)

    @property
    def header(self) -> tuple[int, int]:
        return self.width, self.KIND

    def num_tokens(self, row: bytes) -> int:
        token_bytes, _ = _PICTURE_HEADER.unpack_from(row)
        return self.tokens_in_bytes(token_bytes)

    def tokens_of(self, row: bytes) -> bytes:
        """Returns a digest of the pictures, followed by the tokens.

        The same question and answer about another picture has the same tokens, but is not a copy.
        """
        token_row, pictures = self.split(row)
        digest = hashlib.sha256(b"".join(hashlib.sha256(each).digest() for each in pictures))
        return digest.digest() + token_row[: self.width * self.num_tokens(row)]

    def encode(self, example: Example) -> bytes:
        assert isinstance(example, PictureExample)
        token_row = super().encode(example)
        header = _PICTURE_HEADER.pack(len(token_row), len(example.pictures))
        sizes = np.array([len(each) for each in example.pictures], "<u4").tobytes()
        return b"".join([header, sizes, token_row, *example.pictures])

    def decode(self, row: bytes) -> PictureExample:
        token_row, pictures = self.split(row)
        example = super().decode(token_row)
        return PictureExample(example.tokens, example.is_target, pictures)

    def split(self, row: bytes) -> tuple[bytes, tuple[bytes, ...]]:
        """Splits a row into its row of tokens and its pictures.

        Raises ValueError or struct.error unless the sizes in the row's header add up.
        """
        token_bytes, num_pictures = _PICTURE_HEADER.unpack_from(row)
        if num_pictures > PICTURES_PER_ROW_MAX or not self.is_row_size(token_bytes):
            raise ValueError("invalid row header")
        sizes = np.frombuffer(row, "<u4", num_pictures, _PICTURE_HEADER.size)
        start = _PICTURE_HEADER.size + sizes.nbytes
        bounds = list(accumulate([start, token_bytes, *sizes.tolist()]))
        if bounds[-1] != len(row):
            raise ValueError("the pictures do not match the size of their row")
        token_row, *pictures = (row[begin:end] for begin, end in pairwise(bounds))
        return token_row, tuple(pictures)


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
    for tokens in _joined_documents(examples, tokenizer):
        text = rest + tokens.astype(f"<u{width}").tobytes()
        starts = range(0, len(text) - stride - width, stride)
        yield from [text[start : start + stride + width] for start in starts]
        rest = text[len(starts) * stride :]
    if len(rest) > width:
        yield rest


def _forks_end(row: bytes) -> int:
    (num_forks,) = _NUM_FORKS.unpack_from(row)
    return int(_NUM_FORKS.size + num_forks * _FORK.size)


def _branch_lengths(forks: tuple[Fork, ...], num_tokens: int) -> list[int]:
    """Returns the length of each sequence in a tree of `num_tokens` tokens."""
    places = [Fork(0, 0), *forks, Fork(num_tokens, 0)]
    return [fork.num_shared + following.start - fork.start for fork, following in pairwise(places)]


def _joined_documents(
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
