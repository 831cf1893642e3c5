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
from p2pdiloco.learn.packing import Batch, collate, forward


def target_loss(model: PreTrainedModel, examples: Sequence[Example]) -> Tensor:
    """The `batch_loss` of examples, each in a row of its own."""
    return batch_loss(model, collate(model, [[each] for each in examples]))


def batch_loss(model: torch.nn.Module, batch: Batch) -> Tensor:
    """Mean nats per target token; in training mode, plus the balancing loss of `forward`.

    The head is the largest layer, so a hook gives it the wanted positions only. If these are more
    than one chunk, it gives it a single one, and the loss is computed from the layer's inputs.
    """
    head = head_of(model)
    if head is None:
        logits_bsv, balancing = forward(model, batch)
        return cross_entropy(_wanted(logits_bsv, batch).float(), batch.targets_n) + balancing
    is_chunked = len(batch.targets_n) > head.chunk_tokens
    hidden: list[Tensor] = []

    def select(_layer: torch.nn.Module, inputs: tuple[Tensor]) -> Tensor:
        hidden.append(hidden_nh := _wanted(inputs[0], batch))
        return hidden_nh[None, :1] if is_chunked else hidden_nh[None]

    with head.layer.register_forward_pre_hook(select):
        logits, balancing = forward(model, batch)
    if is_chunked:
        return head.mean_loss(hidden[0], batch.targets_n) + balancing
    return cross_entropy(logits.flatten(0, 1).float(), batch.targets_n) + balancing


def _wanted(values: Tensor, batch: Batch) -> Tensor:
    """[N, ...] of [B, S, ...]. A boolean mask would wait for the device."""
    rows = values.flatten(0, 1)
    return rows if batch.wanted_n is None else rows.index_select(0, batch.wanted_n)
