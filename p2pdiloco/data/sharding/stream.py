"""A node's endless, resumable streams of examples from the shards that it holds.

`RowStream` reads the shards in an order of the node's own, so two members may train on the same
examples. `DealtStream` wraps it to avoid that: it reads the parts of the data that the core has
assigned, or *dealt*, to this member. A stream's position is one integer, its `cursor`.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from hashlib import blake2b
from pathlib import Path

import numpy as np
import numpy.typing as npt

from p2pdiloco.data.records import Example
from p2pdiloco.data.sharding.shards import SHARD_EXAMPLES_MAX, Shard, ShardFile
from p2pdiloco.data.sharding.spool import permutation
from p2pdiloco.errors import StoreError
from p2pdiloco.protocol.blocks import BEGUN_KEPT, SHARD_BLOCKS, Span, Spans, joined
from p2pdiloco.spec.files import first_shard, shard_name

_POSITIONS = SHARD_EXAMPLES_MAX + 1
_VISITS = (1 << 63) // _POSITIONS
"""A cursor is a visit's number times `_POSITIONS`, plus the position in that visit's shard. The
numbers wrap around at `_VISITS`, so that the cursor fits an int64."""


_CURSORS = 1 << 62
"""The number of values that a cursor can have. A cursor wraps around, so that it fits an int64."""


@dataclass(frozen=True, slots=True)
class _Visit[E]:
    """One pass over a shard, with the order in which its rows are read."""

    number: int
    shard: ShardFile[E]
    order: npt.NDArray[np.intp]


@dataclass(frozen=True, slots=True)
class _DealtState[E]:
    """The state of a `DealtStream` between two batches."""

    unread: tuple[Span, ...] = ()
    """The assigned blocks that have not been read yet."""
    leftover: tuple[E, ...] = ()
    """The examples that are left over from the last block of the last batch."""
    begun: tuple[Span, ...] = ()
    """The blocks that the last batch has begun."""
    checksum: int = 0
    """A sum over the blocks that have been read, so that reading them changes the cursor."""


class RowStream[E]:
    """Reads one shard in a shuffled order, and then moves on to the next shard that is present.

    That order is the node's own. A shard can also be read in the order that all nodes share, by its
    *turn*: one shard in one epoch, whose number is epoch * number of shards + shard.
    """

    shard_type: type[ShardFile[E]]

    def __init__(self, folder: Path, num_shards: int, seed: int, node_key: str) -> None:
        self._folder = folder
        self._num_shards = num_shards
        self._key = f"{seed}/{node_key}"
        self._shared_key = f"{seed}/shared"
        self._shared_visit: _Visit[E] | None = None
        self._first_shard = first_shard(seed, node_key, num_shards)
        self._visit: _Visit[E] | None = None
        self.cursor = 0
        """The stream's whole state, which fits an int64. It encodes the number of shards passed,
        and the number of examples taken from the current shard."""

    @property
    def shard(self) -> int:
        """The index of the shard that is being read."""
        return self._shard_index(self.cursor // _POSITIONS)

    def next_batch(self, n: int) -> list[E]:
        """Returns `n` examples without waiting. Raises StoreError if no shard is present."""
        return [self._next() for _ in range(n)]

    def num_examples(self, turn: int) -> int | None:
        """Returns the number of examples in a turn's shard, or None if the shard is missing."""
        if not (self._shared_visit and self._shared_visit.number == turn):
            visit = self._shuffled(turn % self._num_shards, self._shared_key, turn)
            if visit is None:
                return None
            self._shared_visit = visit
        return len(self._shared_visit.order)

    def shared_examples(self, turn: int, places: range) -> list[E]:
        """Returns the examples at these places of the turn's shared order.

        The caller must just have called `num_examples` for the same turn.
        """
        visit = self._shared_visit
        assert visit and visit.number == turn
        return [visit.shard[int(visit.order[place])] for place in places]

    def wanted_shard(self, turns: Sequence[int]) -> int:
        """Returns the first missing shard among `turns`, or else the shard that is read next."""
        indexes = [turn % self._num_shards for turn in turns]
        for index in indexes:
            if not (self._folder / shard_name(index)).exists():
                return index
        return indexes[0] if indexes else self.shard

    def _next(self) -> E:
        number, position = divmod(self.cursor, _POSITIONS)
        # The search takes two laps, since a shard may arrive behind it while another one is evicted
        # ahead of it.
        for _ in range(2 * self._num_shards + 1):
            visit = self._open(number)
            if visit and position < len(visit.order):
                self.cursor = number * _POSITIONS + position + 1
                return visit.shard[int(visit.order[position])]
            number = (number + 1) % _VISITS
            position = 0
        raise StoreError(f"there is no training shard in {self._folder}; start the node again")

    def _open(self, number: int) -> _Visit[E] | None:
        if self._visit and self._visit.number == number:
            return self._visit
        visit = self._shuffled(self._shard_index(number), self._key, number)
        if visit:
            self._visit = visit
        return visit

    def _shuffled(self, index: int, name: str, number: int) -> _Visit[E] | None:
        """Opens and shuffles shard `index`, or returns None if it is missing.

        The order depends only on `name` and `number`.
        """
        try:
            shard = self.shard_type(self._folder / shard_name(index))
        except StoreError as error:
            if isinstance(error.__cause__, FileNotFoundError):
                return None
            raise
        key = blake2b(f"{name}/{number}".encode(), digest_size=16).digest()
        order = permutation(len(shard), int.from_bytes(key, "little"))
        return _Visit(number, shard, order)

    def _shard_index(self, number: int) -> int:
        return (self._first_shard + number) % self._num_shards


class ShardStream(RowStream[Example]):
    """The stream of text and chats."""

    shard_type = Shard


class DealtStream[E]:
    """A stream of the blocks that the core deals to the learner. It never waits.

    All members shuffle a shard in the same order and divide it into `SHARD_BLOCKS` blocks, so that
    members with different blocks train on different examples. Blocks are numbered through all
    shards and epochs, as turn * `SHARD_BLOCKS` + block. A span is a range of those numbers.

    Blocks of a missing shard are postponed. When no block can be read, as before the first
    assignment, the examples come in the source's own order.
    """

    def __init__(self, source: RowStream[E]) -> None:
        self._source = source
        self._state: _DealtState[E] = _DealtState()
        self._before: tuple[int, int, _DealtState[E]] | None = None
        """This stream's cursor, the source's cursor and the state, as they were before the last
        batch."""
        self._begun: list[Span] = []
        """The blocks that recent batches before the last one have begun."""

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
            examples += self._source.next_batch(n - len(examples))
        self._begun = joined([*self._begun, *state.begun])[-BEGUN_KEPT:]
        self._state = _DealtState(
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
