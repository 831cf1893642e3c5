"""Writes examples as a held-out shard and training shards, and reads them.

A node can download each shard by itself. Its rows are whole examples with a mask of their targets,
or windows of equal length cut from plain text. All rows first go to a temporary `Spool`. A few are
held out for evaluation, and the rest are divided so that each training shard is a sample of all the
data.

A shard is little-endian:

    8 bytes           "P2PDSHD1"
    uint32            CRC-32 of all that follows
    uint16, uint16    bytes per token (1, 2 or 4); the kind of rows: 0 has tokens alone, 1 a mask
                      too, 2 also pictures, and 3 a mask and forks
    uint64            n, the number of rows
    int64[n + 1]      where each row begins, counted from the first, and where the last ends
    rows              see `row_formats.py`

A shard of images (`classification/shards.py`) differs in its first 8 bytes, the two uint16 and the
rows.
"""

import mmap
import os
import struct
import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory, TemporaryFile
from typing import TYPE_CHECKING, overload

import numpy as np

from p2pdiloco.data.records import ChatPiece, Example
from p2pdiloco.data.sharding.groups import GroupedRows, Groups, Row
from p2pdiloco.data.sharding.held_out import (
    ALL_TRAINED,
    ALL_TRAINED_FILE,
    DISTINCT_MIN,
    HELD_OUT_EXAMPLES_MAX,
    HELD_OUT_MAX,
    OWN_ROWS_WANTED,
    Copies,
    distinct,
    hold_out,
    spread,
)
from p2pdiloco.data.sharding.row_formats import PictureRowFormat, RowFormat, TreeRowFormat, pack
from p2pdiloco.data.sharding.spool import row_offsets
from p2pdiloco.errors import StoreError, UserError
from p2pdiloco.registry import TaskName, load
from p2pdiloco.spec.data import TOKENS_MAX, DataSpec
from p2pdiloco.spec.files import HELD_OUT_SHARD, shard_name
from p2pdiloco.spec.task import TaskDefinition, task_traits

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

SHARD_TOKENS = 1 << 21
"""The intended number of tokens in a shard. A node needs one shard for its first step, and this
many arrive in seconds on a slow link."""

PICTURE_SHARD_BYTES = 8_000_000
"""The intended size of a shard of chats with pictures. This is about a hundred photos."""

SHARDS_MAX = 1024
"""The most shards, since the signed spec lists each of them. More data makes the shards larger."""

SHARD_EXAMPLES_MAX = (1 << 26) - 1
"""The most examples in a shard for which a stream's cursor has room. `write_shards` stays well
below this limit."""


_PREAMBLE = struct.Struct("<8sI")
_SHAPE = struct.Struct("<HHQ")
_HEADER_BYTES = _PREAMBLE.size + _SHAPE.size
_WIDTHS = (1, 2, 4)
"""The possible numbers of bytes per token."""


@dataclass(frozen=True, slots=True)
class ShardSummary:
    """Counts of what was written.

    The counts of examples, tokens and targets cover the training shards. If `num_held_out` is 0,
    the held-out shard holds training examples.
    """

    num_shards: int
    num_examples: int
    num_held_out: int
    num_tokens: int
    num_targets: int
    example_tokens_max: int
    """The tokens in the longest example, including held-out examples. A full window of text has
    `sequence_length` + 1 tokens, and a forked example counts with its longest sequence."""
    num_validation: int = 0
    """The examples in the owner's validation files, of which the held-out ones are a sample."""
    num_copies: int = 0
    """The examples that are left out because they repeat a held-out one, or share its group."""
    num_rows: int = 0
    """The training examples, if all pieces of a split chat count as one."""
    num_held_out_rows: int = 0
    """The held-out examples, counted in the same way."""
    num_overlapping: int = 0
    """The held-out rows whose group is too large to be held out with them."""

    def warnings(self) -> Iterator[str]:
        if self.num_overlapping:
            yield (
                f"{self.num_overlapping:,} of {self.num_held_out_rows:,} held-out rows share a "
                "picture, a long text or a chat with more training rows than can be spared, so "
                "the held-out loss may hide overfitting"
            )


