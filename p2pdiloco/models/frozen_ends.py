"""Keeps the embedding and the head of a 4-bit base in little memory.

They are not quantized, and at 8 B each has a quarter of the bytes of all other layers together.

Shapes: H hidden, V vocabulary.
"""

from functools import partial
from typing import Any

import torch
from torch import Tensor
from transformers import PreTrainedModel

BLOCK_VALUES = 1 << 24
"""The values of the head that exist in float32 at once."""


def compute_in_float32(model: PreTrainedModel) -> None:
    """Widens a model that was loaded in 16 bits, but for the weights of its embedding and head.
    Most CPUs multiply bf16 matrices ten to a hundred times as slowly."""
    head, narrow = model.get_output_embeddings(), set[Tensor]()
    if type(head) is torch.nn.Linear:
        embedding = model.get_input_embeddings()
        embedding.register_forward_hook(_widen_output)
        head.forward = partial(_apply_head, head)  # type: ignore[method-assign]
        narrow = {embedding.weight, head.weight}
    for tensor in (*model.parameters(), *model.buffers()):
        if tensor.is_floating_point() and not (tensor in narrow or hasattr(tensor, "quant_state")):
            tensor.data = tensor.data.float()


def keep_embedding_on_host(model: PreTrainedModel) -> None:
    """Frees the device of an embedding that is neither tied nor adapted."""
    embedding, head = model.get_input_embeddings(), model.get_output_embeddings()
    if isinstance(embedding, torch.nn.Embedding) and embedding.weight is not head.weight:
        model.set_input_embeddings(HostEmbedding(embedding))


class HostEmbedding(torch.nn.Module):
    """Looks tokens up on the host, which makes each pass wait once for the device."""

    def __init__(self, embedding: torch.nn.Embedding) -> None:
        super().__init__()
        self._device = embedding.weight.device
        self._unregistered = (embedding.cpu(),)  # so `model.to` and `model.device` pass it by

    @property
    def weight(self) -> Tensor:
        return self._unregistered[0].weight

    def forward(self, tokens: Tensor) -> Tensor:
        rows: Tensor = self._unregistered[0](tokens.cpu())
        return rows.to(self._device)


def _widen_output(_layer: object, _inputs: object, output: Tensor) -> Tensor:
    return output.float()


def _apply_head(head: torch.nn.Linear, hidden_h: Tensor) -> Tensor:
    logits_v: Tensor = _BlockProduct.apply(hidden_h.float(), head.weight)  # type: ignore[no-untyped-call]
    return logits_v if head.bias is None else logits_v + head.bias


class _BlockProduct(torch.autograd.Function):
    """Multiplies by a frozen matrix, which both passes widen a block of rows at a time."""

    @staticmethod
    def forward(context: Any, hidden_h: Tensor, weight_vh: Tensor) -> Tensor:
        context.num_rows = max(1, BLOCK_VALUES // weight_vh.shape[1])
        context.blocks = torch.split(weight_vh.detach(), context.num_rows)
        return torch.cat([hidden_h @ block.float().T for block in context.blocks], -1)

    @staticmethod
    def backward(context: Any, *gradients: Tensor) -> tuple[Any, None]:
        parts = zip(torch.split(gradients[0], context.num_rows, -1), context.blocks, strict=True)
        return sum(part @ block.float() for part, block in parts), None
