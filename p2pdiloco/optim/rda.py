"""The merge rule `rda`: Radial-Directional Averaging.

From Decoupled DiLoCo (arXiv 2604.21428, 3.2):

    (sum_m w_m ||Delta_m||) * phi(sum_m w_m phi(Delta_m)),   phi(x) = x/||x||,  sum_m w_m = 1

It keeps the norm of one learner's outer gradient. Those of M learners are nearly orthogonal, so
their mean shrinks like 1/sqrt(M) and the outer learning rate would have to follow M. As printed,
the paper's radial factor is a vector; the weighted mean of the norms is meant. The paper is silent
on granularity; we take each tensor by itself. Embeddings are merged by mean, as in its main runs.
"""

import math
from collections.abc import Iterable, Sequence

import numpy as np

from p2pdiloco.optim.fragments import TensorSlot
from p2pdiloco.optim.mean import mean, weighted_sum
from p2pdiloco.optim.merge import Sliceable, Vector, norm

NEGLIGIBLE_NORM = 1e-12
"""A vector with a smaller norm has no direction, so phi is zero. If the mean direction is this
short, the rule falls back to the plain mean."""


def rda(deltas: Sequence[Sliceable], shares: Sequence[float], slot: TensorSlot) -> Iterable[Vector]:
    """Returns the merge of one tensor under this rule, in consecutive parts."""
    if slot.is_embedding or len(deltas) == 1:
        return mean(deltas, shares, slot)
    pairs = [(share, norm(delta[slot.span])) for share, delta in zip(shares, deltas, strict=True)]
    radius = math.fsum(share * length for share, length in pairs)
    factors = [share / length if length >= NEGLIGIBLE_NORM else 0.0 for share, length in pairs]
    direction = weighted_sum(deltas, factors, slot.span)
    length = norm(direction)
    if length < NEGLIGIBLE_NORM:
        return mean(deltas, shares, slot)
    direction *= np.float32(radius / length)
    return [direction]
