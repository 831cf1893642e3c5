"""Compares two models by their losses on the same examples.

Examples differ far more from each other than two models of one run do. The difference on each
example cancels that, so a few examples can tell the models apart.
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
"""The one that is assumed for the part that an example's tokens share, such as their topic."""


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
