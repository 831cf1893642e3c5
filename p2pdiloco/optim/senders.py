"""The merge rule `senders`: each coordinate's mean over those who sent it.

Sparse contributions overlap little, so their plain mean would shrink with their number, and the
outer learning rate would have to follow. This is the rule of SparseLoCo (arXiv 2508.15706) as
Templar runs it. A zero counts as not sent, so on vectors without zeros it equals `mean`.
"""

from collections.abc import Iterator, Sequence

import numpy as np

from p2pdiloco.compress.sparse import SparsePiece
from p2pdiloco.optim.fragments import TensorSlot
from p2pdiloco.optim.merge import Sliceable, Vector, spans_of


def senders(
    deltas: Sequence[Sliceable], shares: Sequence[float], slot: TensorSlot
) -> Iterator[Vector]:
    """Yields the merge of one tensor under this rule, in consecutive parts."""
    for span in spans_of(slot):
        sums = SenderSums(span.stop - span.start)
        for delta, share in zip(deltas, shares, strict=True):
            sums.add(delta[span], share)
        yield sums.mean()


class WeightedSums:
    """For each coordinate, the weighted sum of the values."""

    def __init__(self, size: int) -> None:
        self.total = np.zeros(size, np.float32)

    def add(self, values: Vector, share: float) -> None:
        self.total += values * np.float32(share)

    def add_entries(self, entries: SparsePiece, share: float) -> None:
        """Like `add`, for a piece of a sparse payload."""
        entries.add_to(self.total, share)

    def mean(self) -> Vector:
        """Returns the mean over all members, in which a value that was not sent is zero."""
        return self.total


class SenderSums(WeightedSums):
    """For each coordinate, the weighted sum of the values and the weight of their senders."""

    def __init__(self, size: int) -> None:
        super().__init__(size)
        self._weight = np.full(size, np.finfo(np.float32).smallest_normal, np.float32)
        """The senders' weight. It starts above zero, so that the mean is 0 where nobody sent."""

    def add(self, values: Vector, share: float) -> None:
        super().add(values, share)
        self._weight += (values != 0) * np.float32(share)

    def add_entries(self, entries: SparsePiece, share: float) -> None:
        super().add_entries(entries, share)
        entries.add_where_sent(self._weight, share)

    def mean(self) -> Vector:
        """Returns each coordinate's mean over its senders."""
        return self.total / self._weight