class ShardFile[E](Sequence[E]):
    """A memory-mapped shard. Opening raises StoreError unless the file is whole and valid."""

    MAGIC: bytes

    def __init__(self, path: Path) -> None:
        try:
            with path.open("rb") as file:
                self._data = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
            self._read_index()
        except OSError as error:
            raise StoreError(f"the shard {path} cannot be read: {error.strerror}") from error
        except (ValueError, struct.error) as error:
            raise StoreError(
                f"the shard {path} is damaged ({error}); remove it and start again"
            ) from error

    def __len__(self) -> int:
        return len(self._offsets) - 1

    @overload
    def __getitem__(self, index: int) -> E: ...
    @overload
    def __getitem__(self, index: slice) -> list[E]: ...
    def __getitem__(self, index: int | slice) -> E | list[E]:
        if isinstance(index, slice):
            return [self[row] for row in range(len(self))[index]]
        # Indexing a range resolves a negative index, and raises IndexError beyond the end.
        row = range(len(self))[index]
        return self._decode(self._row(row))

    def _row(self, index: int) -> bytes:
        start, end = self._offsets[index : index + 2] + _HEADER_BYTES + self._offsets.nbytes
        return self._data[start:end]

    @classmethod
    def write(cls, path: Path, form: tuple[int, int], rows: list[bytes]) -> None:
        """Writes a shard. `form` is the header's two numbers that say how the rows are read."""
        body = b"".join([_SHAPE.pack(*form, len(rows)), row_offsets(rows), *rows])
        with path.open("xb") as file:
            file.writelines([_PREAMBLE.pack(cls.MAGIC, zlib.crc32(body)), body])
            file.flush()
            os.fsync(file.fileno())

    def _accept(self, form: tuple[int, int], row_sizes: list[int]) -> None:
        """Adopts the header's row format, or raises ValueError if it cannot have these row
        sizes."""
        raise NotImplementedError

    def _decode(self, row: bytes) -> E:
        raise NotImplementedError

    def _read_index(self) -> None:
        """Checks the header and the checksum, and reads the offsets of the rows."""
        magic, checksum = _PREAMBLE.unpack_from(self._data)
        if magic != self.MAGIC or checksum != zlib.crc32(memoryview(self._data)[_PREAMBLE.size :]):
            raise ValueError("wrong format or checksum")
        first, second, count = _SHAPE.unpack_from(self._data, _PREAMBLE.size)
        if not 0 < count <= SHARD_EXAMPLES_MAX:
            raise ValueError("invalid header")
        self._offsets = np.frombuffer(self._data, "<i8", count + 1, _HEADER_BYTES)
        rows_bytes = len(self._data) - _HEADER_BYTES - self._offsets.nbytes
        if self._offsets.min() != 0 or self._offsets.max() != rows_bytes:
            raise ValueError("rows do not match the file's size")
        row_sizes = np.unique(np.diff(self._offsets)).tolist()
        self._accept((first, second), row_sizes)


class Shard(ShardFile[Example]):
    """A shard of tokens, which may have pictures."""

    MAGIC = b"P2PDSHD1"

    def _accept(self, form: tuple[int, int], row_sizes: list[int]) -> None:
        width, kind = form
        if width not in _WIDTHS or kind > TreeRowFormat.KIND:
            raise ValueError("invalid header")
        self._format: RowFormat
        if kind >= PictureRowFormat.KIND:
            is_tree = kind == TreeRowFormat.KIND
            self._format = TreeRowFormat(width) if is_tree else PictureRowFormat(width)
            for index in range(len(self)):
                # The call only checks the row: it raises an error if the row's parts do not add up.
                self._format.split(self._row(index))
            return
        self._format = RowFormat(width, bool(kind))
        if not all(map(self._format.is_row_size, row_sizes)):
            raise ValueError("invalid row size")

    def _decode(self, row: bytes) -> Example:
        return self._format.decode(row)


