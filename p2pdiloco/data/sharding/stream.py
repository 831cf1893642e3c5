"""A node's endless, resumable stream of examples from the shards that it holds.

The stream also implements `p2pdiloco.data.sharding.dealt_stream.Source`.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from hashlib import blake2b
from pathlib import Path

import numpy as np
import numpy.typing as npt

from p2pdiloco.data.records import Example
from p2pdiloco.data.sharding.shards import SHARD_EXAMPLES_MAX, Shard, ShardFile
from p2pdiloco.data.sharding.spool import permutation
from p2pdiloco.errors import StoreError
from p2pdiloco.spec.files import first_shard, shard_name

_POSITIONS = SHARD_EXAMPLES_MAX + 1
_VISITS = (1 << 63) // _POSITIONS
"""A cursor is a visit's number times `_POSITIONS`, plus the position in that visit's shard. The
numbers wrap around at `_VISITS`, so that the cursor fits an int64."""


@dataclass(frozen=True, slots=True)
class _Visit[E]:
    """One pass over a shard, with the order in which its rows are read."""

    number: int
    shard: ShardFile[E]
    order: npt.NDArray[np.intp]


class RowStream[E]:
    """Reads one shard in a shuffled order, and then moves on to the next shard that is present."""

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

    def next_examples(self, n: int) -> list[E]:
        return self.next_batch(n)

    def num_examples(self, turn: int) -> int | None:
        if not (self._shared_visit and self._shared_visit.number == turn):
            visit = self._shuffled(turn % self._num_shards, self._shared_key, turn)
            if visit is None:
                return None
            self._shared_visit = visit
        return len(self._shared_visit.order)

    def shared_examples(self, turn: int, places: range) -> list[E]:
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
