"""Reads the data blocks that `protocol.dealer` assigns to the learner."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Generic, Protocol, TypeVar

from p2pdiloco.protocol.deck import BEGUN_KEPT, SHARD_BLOCKS
from p2pdiloco.protocol.spans import Span, Spans, joined

E = TypeVar("E")
E_co = TypeVar("E_co", covariant=True)

_CURSORS = 1 << 62


class Source(Protocol[E_co]):
    """A stream in the node's own order that can also be read in the order that all share.

    A *turn* is one shard in one epoch: epoch * number of shards + shard.
    """

    cursor: int

    def next_examples(self, n: int) -> Sequence[E_co]: ...

    def num_examples(self, turn: int) -> int | None:
        """Returns the size of a turn's shard, or None if it is not here."""

    def shared_examples(self, turn: int, places: range) -> Sequence[E_co]:
        """Returns examples in the shared order. `num_examples` must just have been called for the
        shard."""


@dataclass(frozen=True, slots=True)
class _Place(Generic[E]):
    hand: tuple[Span, ...] = ()
    """The blocks to come."""
    rest: tuple[E, ...] = ()
    """The examples that the last batch has left of its last block."""
    begun: tuple[Span, ...] = ()
    """The blocks that the last batch has begun."""
    checksum: int = 0


class DealtStream(Generic[E]):
    """A stream of assigned blocks, which never waits. Blocks of a missing shard are put off, and
    without any others, as before the first assignment, examples come in the source's order."""

    def __init__(self, source: Source[E]) -> None:
        self._source = source
        self._place: _Place[E] = _Place()
        self._before: tuple[int, int, _Place[E]] | None = None
        """The cursor, that of the source, and the place before the last batch."""
        self._begun: list[Span] = []

    @property
    def cursor(self) -> int:
        """The position, equal on ranks that have drawn the same. Setting it back undoes the last
        batch. Any other value only moves the source, since a restarted learner gets new blocks."""
        return (self._source.cursor + self._place.checksum) % _CURSORS

    @cursor.setter
    def cursor(self, value: int) -> None:
        if self._before and self._before[0] == value:
            _, self._source.cursor, self._place = self._before
        else:
            self._source.cursor, self._place = value, replace(self._place, checksum=0)

    @property
    def begun(self) -> tuple[Span, ...]:
        """The blocks that the last batch has begun."""
        return self._place.begun

    @property
    def turns(self) -> list[int]:
        """The turn in which each assigned span begins."""
        return [start // SHARD_BLOCKS for start, _ in self._place.hand]

    def deal(self, spans: Iterable[Span]) -> None:
        """Replaces the blocks to come."""
        hand = Spans([*self._begun, *self._place.begun]).outside(spans)
        self._place, self._before = replace(self._place, hand=tuple(hand)), None

    def next_batch(self, n: int) -> list[E]:
        place = self._place
        self._before = self.cursor, self._source.cursor, place
        examples, hand, begun = list(place.rest), list(place.hand), list[Span]()
        while len(examples) < n and (drawn := self._draw(hand, n - len(examples))):
            begun.append(drawn[0])
            examples += drawn[1]
        if len(examples) < n:
            examples += self._source.next_examples(n - len(examples))
        self._begun = joined([*self._begun, *place.begun])[-BEGUN_KEPT:]
        checksum = place.checksum + sum(start + stop for start, stop in begun)
        self._place = _Place(tuple(hand), tuple(examples[n:]), tuple(joined(begun)), checksum)
        return examples[:n]

    def _draw(self, hand: list[Span], n: int) -> tuple[Span, Sequence[E]] | None:
        """Takes whole blocks of one shard out of `hand`: those with `n` examples, or fewer."""
        for i, (start, stop) in enumerate(hand):
            turn, first = divmod(start, SHARD_BLOCKS)
            if (size := self._source.num_examples(turn)) is None:
                continue
            begin = first * size // SHARD_BLOCKS
            enough = -(-(begin + n) * SHARD_BLOCKS // size)
            last = min(enough, SHARD_BLOCKS, first + stop - start)
            end = start + last - first
            hand[i : i + 1] = [(end, stop)] if end < stop else []
            places = range(begin, last * size // SHARD_BLOCKS)
            return (start, end), self._source.shared_examples(turn, places)
        return None
