"""Compares two models on the same examples, with confidence intervals.

Examples differ far more from each other than two models of one run do. The difference on each
example cancels that, so a few examples can tell the models apart. The intervals cover the luck of
the examples, and not that of the training.

`paired_difference` compares losses. The module also has the intervals that reports show for a loss,
an accuracy and their changes, and the test of whether a model has forgotten how to chat.
"""

import math
from collections.abc import Sequence
from statistics import NormalDist, fmean
from typing import NamedTuple

EXAMPLES_MIN = 3.0
"""With fewer effective examples than this, their spread says too little about the error."""
TOKEN_DEVIATION = 2.0
"""The standard deviation that is then assumed for each token's difference, in nats. It is cautious:
about what a token's loss rises when a right prediction turns into a wrong one."""
EXAMPLE_DEVIATION = 0.05
"""The standard deviation that is then assumed for the part of the difference that all tokens of an
example share, such as that of their topic."""

ERROR_RATE = 0.05
"""How often the luck of a sample may make two equal models look different."""
_Z = NormalDist().inv_cdf(1 - ERROR_RATE / 2)

FORGOTTEN_NATS = 2.0
"""The least rise in loss that counts as forgetting. The first token of an ordinary answer is then
seven times less likely. That is a ratio, and so does not depend on how low the base's loss is."""


class ExampleLoss(NamedTuple):
    """A model's mean loss on one example, in nats."""

    loss: float
    weight: int = 1
    """The example's weight in the mean of a sample, such as the number of its target tokens."""


class Difference(NamedTuple):
    """An estimate of how much higher one model's loss is than another's."""

    mean: float
    standard_error: float
    degrees_of_freedom: float

    def lower_bound(self, error_rate: float) -> float:
        """Returns the one-sided confidence bound, which is too high in this share of samples."""
        return self.mean - t_quantile(1 - error_rate, self.degrees_of_freedom) * self.standard_error


def mean_loss(examples: Sequence[ExampleLoss]) -> float:
    """Returns the loss of a sample, which is the weighted mean over its examples."""
    return sum(each.loss * each.weight for each in examples) / sum(each.weight for each in examples)


def combined(sequences: Sequence[ExampleLoss]) -> ExampleLoss:
    """Returns the loss of an example, given those of its sequences."""
    if len(sequences) == 1:
        return sequences[0]
    return ExampleLoss(mean_loss(sequences), sum(each.weight for each in sequences))


def paired_difference(
    later: Sequence[ExampleLoss], earlier: Sequence[ExampleLoss]
) -> Difference | None:
    """Estimates `later` minus `earlier`. Returns None unless both are of the same examples.

    Examples count as independent, and the tokens within one do not. Unequal weights reduce the
    effective number of examples, so one long chat among short ones counts as little more than one.
    """
    weights = [each.weight for each in later]
    if not any(weights) or weights != [each.weight for each in earlier]:
        return None
    differences = [new.loss - old.loss for new, old in zip(later, earlier, strict=True)]
    mean = fmean(differences, weights)
    squared_weights = [weight**2 for weight in weights]
    num_effective = sum(weights) ** 2 / sum(squared_weights)
    degrees_of_freedom = num_effective - 1
    variance = fmean([(each - mean) ** 2 for each in differences], squared_weights)
    observed = math.sqrt(variance / degrees_of_freedom) if degrees_of_freedom else 0.0
    if num_effective >= EXAMPLES_MIN:
        return Difference(mean, observed, degrees_of_freedom)
    assumed = math.sqrt(TOKEN_DEVIATION**2 / sum(weights) + EXAMPLE_DEVIATION**2 / num_effective)
    return Difference(mean, max(observed, assumed), math.inf)


def t_quantile(probability: float, degrees_of_freedom: float) -> float:
    """Returns an upper quantile of Student's t distribution, by Wallace's approximation.

    It is off by a few percent at three degrees of freedom, and by less with more. An exact one
    would need SciPy.
    """
    normal = NormalDist().inv_cdf(probability)
    if math.isinf(degrees_of_freedom):
        return normal
    corrected = normal * (8 * degrees_of_freedom + 3) / (8 * degrees_of_freedom + 1)
    return math.sqrt(degrees_of_freedom * math.expm1(corrected**2 / degrees_of_freedom))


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
    # A loss is its own rise above a model with a loss of 0.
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


class Forgetting(NamedTuple):
    """The loss on general chats, which are outside the run's data, before and after training."""

    before: float
    after: float
    num_chats: int
    is_clear: bool
    """Whether the loss has risen by `FORGOTTEN_NATS`, and by more than luck explains."""


def forgetting_of(before: Sequence[ExampleLoss], after: Sequence[ExampleLoss]) -> Forgetting | None:
    """Decides from the general chats whether training has cost a model its usual way of answering.

    Returns None unless both models have finite losses for the same chats.

    The loss is that of each answer's first token, where a model chooses what kind of answer to
    give. A model that answers everything with a label still continues a given sentence well, so the
    loss of a whole answer moves far less. That loss also falls with almost any fine-tuning, which
    could hide the rise.
    """
    if not all(math.isfinite(each.loss) for each in (*before, *after)):
        return None
    rise = paired_difference(after, before)
    if rise is None:
        return None
    is_clear = rise.mean > FORGOTTEN_NATS and rise.lower_bound(ERROR_RATE) > 0
    return Forgetting(mean_loss(before), mean_loss(after), len(after), is_clear)
