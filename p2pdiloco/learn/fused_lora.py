"""Computes peft's LoRA layers in half as many operations, and leaves their tensors as they are.

Projections that share an input, such as those of queries, keys and values, form a *group*. Its A
matrices make one product, all its matrices are cast at once, and every sum is part of a product.

Shapes: N tokens, I inputs, O outputs of one projection, R the ranks of a group together.
"""

from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import Tensor
from transformers import PreTrainedModel

Forward = Callable[..., Tensor]

_LAYER_TYPES = ("peft.tuners.lora.layer.Linear", "peft.tuners.lora.bnb.Linear4bit")


def find_groups(model: PreTrainedModel, run_pass: Callable[[], object]) -> list["Group"]:
    """Groups the sibling layers that get the same input tensor while `run_pass` runs the model.

    The layers' names would not show that, because some architectures scale one projection's input.
    """
    inputs: dict[str, list[Tensor]] = {}

    def record_input(name: str, _layer: object, arguments: tuple[Tensor, ...]) -> None:
        inputs.setdefault(name, []).append(arguments[0])

    head = model.get_output_embeddings()
    with ExitStack() as hooks:
        for name, layer in model.named_modules():
            if layer is not head and _is_fusable(layer):
                hooks.enter_context(layer.register_forward_pre_hook(partial(record_input, name)))
        run_pass()
    sharing: dict[tuple[str, int], list[torch.nn.Module]] = {}
    for name, (first_input, *later_inputs) in inputs.items():
        if not later_inputs:  # a layer that is called more than once joins no group
            parent = name.rpartition(".")[0]
            siblings = sharing.setdefault((parent, id(first_input)), [])
            siblings.append(model.get_submodule(name))
    return [Group(layers) for layers in sharing.values()]


def _is_fusable(layer: Any) -> bool:
    """Returns whether a layer is plain LoRA without dropout.

    Dropout would give each layer of a group a different input.
    """
    if f"{type(layer).__module__}.{type(layer).__name__}" not in _LAYER_TYPES:
        return False
    (adapter,) = layer.active_adapters
    return isinstance(layer.lora_dropout[adapter], torch.nn.Identity) and not layer.lora_variant


class Group:
    """LoRA layers that share an input. The first one that is called computes the outputs of all."""

    def __init__(self, layers: Sequence[Any]) -> None:
        self._layers = layers
        (self._adapter,) = layers[0].active_adapters
        self._input: Tensor | None = None
        self._waiting: dict[int, Tensor] = {}
        """The outputs for `_input` that have not been asked for yet."""

    def forwards(self) -> dict[torch.nn.Module, Forward]:
        """Returns the function that replaces each layer's `forward`."""
        return {layer: partial(self._forward, n) for n, layer in enumerate(self._layers)}

    def forget(self) -> None:
        """Drops the outputs of a failed pass, which would keep all its activations alive."""
        self._input = None
        self._waiting = {}

    def _forward(self, index: int, layer_input: Tensor) -> Tensor:
        layer = self._layers[index]
        if layer.disable_adapters or layer.merged:  # A user's own loss may do either.
            peft_output: Tensor = type(layer).forward(layer, layer_input)
            return peft_output
        if layer_input is not self._input or index not in self._waiting:
            self._waiting = dict(enumerate(self._outputs(layer_input)))
        output = self._waiting.pop(index)
        self._input = layer_input if self._waiting else None
        return output

    def _outputs(self, layer_input: Tensor) -> list[Tensor]:
        # The matrices are looked up each time, since DPO's reference exchanges them.
        matrices = [layer.lora_A[self._adapter].weight for layer in self._layers]
        matrices += [layer.lora_B[self._adapter].weight for layer in self._layers]
        device_type = layer_input.device.type
        is_autocast = torch.is_autocast_enabled(device_type)
        dtype = torch.get_autocast_dtype(device_type) if is_autocast else matrices[0].dtype
        projections = [_Projection.of(layer, self._adapter, dtype) for layer in self._layers]
        input_ni = layer_input.reshape(-1, layer_input.shape[-1]).to(dtype)
        products = _Products.apply(input_ni, projections, *matrices)  # type: ignore[no-untyped-call]
        outputs = []
        for layer, projection, product_no in zip(self._layers, projections, products, strict=True):
            output = product_no.view(*layer_input.shape[:-1], product_no.shape[1])
            if projection.weight_oi is None:
                base_output = layer.base_layer(layer_input)
                output = (base_output + output).to(base_output.dtype)
            outputs.append(output)
        return outputs


