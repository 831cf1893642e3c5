"""The 95 % confidence intervals of a model's scores, and of the differences between two models.

They cover the luck of the test rows, and not that of the training.
"""

import math
from collections.abc import Sequence
from statistics import NormalDist
from typing import NamedTuple

from p2pdiloco.learn.paired_losses import ExampleLoss, paired_difference

ERROR_RATE = 0.05
_Z = NormalDist().inv_cdf(1 - ERROR_RATE / 2)


class Estimate(NamedTuple):
    """A value with the ends of its interval."""

    value: float
    low: float
    high: float

    @property
    def excludes_zero(self) -> bool:
        return self.low > 0 or self.high < 0


def accuracy_of(are_right: Sequence[bool]) -> Estimate:
    """Returns the share of right answers with Wilson's interval, which also holds near 0 and 1."""
    num = len(are_right)
    share = sum(are_right) / num
    centre = (num * share + _Z**2 / 2) / (num + _Z**2)
    margin = _Z * math.sqrt(num * share * (1 - share) + _Z**2 / 4) / (num + _Z**2)
    return Estimate(share, max(0.0, centre - margin), min(1.0, centre + margin))


def accuracy_gain(num_gained: int, num_lost: int, num_rows: int) -> Estimate:
    """Returns how much higher one model's accuracy is than another's on the same rows.

    Only the rows that just one of them gets right tell them apart. This is Bonett and Price's
    adjusted Wald interval, which adds one row of either kind.
    """
    num = num_rows + 2
    gained = (num_gained + 1) / num
    lost = (num_lost + 1) / num
    centre = gained - lost
    margin = _Z * math.sqrt((gained + lost - centre**2) / num)
    value = (num_gained - num_lost) / num_rows
    return Estimate(value, max(-1.0, centre - margin), min(1.0, centre + margin))


def is_clear_gain(num_gained: int, num_lost: int) -> bool:
    """Returns whether two accuracies differ, by McNemar's exact test."""
    num = num_gained + num_lost
    as_uneven = sum(math.comb(num, count) for count in range(min(num_gained, num_lost) + 1))
    return 2 * as_uneven / (1 << num) < ERROR_RATE


def loss_of(examples: Sequence[ExampleLoss]) -> Estimate:
    """Returns the loss per token. Examples count as independent, and their tokens do not."""
    loss = loss_rise(examples, [ExampleLoss(0.0, each.weight) for each in examples])
    assert loss
    return loss._replace(low=max(0.0, loss.low))


def loss_rise(later: Sequence[ExampleLoss], earlier: Sequence[ExampleLoss]) -> Estimate | None:
    """Returns `later` minus `earlier`, or None unless both are of the same examples."""
    difference = paired_difference(later, earlier)
    if difference is None:
        return None
    low = difference.lower_bound(ERROR_RATE / 2)
    return Estimate(difference.mean, low, 2 * difference.mean - low)
