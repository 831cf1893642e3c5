"""The merge rule `normalized`: the sum of the outer gradients, over the effective members.

An outer gradient grows with its steps, and so does its weight in Decoupled DiLoCo. Under `mean`, a
token therefore counts a quarter on a machine of a quarter of the speed. FedNova (arXiv 2007.07481)
divides each update by its steps, and multiplies their weighted mean by the weighted mean of the
steps. With weights in proportion to the steps, that gives every update the same factor: the sum of
the squared weights. For equal members it is `mean`.
"""

import math
from collections.abc import Iterable, Sequence

from p2pdiloco.optim.fragments import TensorSlot
from p2pdiloco.optim.mean import mean
from p2pdiloco.optim.merge import Sliceable, Vector

GAIN_MAX = 2.0
"""The upper limit on the sum of the factors. Above it, the factors are blended with the weights.

In a long period even slow learners converge in the steep directions, where a sum would overshoot.
The limit also bounds what many keys with one step each can add.
"""


def normalized(
    deltas: Sequence[Sliceable], shares: Sequence[float], slot: TensorSlot
) -> Iterable[Vector]:
    """Yields the merge of one tensor under this rule, in consecutive parts."""
    return mean(deltas, factors_of(shares), slot)


def factors_of(shares: Sequence[float]) -> list[float]:
    """Returns the factor of each outer gradient, given weights that sum to 1."""
    even = math.fsum(share * share for share in shares)
    blend = (GAIN_MAX - 1) / (max(GAIN_MAX, even * len(shares)) - 1)
    return [share + blend * (even - share) for share in shares]