def shard_writer_for(task: TaskDefinition, data: DataSpec) -> Callable[..., ShardSummary]:
    """Returns the task's `write_shards`. One from an extension decides itself what it holds out."""
    writer: Callable[..., ShardSummary] = load(task.shard_writer)
    if writer is write_shards and data.source == "own":
        return partial(write_shards, num_held_out_wanted=OWN_ROWS_WANTED)
    return writer


def write_shards(
    examples: Iterable[Example],
    task: TaskName,
    tokenizer: PreTrainedTokenizerBase,
    sequence_length: int,
    folder: Path,
    max_tokens: int | None = None,
    validation: Iterable[Example] | None = None,
    num_held_out_wanted: int = 0,
) -> ShardSummary:
    """Writes the held-out shard and the training shards. Equal input gives equal bytes.

    Each training shard is a sample of all the data, or of its first rows that fit `max_tokens`. If
    `validation` is given, a sample of it is held out instead of a part of the data.
    """
    id_max = max(tokenizer.get_vocab().values())
    width = next(each for each in _WIDTHS if id_max < 256**each)
    traits = task_traits(task)
    form = RowFormat(width, traits.marks_answers, traits.num_sequences)
    if traits.takes_pictures:
        form = PictureRowFormat(width)
    elif traits.imitates_answers:
        form = TreeRowFormat(width)

    def rows(source: Iterable[Example]) -> Iterator[Row]:
        if form.has_mask:
            return (_row_of(example, form) for example in source)
        return map(Row, pack(source, tokenizer, sequence_length, form.width))

    try:
        folder.mkdir(parents=True, exist_ok=True)
        sample = None if validation is None else _sample_validation(rows(validation), folder)
        with _spooled(_within_limit(rows(examples), form, max_tokens), folder) as data:
            if not data.num_examples:
                advice = "raise data.max_tokens" if max_tokens else "at least 2 tokens are needed"
                raise UserError(f"there is too little data for one example; {advice}")
            # The shards get their final names only once all of them are written.
            with TemporaryDirectory(dir=folder, prefix=".shards-") as staging:
                summary = _write_shard_files(data, form, Path(staging), sample, num_held_out_wanted)
                for path in sorted(Path(staging).iterdir()):
                    path.replace(folder / path.name)
    except OSError as error:
        size = "300 kB per picture" if traits.takes_pictures else f"{3 * width} bytes per token"
        raise UserError(
            f"the tokenized data cannot be written to {folder} ({error}); make room for three "
            f"times its size, {size}, or choose another directory"
        ) from error
    return summary


def _row_of(example: Example, form: RowFormat) -> Row:
    content = form.encode(example)
    if not isinstance(example, ChatPiece):
        return Row(content, group_keys=example.group_keys)
    if example.opening is None:
        return Row(content, is_piece=True)
    # An opening has no targets, so its row differs from that of any whole chat.
    opening = Example(example.opening, np.zeros(len(example.opening), np.bool_))
    return Row(content, is_piece=True, opening=form.encode(opening), group_keys=example.group_keys)


@contextmanager
def _spooled(rows: Iterable[Row], folder: Path) -> Iterator[GroupedRows]:
    with (
        TemporaryFile(dir=folder) as file,
        TemporaryFile(dir=folder) as pieces_file,
        TemporaryFile(dir=folder) as keys_file,
    ):
        yield GroupedRows(file, pieces_file, Groups(keys_file), rows)


def _within_limit(rows: Iterable[Row], form: RowFormat, max_tokens: int | None) -> Iterator[Row]:
    """Yields the rows that fit `max_tokens`. Without that, raises UserError beyond `TOKENS_MAX`."""
    num_left = max_tokens or TOKENS_MAX
    for row in rows:
        num_left -= form.num_tokens(row.content)
        if num_left < 0 and max_tokens:
            return
        if num_left < 0:
            raise UserError(
                f"the data has more than {TOKENS_MAX:,} tokens; take its start with data.max_tokens"
            )
        yield row


@dataclass(frozen=True, slots=True)
class _ValidationSample:
    """The held-out part of the validation files, and how many examples those have in all."""

    examples: list[bytes]
    num_rows: int
    num_examples_in_all: int


