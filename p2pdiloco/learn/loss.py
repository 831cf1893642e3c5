"""Cross-entropy on the target tokens of examples, and the balancing loss.

Shapes: B rows, S tokens, N targets, H hidden, V vocabulary.
"""

from collections.abc import Sequence

import torch
from torch import Tensor
from torch.nn.functional import cross_entropy
from transformers import PreTrainedModel

from p2pdiloco.data.records import Example
from p2pdiloco.learn.cross_entropy import Head, head_of, is_streamable, score_targets
from p2pdiloco.learn.packing import Batch, Row, collate, forward


class Objective:
    """Collates a task's examples and computes their loss, by default next-token cross-entropy."""

    num_sequences = 1
    """The sequences that are joined in each of its examples."""
    takes_trees = False
    packs_rows = True
    """Whether several examples may share a row."""

    def __init__(self, model: PreTrainedModel, *, takes_trees: bool = False) -> None:
        """Creates the objective for a model.

        With `takes_trees`, a row may be a `Tree`. Such a row must still be a `Tree` when it is
        collated, since as a plain row it would be far wider than a pass has room for.
        """
        self.model = model
        self.takes_trees = takes_trees

    def collate(self, rows: Sequence[Row]) -> Batch:
        return collate(self.model, rows)

    def loss(self, rows: Sequence[Row]) -> Tensor:
        """Returns the mean loss of a micro-batch."""
        return batch_loss(self.model, self.collate(rows))

    def weight(self, example: Example) -> int:
        """Returns the number of terms that an example contributes to the mean loss."""
        return example.num_targets


def target_loss(model: PreTrainedModel, examples: Sequence[Example]) -> Tensor:
    """Returns the `batch_loss` of examples, each in a row of its own."""
    return batch_loss(model, collate(model, [[each] for each in examples]))


def batch_loss(model: torch.nn.Module, batch: Batch) -> Tensor:
    """Returns the mean nats per target token. In training mode, the balancing loss is added."""
    (nats,), balancing = mean_losses(model, batch, [len(batch.targets_n)])
    return nats + balancing


def mean_losses(
    model: torch.nn.Module, batch: Batch, counts: Sequence[int]
) -> tuple[list[Tensor], Tensor | float]:
    """Returns the mean nats of each consecutive group of `counts` targets, and the balancing loss.

    The head is the largest layer, so it gets only the positions that predict targets. Their logits
    are computed whole only if the head cannot be streamed, and if they fit one chunk.
    """

    def groups(values: Tensor) -> Sequence[Tensor]:
        return values.split_with_sizes(counts) if len(counts) > 1 else [values]  # saves a copy

    head = head_of(model)
    targets = groups(batch.targets_n)
    if head is None:
        logits_bsv, balancing = forward(model, batch)
        logits_nv = _wanted(logits_bsv, batch).float()
        return list(map(cross_entropy, groups(logits_nv), targets, strict=True)), balancing
    if is_streamable(head):
        nats_n, _, balancing = streamed_scores(model, head, batch)
        return [each.mean() for each in groups(nats_n)], balancing
    if len(batch.targets_n) > head.chunk_tokens:
        hidden_nh, _, balancing = _forward_to_head(model, head, batch, num_logits=1)
        return list(map(head.mean_loss, groups(hidden_nh), targets, strict=True)), balancing
    _, logits, balancing = _forward_to_head(model, head, batch, len(batch.targets_n))
    logits_nv = logits.flatten(0, 1).float()
    return list(map(cross_entropy, groups(logits_nv), targets, strict=True)), balancing


def streamed_scores(
    model: torch.nn.Module, head: Head, batch: Batch
) -> tuple[Tensor, Tensor, Tensor | float]:
    """Returns each target's nats, whether it is the likeliest token, and the balancing loss.

    The head must be streamable.
    """
    hidden_nh, _, balancing = _forward_to_head(model, head, batch, num_logits=0)
    return *score_targets(head, hidden_nh, batch.targets_n), balancing


def _forward_to_head(
    model: torch.nn.Module, head: Head, batch: Batch, num_logits: int
) -> tuple[Tensor, Tensor, Tensor | float]:
    """Runs the model, whose head computes the logits of only the first `num_logits` targets.

    Returns the head's inputs for all targets, those logits, and the balancing loss.
    """
    hidden: list[Tensor] = []

    def select(_layer: torch.nn.Module, inputs: tuple[Tensor]) -> Tensor:
        hidden.append(_wanted(inputs[0], batch))
        return hidden[0][None, :num_logits]

    with head.layer.register_forward_pre_hook(select):
        logits, balancing = forward(model, batch)
    return hidden[0], logits, balancing


def _wanted(values: Tensor, batch: Batch) -> Tensor:
    """Selects the N positions that predict targets from [B, S, ...].

    It uses indices, because a boolean mask would wait for the device.
    """
    rows = values.flatten(0, 1)
    return rows if batch.wanted_n is None else rows.index_select(0, batch.wanted_n)
