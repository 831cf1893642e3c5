"""Reads the data blocks that `protocol.learning.dealer` assigns to the learner.

All members shuffle a shard in the same order and divide it into `SHARD_BLOCKS` blocks, so that
members with different blocks train on different examples. A span is a range of blocks.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Protocol

from p2pdiloco.protocol.blocks import BEGUN_KEPT, SHARD_BLOCKS, Span, Spans, joined

_CURSORS = 1 << 62
"""The number of values that a cursor can have. A cursor wraps around, so that it fits an int64."""


class Source[E](Protocol):
    """A stream in the node's own order, which can also be read in the order that all nodes share.

    A *turn* is one shard in one epoch. Its number is epoch * number of shards + shard.
    """

    cursor: int

    def next_examples(self, n: int) -> Sequence[E]: ...

    def num_examples(self, turn: int) -> int | None:
        """Returns the number of examples in a turn's shard, or None if the shard is missing."""

    def shared_examples(self, turn: int, places: range) -> Sequence[E]:
        """Returns the examples at these places of the turn's shared order.

        The caller must just have called `num_examples` for the same turn.
        """


@dataclass(frozen=True, slots=True)
class _State[E]:
    """The state of a `DealtStream` between two batches."""

    unread: tuple[Span, ...] = ()
    """The assigned blocks that have not been read yet."""
    leftover: tuple[E, ...] = ()
    """The examples that are left over from the last block of the last batch."""
    begun: tuple[Span, ...] = ()
    """The blocks that the last batch has begun."""
    checksum: int = 0


class DealtStream[E]:
    """A stream of the examples in the assigned blocks, which never waits.

    Blocks of a missing shard are postponed. When no block can be read, as before the first
    assignment, the examples come in the source's own order.
    """

    def __init__(self, source: Source[E]) -> None:
        self._source = source
        self._state: _State[E] = _State()
        self._before: tuple[int, int, _State[E]] | None = None
        """This stream's cursor, the source's cursor and the state, as they were before the last
        batch."""
        self._begun: list[Span] = []

    @property
    def cursor(self) -> int:
        """The position in the stream, which is equal on all ranks that have drawn the same batches.

        Setting it to its previous value undoes the last batch. Any other value only moves the
        source, since a restarted learner is assigned new blocks.
        """
        return (self._source.cursor + self._state.checksum) % _CURSORS

    @cursor.setter
    def cursor(self, value: int) -> None:
        if self._before and self._before[0] == value:
            _, self._source.cursor, self._state = self._before
        else:
            self._source.cursor = value
            self._state = replace(self._state, checksum=0)

    @property
    def begun(self) -> tuple[Span, ...]:
        """The blocks that the last batch has begun."""
        return self._state.begun

    @property
    def turns(self) -> list[int]:
        """The turn in which each assigned span begins."""
        return [start // SHARD_BLOCKS for start, _ in self._state.unread]

    def deal(self, spans: Iterable[Span]) -> None:
        """Replaces the unread blocks with `spans`, except for blocks that were recently begun."""
        unread = Spans([*self._begun, *self._state.begun]).outside(spans)
        self._state = replace(self._state, unread=tuple(unread))
        self._before = None

    def next_batch(self, n: int) -> list[E]:
        """Returns `n` examples from the assigned blocks, or from the source if those run out."""
        state = self._state
        self._before = (self.cursor, self._source.cursor, state)
        examples = list(state.leftover)
        unread = list(state.unread)
        begun: list[Span] = []
        while len(examples) < n:
            taken = self._take_blocks(unread, n - len(examples))
            if taken is None:
                break
            span, span_examples = taken
            begun.append(span)
            examples += span_examples
        if len(examples) < n:
            examples += self._source.next_examples(n - len(examples))
        self._begun = joined([*self._begun, *state.begun])[-BEGUN_KEPT:]
        self._state = _State(
            unread=tuple(unread),
            leftover=tuple(examples[n:]),
            begun=tuple(joined(begun)),
            checksum=state.checksum + sum(start + stop for start, stop in begun),
        )
        return examples[:n]

    def _take_blocks(self, unread: list[Span], n: int) -> tuple[Span, Sequence[E]] | None:
        """Removes whole blocks of one shard from `unread`, and returns their span and examples.

        It takes enough blocks for `n` examples, unless the span or the shard ends earlier. Returns
        None if `unread` has no block of a shard that this node holds.
        """
        for index, (start, stop) in enumerate(unread):
            turn, first_block = divmod(start, SHARD_BLOCKS)
            shard_size = self._source.num_examples(turn)
            if shard_size is None:
                continue
            first_example = first_block * shard_size // SHARD_BLOCKS
            needed_end_block = -(-(first_example + n) * SHARD_BLOCKS // shard_size)  # rounded up
            end_block = min(needed_end_block, SHARD_BLOCKS, first_block + stop - start)
            end = start + end_block - first_block
            if end < stop:
                unread[index] = (end, stop)
            else:
                del unread[index]
            places = range(first_example, end_block * shard_size // SHARD_BLOCKS)
            return (start, end), self._source.shared_examples(turn, places)
        return None
