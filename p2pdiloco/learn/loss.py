"""Cross-entropy on the target tokens of examples, and the balancing loss.

Shapes: B rows, S tokens, N targets, H hidden, V vocabulary.
"""

from collections.abc import Sequence

import torch
from torch import Tensor
from torch.nn.functional import cross_entropy
from transformers import PreTrainedModel

from p2pdiloco.data.records import Example
from p2pdiloco.learn.cross_entropy import head_of
from p2pdiloco.learn.packing import Batch, Row, collate, forward


class Objective:
    """How a task collates its examples, and their loss. This one is next-token cross-entropy."""

    num_sequences = 1
    """The sequences that are joined in each of its examples."""
    takes_trees = False
    packs_rows = True
    """Whether several examples may share a row."""

    def __init__(self, model: PreTrainedModel, *, takes_trees: bool = False) -> None:
        """With `takes_trees`, a row may be a `Tree`. That is far wider than a pass has room for,
        unless it is still one when it is collated."""
        self.model = model
        self.takes_trees = takes_trees

    def collate(self, rows: Sequence[Row]) -> Batch:
        return collate(self.model, rows)

    def loss(self, rows: Sequence[Row]) -> Tensor:
        """The mean loss of a micro-batch."""
        return batch_loss(self.model, self.collate(rows))

    def weight(self, example: Example) -> int:
        """The number of terms that an example has in that mean."""
        return example.num_targets


def target_loss(model: PreTrainedModel, examples: Sequence[Example]) -> Tensor:
    """The `batch_loss` of examples, each in a row of its own."""
    return batch_loss(model, collate(model, [[each] for each in examples]))


def batch_loss(model: torch.nn.Module, batch: Batch) -> Tensor:
    """Mean nats per target token; in training mode, plus the balancing loss of `forward`."""
    (nats,), balancing = mean_losses(model, batch, [len(batch.targets_n)])
    return nats + balancing


def mean_losses(
    model: torch.nn.Module, batch: Batch, counts: Sequence[int]
) -> tuple[list[Tensor], Tensor | float]:
    """The mean nats of consecutive groups of `counts` targets, and the balancing loss.

    The head is the largest layer, so a hook gives it the wanted positions only. If these are more
    than one chunk, it gives it a single one, and the loss is computed from the layer's inputs.
    """

    def groups(values: Tensor) -> Sequence[Tensor]:
        return values.split_with_sizes(counts) if len(counts) > 1 else [values]  # saves a copy

    head, targets = head_of(model), groups(batch.targets_n)
    if head is None:
        logits_bsv, balancing = forward(model, batch)
        logits_nv = _wanted(logits_bsv, batch).float()
        return list(map(cross_entropy, groups(logits_nv), targets)), balancing
    is_chunked = len(batch.targets_n) > head.chunk_tokens
    hidden: list[Tensor] = []

    def select(_layer: torch.nn.Module, inputs: tuple[Tensor]) -> Tensor:
        hidden.append(hidden_nh := _wanted(inputs[0], batch))
        return hidden_nh[None, :1] if is_chunked else hidden_nh[None]

    with head.layer.register_forward_pre_hook(select):
        logits, balancing = forward(model, batch)
    if is_chunked:
        return list(map(head.mean_loss, groups(hidden[0]), targets)), balancing
    return list(map(cross_entropy, groups(logits.flatten(0, 1).float()), targets)), balancing


def _wanted(values: Tensor, batch: Batch) -> Tensor:
    """[N, ...] of [B, S, ...]. A boolean mask would wait for the device."""
    rows = values.flatten(0, 1)
    return rows if batch.wanted_n is None else rows.index_select(0, batch.wanted_n)
