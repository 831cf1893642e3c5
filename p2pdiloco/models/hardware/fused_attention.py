"""Probes whether a device can train with fused attention that its row in `devices.py` lacks.

ROCm has experimental kernels for Radeon GPUs, and torch 2.16 has a backward pass for Macs.
"""

import os
from contextlib import suppress
from dataclasses import replace

import torch
from torch import Tensor
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.nn.functional import scaled_dot_product_attention

from p2pdiloco.models.hardware.accelerators import float_type, traits_of
from p2pdiloco.models.hardware.devices import DeviceTraits, FloatType
from p2pdiloco.models.loader import repeat_grouped_heads

_HEADS = 2
_USUAL_HEAD_SIZE = 64
_TOKENS = 136
"""The length of the probe. No head has this size, so attention weights can be recognized by their
shape."""
_ROUNDING_SHARE = 0.05


def probed_traits(device: str, head_size: int) -> DeviceTraits:
    """Returns the traits that `prepare_attention` will find, but changes no model's attention."""
    traits = traits_of(device)
    if not traits.fuses_attention:
        with suppress(RuntimeError, TypeError):
            return replace(traits, fuses_attention=_fused_types(device, head_size))
    return traits


def prepare_attention(device: str, head_size: int) -> DeviceTraits:
    """Makes this process train with the best attention that works, and returns the traits."""
    traits = traits_of(device)
    fused = traits.fuses_attention or try_fused_attention(device, head_size)
    return replace(traits, fuses_attention=fused)


def try_fused_attention(device: str, head_size: int) -> tuple[FloatType, ...]:
    """Returns the types in which attention keeps no weights for the backward pass.

    If a kernel fails or differs from the unfused result, fused attention is turned off in this
    process. On ROCm, this must be called before any other attention.
    """
    with suppress(RuntimeError, TypeError):
        fused = _fused_types(device, head_size)
        if fused:
            repeat_grouped_heads()
        return fused
    # The probe has failed. Despite their names, these switches hold for every kind of device.
    torch.backends.cuda.enable_flash_sdp(False)
    torch.backends.cuda.enable_mem_efficient_sdp(False)
    return ()


def _fused_types(device: str, head_size: int) -> tuple[FloatType, ...]:
    """Runs the probe in each type. Raises RuntimeError or TypeError if a kernel is faulty."""
    if torch.version.hip:
        os.environ.setdefault("TORCH_ROCM_AOTRITON_ENABLE_EXPERIMENTAL", "1")
    types: tuple[FloatType, ...] = ("float32", traits_of(device).half)
    generator = torch.Generator().manual_seed(0)
    values = torch.randn(3, 1, _HEADS, _TOKENS, head_size or _USUAL_HEAD_SIZE, generator=generator)
    return tuple(each for each in types if _is_fused(values.to(device, float_type(each))))


def _is_fused(values: Tensor) -> bool:
    """Returns whether attention saves no weights, both with the mask of packed rows and without.

    `values` stacks the queries, keys and values. Raises RuntimeError if the gradient is wrong.
    """
    shapes = set[tuple[int, ...]]()

    def record_shape(kept: Tensor) -> Tensor:
        if 0 not in kept.stride():  # A mask that the heads share has a stride of 0.
            shapes.add(tuple(kept.shape[-3:]))
        return kept.detach()

    for mask in (None, values.new_ones(_TOKENS, _TOKENS, dtype=torch.bool).tril()):
        with torch.autograd.graph.saved_tensors_hooks(record_shape, lambda kept: kept):
            found = _gradient(values, mask)
        with sdpa_kernel(SDPBackend.MATH):
            expected = _gradient(values, mask)
        is_close = (found - expected).abs().max() <= _ROUNDING_SHARE * expected.abs().max()
        if not is_close:
            raise RuntimeError("fused attention gives a wrong gradient")
    return (_HEADS, _TOKENS, _TOKENS) not in shapes


def _gradient(values: Tensor, mask: Tensor | None) -> Tensor:
    query, key, value = values.requires_grad_()
    output = scaled_dot_product_attention(query, key, value, mask, is_causal=mask is None)
    return torch.autograd.grad(output, values, output.detach())[0]
