"""Computes frozen RMS normalization in fewer operations, and keeps only its input.

Each architecture has its own class for it, so a layer is recognized by what it computes. torch's
`rms_norm` takes over on the devices where it is fused.

Shapes: H values that are normalized together.
"""

from functools import partial
from typing import Any

import torch
from torch import Tensor

from p2pdiloco.learn.fused_lora import Forward
from p2pdiloco.models.hardware.accelerators import traits_of

_OFFSETS = (0, 1)
"""The numbers that an architecture may add to the weight: Llama adds 0, and Gemma adds 1."""
_TOLERANCE_EPSILONS = 8
"""The tolerance between our result and the layer's own, in epsilons of their type."""


def norm_forwards(model: torch.nn.Module) -> dict[torch.nn.Module, Forward]:
    """Returns a replacement for `forward` of each frozen RMS norm that it can reproduce."""
    offsets: dict[type, int | None] = {}
    forwards: dict[torch.nn.Module, Forward] = {}
    for layer in filter(_is_frozen_norm, model.modules()):
        if type(layer) not in offsets:
            offsets[type(layer)] = _offset_of(layer)
        offset = offsets[type(layer)]
        if offset is not None:
            forwards[layer] = partial(_forward, layer, offset)
    return forwards


def _is_frozen_norm(layer: torch.nn.Module) -> bool:
    weight = getattr(layer, "weight", None)
    is_frozen = isinstance(weight, Tensor) and weight.ndim == 1 and not weight.requires_grad
    return is_frozen and type(layer).__name__.endswith("RMSNorm") and bool(_epsilon(layer))


def _epsilon(layer: torch.nn.Module) -> float | None:
    return getattr(layer, "variance_epsilon", None) or getattr(layer, "eps", None)


@torch.no_grad()
def _offset_of(layer: Any) -> int | None:
    """Returns the offset with which our function reproduces the layer, or None if there is none."""
    values_h = torch.linspace(-1, 3, len(layer.weight)).to(layer.weight)[None, None]
    try:
        expected = layer(values_h)
    except TypeError, RuntimeError:  # The layer takes a gate, or values in another shape.
        return None
    tolerance = _TOLERANCE_EPSILONS * torch.finfo(values_h.dtype).eps
    if not isinstance(expected, Tensor):
        return None
    for offset in _OFFSETS:
        found = _forward(layer, offset, values_h)
        if found.dtype == expected.dtype and found.allclose(expected, tolerance):
            return offset
    return None


def _forward(layer: Any, offset: int, values_h: Tensor, *others: Any, **options: Any) -> Tensor:
    output_h: Tensor
    if others or options or values_h.dtype != layer.weight.dtype:
        output_h = type(layer).forward(layer, values_h, *others, **options)
    elif not offset and _has_kernel(values_h):
        # The kernel takes the gain in the values' type, which would round an offset. It computes
        # in float32 by itself, so autocast's copy is needless.
        with torch.autocast(values_h.device.type, enabled=False):
            output_h = torch.rms_norm(values_h, layer.weight.shape, layer.weight, _epsilon(layer))
    else:
        gain_h = layer.weight.float() + offset if offset else layer.weight
        output_h = _Norm.apply(values_h, gain_h, _epsilon(layer))
    return output_h


def _has_kernel(values_h: Tensor) -> bool:
    return not values_h.is_cpu and traits_of(values_h.device).fuses_norm


class _Norm(torch.autograd.Function):
    """Computes gain x / sqrt(mean(x^2) + epsilon) in float32, and returns it in the type of x."""

    @staticmethod
    def forward(context: Any, values_h: Tensor, gain_h: Tensor, epsilon: float) -> Tensor:
        length = torch.linalg.vector_norm(values_h, dim=-1, keepdim=True, dtype=torch.float32)
        mean_square = torch.full_like(length, epsilon)
        factor = mean_square.addcmul_(length, length, value=1 / len(gain_h)).rsqrt_()
        context.save_for_backward(values_h, gain_h, factor)
        return _product_like(values_h, values_h * factor, gain_h)

    @staticmethod
    def backward(context: Any, *gradients: Tensor) -> tuple[Tensor, None, None]:
        values_h, gain_h, factor = context.saved_tensors
        unit_h = values_h * factor
        grad_unit_h = gradients[0] * gain_h
        along = (grad_unit_h * unit_h).mean(-1, keepdim=True)
        across_h = torch.addcmul(grad_unit_h, unit_h, along, value=-1, out=unit_h)
        return _product_like(values_h, across_h, factor), None, None


def _product_like(values_h: Tensor, scratch_h: Tensor, factor: Tensor) -> Tensor:
    """Returns `scratch_h` times `factor` in the type of `values_h`, in place if the types agree."""
    output_h = scratch_h if scratch_h.dtype == values_h.dtype else torch.empty_like(values_h)
    return torch.mul(scratch_h, factor, out=output_h)
