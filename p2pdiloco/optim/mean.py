"""The merge rule `mean`: the weighted average of the outer gradients."""

from collections.abc import Iterable, Sequence

import numpy as np

from p2pdiloco.optim.fragments import TensorSlot
from p2pdiloco.optim.merge import Sliceable, Vector, spans_of


def mean(
    deltas: Sequence[Sliceable], shares: Sequence[float], slot: TensorSlot
) -> Iterable[Vector]:
    """Yields the weighted mean of one tensor, in consecutive parts."""
    return (weighted_sum(deltas, shares, span) for span in spans_of(slot))


def weighted_sum(vectors: Sequence[Sliceable], factors: Sequence[float], span: slice) -> Vector:
    """Returns sum_m factor_m vector_m[span] in float32, added in the order given."""
    total = vectors[0][span] * np.float32(factors[0])
    for vector, factor in zip(vectors[1:], factors[1:], strict=True):
        total += vector[span] * np.float32(factor)
    return total
