"""Holds a text in memory and streams windows of it, for loops that use the Python API.

Nodes do not use these streams. They read the run's shards with `data/sharding/`.

The bytes are split in blocks of 4 KiB and every 50th block is held out. The windows of text on
which a node trains never touch a held-out block. Every node draws from the whole training text, in
an order of its own that follows from (seed, node, cursor) alone, so that a stream can be resumed
anywhere at once.

The whole text is held in memory: its bytes while it is read, then 1, 2 or 4 bytes per token.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from hashlib import blake2b
from pathlib import Path
from typing import Protocol, cast

import numpy as np
import numpy.typing as npt

from p2pdiloco.data.reader import read_records
from p2pdiloco.data.records import DataReport, Document
from p2pdiloco.errors import UserError
from p2pdiloco.spec import DataSpec

BLOCK_BYTES = 4096
HELD_OUT_EVERY = 50
"""Every 50th block is held out: 2 %, spread over the whole text."""

Tokens = npt.NDArray[np.uint8] | npt.NDArray[np.uint16] | npt.NDArray[np.uint32]


class Tokenizer(Protocol):
    """Turns bytes into tokens and back."""

    @property
    def vocabulary_size(self) -> int: ...

    def encode(self, text: bytes) -> list[int] | npt.NDArray[np.uint8]: ...

    def decode(self, tokens: Sequence[int]) -> str: ...


class ByteTokenizer:
    """One token per byte. Invalid UTF-8 and tokens above 255 decode to replacement characters."""

    vocabulary_size = 256

    def encode(self, text: bytes) -> npt.NDArray[np.uint8]:
        return np.frombuffer(text, np.uint8)

    def decode(self, tokens: Sequence[int]) -> str:
        return bytes(min(token, 0xFF) for token in tokens).decode(errors="replace")


class HubTokenizer:
    """A Hugging Face tokenizer from a directory or the hub, without its special tokens."""

    def __init__(self, source: str) -> None:
        from transformers import AutoTokenizer

        try:
            self._tokenizer = AutoTokenizer.from_pretrained(source, trust_remote_code=False)
        except (OSError, ValueError, KeyError) as error:
            raise UserError(
                f"data.tokenizer {source!r} cannot be loaded; expected 'bytes', a directory with"
                f" tokenizer.json or a name on the Hugging Face hub: {str(error)[:300]}"
            ) from error

    @property
    def vocabulary_size(self) -> int:
        return len(self._tokenizer)

    def encode(self, text: bytes) -> list[int]:
        """Tokenizes the bytes, and drops any character that a block's border has cut in two."""
        encoded = self._tokenizer(text.decode(errors="ignore"), add_special_tokens=False)
        return list(encoded["input_ids"])

    def decode(self, tokens: Sequence[int]) -> str:
        return str(self._tokenizer.decode(tokens))


@dataclass(frozen=True, slots=True)
class Text:
    """A tokenized text and which parts of it are for training.

    `training` and `held_out` are ranges of `tokens`, and each range covers whole blocks of the
    text. `held_out_bytes` is the number of bytes that the held-out tokens stand for.
    """

    tokens: Tokens
    training: tuple[range, ...]
    held_out: tuple[range, ...]
    held_out_bytes: int

    @property
    def held_out_bytes_per_token(self) -> float:
        """The factor between nats per byte and nats per token; 1.0 for byte tokens."""
        return self.held_out_bytes / sum(len(part) for part in self.held_out)


