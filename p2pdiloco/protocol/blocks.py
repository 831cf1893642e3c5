"""Numbers the training data that all members share in blocks, and stores sets of them as spans.

Each epoch passes through all shards in turn. Each shard is shuffled and cut into `SHARD_BLOCKS`
equal blocks. A block's number therefore means the same on every node, although only a node that
holds the shard knows how many examples it has. `dealer.py` assigns the blocks to members.
"""

import struct
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass

SHARD_BLOCKS = 4096
"""The blocks per shard.

In a full shard each has about 500 tokens; in a small one some are empty.
"""
BEGUN_KEPT = 64
"""The number of recently begun spans that both a learner and its node's `Dealer` remember.

The learner skips them in a new assignment, which may have been made before it reported them.
"""

Span = tuple[int, int]
"""A half-open range of blocks."""


@dataclass(frozen=True, slots=True)
class Deck:
    """The size of the run's data, and the shard at which this node begins."""

    num_shards: int
    epoch_tokens: int
    first_shard: int = 0
    """The shard that this node fetches first."""
    read_before: tuple[int, ...] = ()
    """The flattened spans of the blocks that the run's predecessor has read."""

    @property
    def epoch_blocks(self) -> int:
        return self.num_shards * SHARD_BLOCKS

    def blocks_of(self, tokens: float) -> int:
        """Returns about how many blocks hold this many tokens."""
        return round(tokens * self.epoch_blocks / self.epoch_tokens)


class Spans:
    """A set of integers, kept as sorted spans that neither overlap nor touch."""

    def __init__(self, spans: Iterable[Span] = ()) -> None:
        self._edges: list[int] = []
        """The start and stop of every span, in order. A start has an even index."""
        for span in spans:
            self.add(span)

    def __len__(self) -> int:
        return len(self._edges) // 2

    def __iter__(self) -> Iterator[Span]:
        return zip(self._edges[::2], self._edges[1::2], strict=True)

    def __getitem__(self, index: int) -> Span:
        return self._edges[2 * index], self._edges[2 * index + 1]

    def add(self, span: Span) -> None:
        """Adds a span. An empty or reversed one adds nothing."""
        start, stop = span
        if start < stop:
            i = bisect_left(self._edges, start)
            j = bisect_right(self._edges, stop)
            self._edges[i:j] = _edge_if_outside(start, i) + _edge_if_outside(stop, j)

    def around(self, number: int) -> Span:
        """Returns the span that contains this number, which must be in the set."""
        return self[bisect_right(self._edges, number) // 2]

    def gaps(self, span: Span) -> list[Span]:
        """Returns the parts of `span` that are not in the set."""
        start, stop = span
        if start >= stop:
            return []
        i = bisect_right(self._edges, start)
        j = bisect_left(self._edges, stop)
        edges = _edge_if_outside(start, i) + self._edges[i:j] + _edge_if_outside(stop, j)
        return list(zip(edges[::2], edges[1::2], strict=True))

    def outside(self, spans: Iterable[Span]) -> list[Span]:
        """Returns the parts of `spans` that are not in the set, in their order."""
        return [gap for span in spans for gap in self.gaps(span)]

    def limit(self, num_spans: int) -> None:
        """Closes the smallest gaps until there are at most this many spans."""
        edges = self._edges
        while len(self) > num_spans:
            i = min(range(1, len(edges) - 1, 2), key=lambda i: edges[i + 1] - edges[i])
            del edges[i : i + 2]


def _edge_if_outside(number: int, num_edges_before: int) -> list[int]:
    """Returns the number as a new edge, unless it lies within a span.

    Edges alternate between starts and stops, so it does if an odd number of them come before it.
    """
    return [] if num_edges_before % 2 else [number]


def size_of(spans: Iterable[Span]) -> int:
    return sum(stop - start for start, stop in spans)


def joined(spans: Iterable[Span]) -> list[Span]:
    """Returns the same sequence of numbers in as few spans as possible."""
    result: list[Span] = []
    for start, stop in spans:
        if result and result[-1][1] == start:
            start = result.pop()[0]
        result.append((start, stop))
    return result


def sliced(spans: Iterable[Span], first: int, last: int) -> list[Span]:
    """Returns the slice [first:last] of the sequence of numbers. A negative bound counts as 0."""
    result = []
    for start, stop in spans:
        low = start + max(first, 0)
        high = min(stop, start + last)
        if low < high:
            result.append((low, high))
        first -= stop - start
        last -= stop - start
    return result


def packed(spans: Iterable[Span]) -> bytes:
    """Packs spans for another process of this node."""
    return b"".join(struct.pack("<QQ", *span) for span in spans)


def unpacked(data: bytes) -> tuple[Span, ...]:
    """Inverts `packed`."""
    return tuple(struct.iter_unpack("<QQ", data[: len(data) - len(data) % 16]))


def flattened(spans: Iterable[Span]) -> tuple[int, ...]:
    """Returns the start and length of each span, which pack into few bytes."""
    return tuple(number for start, stop in spans for number in (start, stop - start))


def unflattened(numbers: Sequence[int]) -> list[Span]:
    """Inverts `flattened`, and leaves out empty spans."""
    pairs = zip(numbers[::2], numbers[1::2], strict=False)
    return [(start, start + length) for start, length in pairs if length > 0]
