"""Decides from evaluations when a run should stop, and whether an earlier model was better.

Both go by the paired differences of the examples' losses. Those are missing for RL and for a task
that reports only a mean. Only the means are then compared.

`best` is the evaluation with the lowest loss so far, and `last` the newest. A run's *patience* is
the number of evaluations without an improvement after which it stops.
"""

import math
from collections.abc import Iterable, Sequence
from typing import Protocol

from p2pdiloco.learn.paired_losses import ERROR_RATE, ExampleLoss, paired_difference

NEGLIGIBLE_NATS = 0.005
"""A smaller difference does not matter, however certain it is: half a percent of perplexity."""
CLEAR_SHARE = 0.02
CLEAR_NATS = 0.02
"""Without the examples' losses, a mean must be lower by this share and by this many nats."""
MISTAKE_NATS = 2.0
"""About how much the loss of one example rises when a right answer turns into a wrong one."""
PATIENCE_SHARE = 0.05
"""The least share of a run that must lie between two evaluations for both to count.

Evaluations are scheduled by time, so a long run would otherwise stop at a few minutes of noise.
"""
COUNTED_MAX = round(1 / PATIENCE_SHARE) - 1
"""The most evaluations that count before a run's end."""


class Evaluated(Protocol):
    """The result of one model on a held-out sample."""

    @property
    def loss(self) -> float: ...
    @property
    def accuracy(self) -> float | None: ...
    @property
    def num_examples(self) -> int: ...
    @property
    def examples(self) -> Sequence[ExampleLoss]: ...


def swing_of_one_example(num_examples: int) -> float:
    """Returns how far a single mistake moves the mean loss of a sample, in nats.

    A smaller difference between two models is no evidence. Small data has only a handful of
    held-out examples. A `num_examples` of 0 stands for a sample of unknown size, and gives 0.
    """
    return MISTAKE_NATS / num_examples if num_examples else 0.0


def is_contender(best: Evaluated, last: Evaluated) -> bool:
    """Returns whether the best model's lead is worth testing on a larger sample.

    A run's last evaluations are of nearly the same model, so an earlier one often leads slightly.
    """
    return last.loss - best.loss > NEGLIGIBLE_NATS


def is_clearly_better(best: Evaluated, last: Evaluated, num_candidates: int = 1) -> bool:
    """Returns whether the best of `num_candidates` earlier models is clearly better than the last.

    A model with a lower accuracy never wins, since a classifier's loss often rises while its
    accuracy still improves.
    """
    if not math.isfinite(last.loss):
        return True
    if best.accuracy is not None and last.accuracy is not None and last.accuracy > best.accuracy:
        return False
    rise = paired_difference(last.examples, best.examples)
    if rise is None:
        margin = max(CLEAR_NATS, CLEAR_SHARE * best.loss, swing_of_one_example(last.num_examples))
        return last.loss > best.loss + margin
    return rise.mean > NEGLIGIBLE_NATS and rise.lower_bound(_error_rate(num_candidates)) > 0


def may_have_improved(best: Evaluated, last: Evaluated, num_candidates: int = 1) -> bool:
    """Returns whether the sample leaves open that the last model is better than the best.

    Such an evaluation does not count against the patience. One on a plateau does, since it rules
    out all but a negligible gain. The best model was chosen among `num_candidates`.
    """
    if last.loss < best.loss:
        return True
    rise = paired_difference(last.examples, best.examples)
    return rise is not None and rise.lower_bound(_error_rate(num_candidates)) < -NEGLIGIBLE_NATS


def evaluations_since(best_tokens: int, evaluated_at: Iterable[int], end_tokens: int | None) -> int:
    """Counts the evaluations after the best one, skipping those that are too close together.

    `evaluated_at` has the run's tokens at each evaluation. For a run without an end, the tokens
    so far stand in for its length.
    """
    count = 0
    last_counted = best_tokens
    for tokens in evaluated_at:
        run_tokens = end_tokens or tokens
        if tokens > last_counted and tokens - last_counted >= PATIENCE_SHARE * run_tokens:
            count += 1
            last_counted = tokens
    return count


def _error_rate(num_candidates: int) -> float:
    """Divides the error rate among the candidates (Bonferroni), since the lowest is partly luck.

    Evaluations that lie close together are of nearly the same model, so at most `COUNTED_MAX` count
    as candidates.
    """
    return ERROR_RATE / min(max(1, num_candidates), COUNTED_MAX)