class TextStream:
    """One node's endless sequence of training windows, in epochs without repetition.

    Each epoch cuts the training text into windows of `sequence_length` tokens at a shift of its own
    and visits each once, in an order given by (seed, node_key, epoch). `cursor` counts the windows
    drawn so far; it is the whole state, and any value can be set at once.
    """

    def __init__(
        self, text: Text, sequence_length: int, seed: int, node_key: str, cursor: int = 0
    ) -> None:
        self.cursor = cursor
        self._tokens = text.tokens
        self._sequence_length = sequence_length
        self._name = f"{seed}/{node_key}"
        # Each range has one window fewer than would fit, so that a shifted window stays inside it.
        counts = [max(0, len(part) // sequence_length - 1) for part in text.training]
        self._range_starts = np.array([part.start for part in text.training], np.int64)
        self._range_windows = np.concatenate([[0], np.cumsum(counts)])
        """The number of windows before each training range, followed by their total."""
        self.windows_per_epoch = int(self._range_windows[-1])
        if self.windows_per_epoch == 0:
            raise UserError(
                f"data.sequence_length is {sequence_length} tokens, but the longest piece of"
                f" training text has {max(map(len, text.training))}; take at least twice the"
                " sequence length of text, or shorter sequences"
            )

    def next_batch(self, batch_size: int) -> npt.NDArray[np.int64]:
        """Returns the next windows as int64 [batch_size, sequence_length + 1].

        The targets are the inputs shifted by one token.
        """
        windows = [self._window(self.cursor + i) for i in range(batch_size)]
        self.cursor += batch_size
        return np.stack(windows).astype(np.int64)

    def _window(self, cursor: int) -> Tokens:
        """Returns the window at position `cursor` of this node's endless order."""
        epoch, index = divmod(cursor, self.windows_per_epoch)
        key = _epoch_key(self._name, epoch)
        window = _shuffled(index, self.windows_per_epoch, key)
        # Windows are numbered through all training ranges, and `part` is the range of this one.
        part = int(np.searchsorted(self._range_windows, window, side="right")) - 1
        within = window - int(self._range_windows[part])
        shift = key % self._sequence_length
        start = int(self._range_starts[part]) + shift + within * self._sequence_length
        return self._tokens[start : start + self._sequence_length + 1]


def open_text(spec: DataSpec) -> Text:
    """Reads and tokenizes the spec's text. The same text always gives the same result."""
    return split_text(read_text(spec), open_tokenizer(spec))


def read_text(spec: DataSpec) -> bytes:
    """Returns the spec's documents in UTF-8, with a line break between them."""
    parts: list[str] = []
    for record in read_records(spec, Path(), DataReport()):
        if not isinstance(record, Document):
            raise UserError(f"{record.origin} has a conversation, where plain text is expected")
        if record.is_first and parts:
            parts.append("\n")
        parts.append(record.text)
    return "".join(parts).encode()


def open_tokenizer(spec: DataSpec) -> Tokenizer:
    """Returns the byte tokenizer, or a Hugging Face one."""
    return ByteTokenizer() if spec.tokenizer == "bytes" else HubTokenizer(spec.tokenizer)


def split_text(text: bytes, tokenizer: Tokenizer) -> Text:
    """Cuts the text into training and held-out parts, and tokenizes each part separately.

    A held-out block of fewer than two tokens has nothing to predict, and is left out.
    """
    num_blocks = len(text) // BLOCK_BYTES
    if num_blocks < HELD_OUT_EVERY:
        raise UserError(
            f"the text has {len(text)} bytes; at least {HELD_OUT_EVERY * BLOCK_BYTES} are needed,"
            f" because every {HELD_OUT_EVERY}th block of {BLOCK_BYTES} bytes is held out"
        )
    tokenized = []
    training: list[range] = []
    held_out: list[range] = []
    held_out_bytes = 0
    start = 0
    for is_held_out, part in _parts(text, num_blocks):
        tokens = np.asarray(tokenizer.encode(part)).astype(_token_type(tokenizer))
        tokenized.append(tokens)
        span = range(start, start + len(tokens))
        start = span.stop
        if not is_held_out:
            training.append(span)
        elif len(span) > 1:
            held_out.append(span)
            held_out_bytes += len(part)
    if not held_out:
        raise UserError(
            "the tokenizer finds no tokens to predict in the held-out text; check that "
            "data.tokenizer suits the text, and that the text comes from the right source"
        )
    return Text(
        tokens=cast(Tokens, np.concatenate(tokenized)),
        training=tuple(training),
        held_out=tuple(held_out),
        held_out_bytes=held_out_bytes,
    )


def _parts(text: bytes, num_blocks: int) -> Iterator[tuple[bool, bytes]]:
    """Yields each part of the text in order, as a pair of whether it is held out and its bytes.

    Everything after the last held-out block is for training.
    """
    end = 0
    for block in range(HELD_OUT_EVERY - 1, num_blocks, HELD_OUT_EVERY):
        start = block * BLOCK_BYTES
        yield False, text[end:start]
        end = start + BLOCK_BYTES
        yield True, text[start:end]
    if end < len(text):
        yield False, text[end:]


def _token_type(tokenizer: Tokenizer) -> type[np.uint8] | type[np.uint16] | type[np.uint32]:
    """Returns the smallest type that holds all of the tokenizer's ids."""
    if tokenizer.vocabulary_size <= 1 << 8:
        return np.uint8
    return np.uint16 if tokenizer.vocabulary_size <= 1 << 16 else np.uint32


def _epoch_key(name: str, epoch: int) -> int:
    """Returns the 64-bit number that selects an epoch's order and the shift of its windows."""
    digest = blake2b(f"{name}/{epoch}".encode(), digest_size=8).digest()
    return int.from_bytes(digest, "little")


def _shuffled(index: int, size: int, key: int) -> int:
    """Returns the image of `index` under a permutation of range(size) that the key selects.

    A four-round Feistel network permutes a range whose size is the next larger power of four. It is
    applied again until the result lies in range(size), which takes under four tries on average.
    """
    half_bits = max(1, ((size - 1).bit_length() + 1) // 2)
    mask = (1 << half_bits) - 1
    while True:
        left = index >> half_bits
        right = index & mask
        for turn in range(4):
            left ^= _splitmix64(right + key + turn) & mask
            left, right = right, left
        index = left << half_bits | right
        if index < size:
            return index


def _splitmix64(value: int) -> int:
    """Mixes the low 64 bits of a value with the finalizer of splitmix64 (Steele et al. 2014)."""
    value = value * 0x9E3779B97F4A7C15 & 0xFFFFFFFFFFFFFFFF
    value = (value ^ value >> 30) * 0xBF58476D1CE4E5B9 & 0xFFFFFFFFFFFFFFFF
    value = (value ^ value >> 27) * 0x94D049BB133111EB & 0xFFFFFFFFFFFFFFFF
    return value ^ value >> 31
