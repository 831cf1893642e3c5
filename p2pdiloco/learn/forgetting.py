"""Decides from the general chats whether training has cost a model its usual way of answering.

The loss is that of each answer's first token, where a model chooses what kind of answer to give. A
model that answers everything with a label still continues a given sentence well, so the loss of a
whole answer moves far less. That loss also falls with almost any fine-tuning, which could hide the
rise.
"""

import math
from collections.abc import Sequence
from typing import NamedTuple

from p2pdiloco.learn.early_stopping import ERROR_RATE
from p2pdiloco.learn.paired_losses import ExampleLoss, mean_loss, paired_difference

FORGOTTEN_NATS = 2.0
"""The least rise that counts, at which an ordinary opening has become seven times less likely. It
is a ratio of probabilities, and so does not depend on how low the base's own loss is."""


class Forgetting(NamedTuple):
    """The loss on the general chats before and after training, in nats."""

    before: float
    after: float
    num_chats: int
    is_clear: bool
    """Whether the loss has risen by `FORGOTTEN_NATS`, and by more than luck explains."""


def forgetting_of(before: Sequence[ExampleLoss], after: Sequence[ExampleLoss]) -> Forgetting | None:
    """Compares two models' losses. Returns None unless both have finite ones for the same chats."""
    if not all(math.isfinite(each.loss) for each in (*before, *after)):
        return None
    rise = paired_difference(after, before)
    if rise is None:
        return None
    is_clear = rise.mean > FORGOTTEN_NATS and rise.lower_bound(ERROR_RATE) > 0
    return Forgetting(mean_loss(before), mean_loss(after), len(after), is_clear)