def _sample_validation(rows: Iterable[Row], folder: Path) -> _ValidationSample:
    """Chooses the held-out rows among those of the validation files."""
    with _spooled(rows, folder) as data:
        spool = data.spool
        if not spool.num_rows:
            raise UserError("data.eval_paths (--eval-data): at least 2 tokens of text are needed")
        held_out = spread(spool, min(HELD_OUT_MAX, spool.num_rows))
        examples = data.examples_of(held_out)[:HELD_OUT_EXAMPLES_MAX]
        return _ValidationSample(examples, len(held_out), data.num_examples)


def _num_shards(num_bytes: int, form: RowFormat) -> int:
    """Returns how many shards of the intended size the rows fill, rounded up."""
    if isinstance(form, PictureRowFormat):
        return -(-num_bytes // PICTURE_SHARD_BYTES)
    return -(-form.tokens_in_bytes(num_bytes) // SHARD_TOKENS)


def _write_shard_files(
    data: GroupedRows,
    form: RowFormat,
    folder: Path,
    validation: _ValidationSample | None,
    num_held_out_wanted: int,
) -> ShardSummary:
    """Writes the held-out shard, and divides the other rows among the training shards.

    Copies of held-out rows are not trained on. If the data can spare no row, the held-out shard
    gets training rows, and `ALL_TRAINED_FILE` says so.
    """
    spared: set[bytes] = set()
    num_overlapping = 0
    if validation:
        held_out = validation.examples
        num_held_out_rows = validation.num_rows
        copies = Copies((), form.tokens_of)  # Copies of these were left out during reading.
    else:
        text_width = None if form.has_mask else form.width
        chosen = hold_out(
            data.spool, form.tokens_of, text_width, data.num_examples_of, num_held_out_wanted
        )
        related, num_overlapping = data.groups.completed(chosen, data.spool)
        held_out = data.examples_of(related[:HELD_OUT_MAX])[:HELD_OUT_EXAMPLES_MAX]
        num_held_out_rows = min(len(related), HELD_OUT_MAX)
        spared.update(related)
        # Only the chosen rows are known to have few copies. Another may begin every chat.
        copies = Copies(spared.intersection(chosen), form.tokens_of)
    evaluation_rows = held_out
    if not held_out:
        evaluation_rows = data.examples_of(distinct(data.spool, DISTINCT_MIN))[:DISTINCT_MIN]
        (folder / ALL_TRAINED_FILE).write_text(ALL_TRAINED)
    held_out_shard = _write_shard(folder / HELD_OUT_SHARD, form, evaluation_rows)
    num_samples = min(SHARDS_MAX, _num_shards(data.num_bytes, form))
    shards: list[_ShardCounts] = []
    num_rows = 0
    samples = data.samples(num_samples, lambda row: row in spared or copies.repeated_by(row))
    for rows, num_sample_rows in samples:
        num_rows += num_sample_rows
        if rows:
            shards.append(_write_shard(folder / shard_name(len(shards)), form, rows))
    num_examples = sum(each.num_examples for each in shards)
    return ShardSummary(
        num_shards=len(shards),
        num_examples=num_examples,
        num_held_out=len(held_out),
        num_tokens=sum(each.num_tokens for each in shards),
        num_targets=sum(each.num_targets for each in shards),
        example_tokens_max=max(each.longest_pass for each in (held_out_shard, *shards)),
        num_validation=validation.num_examples_in_all if validation else 0,
        num_copies=0 if validation else data.num_examples - num_examples - len(held_out),
        num_rows=num_rows,
        num_held_out_rows=num_held_out_rows,
        num_overlapping=num_overlapping,
    )


@dataclass(frozen=True, slots=True)
class _ShardCounts:
    num_examples: int
    num_tokens: int
    num_targets: int
    longest_pass: int


def _write_shard(path: Path, form: RowFormat, rows: list[bytes]) -> _ShardCounts:
    """Writes and counts the rows in the smallest format that can hold them."""
    form, rows = form.simplest(rows)
    Shard.write(path, form.header, rows)
    return _ShardCounts(len(rows), *form.count(rows), max(map(form.longest_pass, rows)))
