"""Saves memory on frozen matrices, by storing them in 16 bits or on the host.

A matrix in 16 bits can still be multiplied in float32, by upcasting one block of it at a time. In a
4-bit base, this concerns the two *ends*, the embedding and the head. They are not quantized, and
at 8 B each has a quarter of the bytes of all other layers together. It also concerns the tables of
`lookup_tables`, which can be as large as the rest of the model.

Shapes: H hidden, V vocabulary.
"""

import inspect
from functools import partial
from typing import Any

import torch
from torch import Tensor
from transformers import PreTrainedModel

BLOCK_VALUES = 1 << 24
"""The most values of a matrix that are upcast to float32 at once."""

UPCAST_ROWS_MIN = 32
"""The fewest input rows for which upcasting the weights pays. With fewer, bf16 is faster."""


def lookup_tables(model: PreTrainedModel) -> dict[str, torch.nn.Embedding]:
    """Returns a language model's embeddings that are larger than that of its tokens, by name.

    Such a table has a vector for each token and layer, or for each hashed n-gram. A pass reads only
    a few of its rows, and no adapter changes it. Embeddings that take more than indices are left
    out, since they compute positions.
    """
    if model.get_output_embeddings() is None:
        return {}
    num_token_values = model.get_input_embeddings().weight.numel()
    in_decoder = set(model.get_decoder().modules())
    return {
        name: module
        for name, module in model.named_modules()
        if isinstance(module, torch.nn.Embedding)
        and module in in_decoder
        and module.weight.numel() > num_token_values
        and len(inspect.signature(module.forward).parameters) == 1
    }


def compute_in_float32(model: PreTrainedModel) -> None:
    """Casts a 16-bit model to float32, except for the weights of its embedding and head.

    Most CPUs multiply bf16 matrices ten to a hundred times as slowly.
    """
    head = model.get_output_embeddings()
    kept_in_half: set[Tensor] = set()
    if type(head) is torch.nn.Linear:
        embedding = model.get_input_embeddings()
        embedding.register_forward_hook(_upcast_output)
        head.forward = partial(_apply_in_float32, head)  # type: ignore[method-assign]
        kept_in_half = {embedding.weight, head.weight}
    for table in lookup_tables(model).values():
        table.register_forward_hook(_upcast_output)
        kept_in_half.add(table.weight)
    for tensor in (*model.parameters(), *model.buffers()):
        keeps_type = tensor in kept_in_half or hasattr(tensor, "quant_state")
        if tensor.is_floating_point() and not keeps_type:
            tensor.data = tensor.data.float()


def upcast_products(model: PreTrainedModel) -> None:
    """Makes the frozen linear layers of a bf16 model multiply in float32.

    On a CPU without bf16, torch has only a plain loop for their backward pass, which takes a
    hundred times as long.
    """
    for layer in model.modules():
        if type(layer) is torch.nn.Linear:
            layer.forward = partial(_apply_rounded, layer)  # type: ignore[method-assign]


def keep_embedding_on_host(model: PreTrainedModel) -> None:
    """Moves the embedding from the device to the host, if it is neither tied nor adapted."""
    embedding = model.get_input_embeddings()
    head = model.get_output_embeddings()
    if isinstance(embedding, torch.nn.Embedding) and embedding.weight is not head.weight:
        model.set_input_embeddings(HostEmbedding(embedding))


def look_up_tables_on_host(model: PreTrainedModel) -> None:
    """Makes a model on a device use its lookup tables, which were loaded on the host."""
    for name, table in lookup_tables(model).items():
        table.requires_grad_(False)
        model.set_submodule(name, HostEmbedding(table))


class HostEmbedding(torch.nn.Module):
    """An embedding that stays on the host. Each pass then waits once for the device."""

    def __init__(self, embedding: torch.nn.Embedding) -> None:
        super().__init__()
        self._unregistered = (embedding.cpu(),)  # Hidden from `model.to` and `model.device`.

    @property
    def weight(self) -> Tensor:
        return self._unregistered[0].weight

    def forward(self, tokens: Tensor) -> Tensor:
        rows: Tensor = self._unregistered[0](tokens.cpu())
        return rows.to(tokens.device)


def _upcast_output(_layer: object, _inputs: object, output: Tensor) -> Tensor:
    return output.float()


def _apply_in_float32(layer: torch.nn.Linear, hidden_h: Tensor) -> Tensor:
    output_v: Tensor = _BlockProduct.apply(hidden_h.float(), layer.weight)
    return output_v if layer.bias is None else output_v + layer.bias


def _apply_rounded(layer: torch.nn.Linear, hidden_h: Tensor) -> Tensor:
    """Multiplies in float32 and casts back, unless the layer is trained or bf16 is faster."""
    is_short = hidden_h.numel() < UPCAST_ROWS_MIN * layer.in_features
    if layer.weight.requires_grad or (is_short and not hidden_h.requires_grad):
        return torch.nn.Linear.forward(layer, hidden_h)
    return _apply_in_float32(layer, hidden_h).to(layer.weight.dtype)


class _BlockProduct(torch.autograd.Function):
    """Multiplies by a frozen matrix. Both passes upcast it to float32 block by block."""

    @staticmethod
    def forward(context: Any, hidden_h: Tensor, weight_vh: Tensor) -> Tensor:
        context.num_rows = max(1, BLOCK_VALUES // weight_vh.shape[1])
        context.blocks = torch.split(weight_vh.detach(), context.num_rows)
        with torch.autocast("cpu", enabled=False):
            return torch.cat([hidden_h @ block.float().T for block in context.blocks], -1)

    @staticmethod
    def backward(context: Any, *gradients: Tensor) -> tuple[Any, None]:
        parts = zip(torch.split(gradients[0], context.num_rows, -1), context.blocks, strict=True)
        with torch.autocast("cpu", enabled=False):
            return sum(part @ block.float() for part, block in parts), None