@dataclass(frozen=True, slots=True)
class _Projection:
    """The frozen part of one LoRA layer, and the scale of its adapter."""

    scale: float
    weight_oi: Tensor | None = None
    """The frozen matrix; None if the base layer makes its own product, as one in 4 bits does."""
    bias_o: Tensor | None = None

    @staticmethod
    def of(layer: Any, adapter: str, dtype: torch.dtype) -> "_Projection":
        base = layer.base_layer
        scale = layer.scaling[adapter]
        is_plain = type(base) is torch.nn.Linear and "forward" not in vars(base)
        if is_plain and base.weight.dtype == dtype:
            return _Projection(scale, base.weight, base.bias)
        return _Projection(scale)


class _Products(torch.autograd.Function):
    """Computes x W' + b + scale x A' B' for each projection, where ' is the transpose.

    `matrices` holds all A matrices, and then all B matrices. With a `beta` of 0, `addmm_`
    overwrites its tensor with a scaled product in one operation.
    """

    @staticmethod
    def forward(
        context: Any, input_ni: Tensor, projections: Sequence[_Projection], *matrices: Tensor
    ) -> tuple[Tensor, ...]:
        joined = _join(matrices, input_ni.dtype)
        a_ri, all_b = _split(joined, matrices)
        low_rn = a_ri @ input_ni.T
        lows = low_rn.split_with_sizes([b.shape[1] for b in all_b])
        outputs = []
        for projection, b, low in zip(projections, all_b, lows, strict=True):
            output_no = input_ni.new_empty(len(input_ni), len(b))
            output_no.addmm_(low.T, b.T, beta=0, alpha=projection.scale)
            if projection.weight_oi is not None:
                output_no.addmm_(input_ni, projection.weight_oi.T)
            if projection.bias_o is not None:
                output_no.add_(projection.bias_o)
            outputs.append(output_no)
        # The memory plan has room for what autograd keeps: autocast's copies, but no others.
        kept_joined = joined if joined.dtype != matrices[0].dtype else None
        kept_input = input_ni if matrices[0].requires_grad else None
        context.save_for_backward(kept_input, kept_joined, low_rn, *matrices)
        context.projections = projections
        return tuple(outputs)

    @staticmethod
    def backward(context: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:
        input_ni, joined, low_rn, *matrices = context.saved_tensors
        if joined is None:
            joined = _join(matrices, low_rn.dtype)
        a_ri, all_b = _split(joined, matrices)
        grad_joined = torch.empty_like(joined)
        grad_a_ri, grad_all_b = _split(grad_joined, matrices)
        grad_low_nr = low_rn.new_empty(low_rn.T.shape)
        ranks = [b.shape[1] for b in all_b]
        lows = low_rn.split_with_sizes(ranks)
        grad_lows = grad_low_nr.split_with_sizes(ranks, 1)
        for n, projection in enumerate(context.projections):
            grad_all_b[n].addmm_(gradients[n].T, lows[n].T, beta=0, alpha=projection.scale)
            grad_lows[n].addmm_(gradients[n], all_b[n], beta=0, alpha=projection.scale)
        if input_ni is not None:
            grad_a_ri.addmm_(grad_low_nr.T, input_ni, beta=0)
        grad_input_ni = None
        if context.needs_input_grad[0]:
            grad_input_ni = grad_low_nr @ a_ri
            for projection, gradient_no in zip(context.projections, gradients, strict=True):
                if projection.weight_oi is not None:
                    grad_input_ni.addmm_(gradient_no, projection.weight_oi)
        grad_matrices = _views(grad_joined.to(matrices[0].dtype), matrices)
        needed = [
            gradient if is_needed else None
            for gradient, is_needed in zip(grad_matrices, context.needs_input_grad[2:], strict=True)
        ]
        return grad_input_ni, None, *needed


def _join(matrices: Sequence[Tensor], dtype: torch.dtype) -> Tensor:
    return torch.cat([each.flatten() for each in matrices]).to(dtype)


def _views(joined: Tensor, matrices: Sequence[Tensor]) -> list[Tensor]:
    """Returns the parts of a joined vector in the shapes of the matrices."""
    parts = joined.split_with_sizes([each.numel() for each in matrices])
    return [part.view_as(each) for part, each in zip(parts, matrices, strict=True)]


def _split(joined: Tensor, matrices: Sequence[Tensor]) -> tuple[Tensor, list[Tensor]]:
    """Returns views of a joined vector: all A matrices stacked into one, and each B matrix."""
    half = len(matrices) // 2
    size = sum(each.numel() for each in matrices[:half])
    a_ri = joined[:size].view(-1, matrices[0].shape[1])
    all_b = _views(joined[size:], matrices[half:])
    return a_ri, all_b
