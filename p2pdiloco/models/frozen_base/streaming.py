"""Keeps layers of a 4-bit base in RAM, and copies each matrix to the GPU whenever it is used.

The GPU quantizes and multiplies with the same kernels as for a resident layer, so the results have
the same bits. Each copy blocks and gets a new buffer, so none can overwrite weights that are still
in use. The RAM is not pinned, because WSL allows only a gigabyte or two of that.

A streamed weight leaves a placeholder of a few bytes on the GPU, from which peft learns where the
adapter belongs. `model.to` never sees the real values.

Shapes: I inputs, O outputs.
"""

import copy
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import Tensor
from transformers import PreTrainedModel, core_model_loading
from transformers.modeling_layers import GradientCheckpointingLayer

from p2pdiloco.patching import original, patched


@dataclass(frozen=True, slots=True)
class PackedWeight:
    """The bytes of a 4-bit tensor, and the `QuantState` in which bitsandbytes holds its scales."""

    values: Tensor
    state: Any

    def to(self, device: torch.device | str) -> PackedWeight:
        """Returns the weight with its values and scales on this device.

        The state's small tables stay on the device that has quantized it.
        """
        state = copy.copy(self.state)
        state.absmax = state.absmax.to(device)
        return PackedWeight(self.values.to(device), state)

    def dequantized_like(self, other: Tensor) -> Tensor:
        """Returns the plain tensor, with the device and type of `other`."""
        from bitsandbytes.functional import dequantize_4bit  # an optional package

        fetched = self.to(other.device)
        return dequantize_4bit(fetched.values, fetched.state).to(other.dtype)


@contextmanager
def streaming_layers(num_layers: int) -> Iterator[None]:
    """Streams the first layers of the 4-bit model that is loaded within the block.

    Each weight leaves the GPU before the next one arrives.
    """
    if not num_layers:
        yield
        return
    set_parameter = original(core_model_loading, "set_param_for_module")
    is_set = original(core_model_loading, "is_env_variable_true")
    streamed: set[torch.nn.Module] = set()

    def set_and_move(model: PreTrainedModel, name: str, *others: object) -> None:
        if not streamed:
            for layer in _first_layers(model, num_layers):
                streamed.update(layer.modules())
        set_parameter(model, name, *others)
        path, _, leaf = name.rpartition(".")
        module = model.get_submodule(path)
        if module in streamed:
            _move_to_host(module, leaf)

    def without_threads(variable: str) -> bool:
        # This turns off transformers' loading threads, which would read all of a checkpoint that is
        # stored in 4 bits onto the GPU at once.
        return variable == "HF_DEACTIVATE_ASYNC_LOAD" or bool(is_set(variable))

    with (
        patched(core_model_loading, "set_param_for_module", set_and_move),
        patched(core_model_loading, "is_env_variable_true", without_threads),
    ):
        yield


def _first_layers(model: PreTrainedModel, count: int) -> Iterator[torch.nn.Module]:
    """Yields the first layers, until they are as large as `count` layers of the average size.

    Layers may differ in size, but the memory plan counts on that saving.
    """
    sizes = {
        layer: _num_streamable_values(layer)
        for layer in model.get_decoder().modules()
        if isinstance(layer, GradientCheckpointingLayer)
    }
    num_values_left = count * sum(sizes.values()) // max(1, len(sizes))
    for layer, num_values in sizes.items():
        if num_values_left <= 0:
            return
        num_values_left -= num_values
        yield layer


def _num_streamable_values(layer: torch.nn.Module) -> int:
    """Counts a layer's parameters without its lookup tables, which are on the host anyway."""
    modules = (each for each in layer.modules() if not isinstance(each, torch.nn.Embedding))
    return sum(each.numel() for module in modules for each in module.parameters(recurse=False))


def _move_to_host(module: Any, name: str) -> None:
    """Moves a module's parameter to RAM, if it is a 4-bit matrix or stack of experts."""
    weight: Any = getattr(module, name, None)
    stacks = getattr(module, "packed_stacks", {})
    if name in stacks:
        stacks[name] = [block.to("cpu") for block in stacks[name]]
        weight.data = weight.data.new_zeros(len(weight), 1, 1)
    elif getattr(weight, "quant_state", None) is not None:
        state = weight.quant_state
        on_host = PackedWeight(weight.data.view(-1, 1), state).to("cpu")
        module.forward = partial(_forward, module, on_host)
        weight.data = weight.data.new_zeros(1, 1)
        state.absmax = state.absmax.new_zeros(1)


def _forward(layer: Any, weight_oi: PackedWeight, input_i: Tensor) -> Tensor:
    """Stands in for `forward` of a `Linear4bit`."""
    dtype = layer.compute_dtype
    bias_o = None if layer.bias is None else layer.bias.detach().to(dtype)
    output_o: Tensor = _StreamedProduct.apply(input_i.to(dtype), weight_oi, bias_o)
    return output_o.to(input_i.dtype)


class _StreamedProduct(torch.autograd.Function):
    """A product with a frozen matrix in RAM.

    bitsandbytes' own function would keep the GPU's copy until the backward pass, even in a
    checkpointed layer.
    """

    @staticmethod
    def forward(
        context: Any, input_i: Tensor, weight_oi: PackedWeight, bias_o: Tensor | None
    ) -> Any:
        from bitsandbytes import matmul_4bit  # type: ignore[attr-defined]

        context.weight_oi = weight_oi
        fetched = weight_oi.to(input_i.device)
        return matmul_4bit(input_i, fetched.values, fetched.state, bias=bias_o)

    @staticmethod
    def backward(context: Any, *gradients: Tensor) -> tuple[Tensor, None, None]:
        (grad_output_o,) = gradients
        return grad_output_o @ context.weight_oi.dequantized_like(grad_output_o), None, None
