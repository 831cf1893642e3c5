"""Decides from evaluations when a run should stop, and whether an earlier model was better."""

import math
from collections.abc import Iterable

CLEAR_SHARE = 0.02
"""The relative margin by which an earlier model's loss must be lower than the last model's.

The margin must outweigh the further training, whose gain a small sample may miss.
"""
CLEAR_NATS = 0.02
"""The absolute margin, which applies where it is larger than the relative one."""
MISTAKE_NATS = 2.0
"""About how much the loss of one example rises when a right answer turns into a wrong one."""
PATIENCE_SHARE = 0.05
"""The least share of a run that must lie between two evaluations for both to count.

Evaluations are scheduled by time, so a long run would otherwise stop at a few minutes of noise.
"""
COUNTED_MAX = round(1 / PATIENCE_SHARE) - 1
"""The most evaluations that count before a run's end."""


def swing_of_one_example(num_examples: int) -> float:
    """Returns how far a single mistake moves the mean loss of a sample, in nats.

    A smaller difference between two models is no evidence. Small data has only a handful of
    held-out examples. A `num_examples` of 0 stands for a sample of unknown size, and gives 0.
    """
    return MISTAKE_NATS / num_examples if num_examples else 0.0


def is_clearly_better(
    loss: float,
    accuracy: float | None,
    last_loss: float,
    last_accuracy: float | None,
    num_examples: int = 0,
) -> bool:
    """Returns whether a model is clearly better than the last one, on `num_examples` examples.

    A model with a lower accuracy never is, since a classifier's loss often rises while its accuracy
    still improves.
    """
    if not math.isfinite(last_loss):
        return True
    if accuracy is not None and last_accuracy is not None and last_accuracy > accuracy:
        return False
    margin = max(CLEAR_NATS, CLEAR_SHARE * loss, swing_of_one_example(num_examples))
    return last_loss > loss + margin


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
