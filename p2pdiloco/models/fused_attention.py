"""Probes whether a device can train with fused attention that its row in `devices.py` lacks.

ROCm has experimental kernels for Radeon GPUs, and torch 2.16 has a backward pass for Macs.
"""

import os
from contextlib import suppress

import torch
from torch import Tensor
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.nn.functional import scaled_dot_product_attention

from p2pdiloco.models.accelerators import float_type, traits_of
from p2pdiloco.models.devices import FloatType
from p2pdiloco.models.loader import repeat_grouped_heads

_HEADS, _TOKENS = 2, 136
"""The shape of the probe. No head has the size `_TOKENS`, so attention weights can be recognized by
their shape."""
_ROUNDING_SHARE = 0.05


def try_fused_attention(device: str, head_size: int) -> tuple[FloatType, ...]:
    """Returns the types in which attention keeps no weights for the backward pass.

    If a kernel fails or differs from the unfused result, fused attention is turned off in this
    process. On ROCm, this must be called before any other attention.
    """
    if torch.version.hip:
        os.environ.setdefault("TORCH_ROCM_AOTRITON_ENABLE_EXPERIMENTAL", "1")
    types: tuple[FloatType, ...] = ("float32", traits_of(device).half)
    values = torch.randn(
        3, 1, _HEADS, _TOKENS, head_size, generator=torch.Generator().manual_seed(0)
    )
    with suppress(RuntimeError, TypeError):
        if fused := tuple(t for t in types if _is_fused(values.to(device, float_type(t)))):
            repeat_grouped_heads()
        return fused
    torch.backends.cuda.enable_flash_sdp(False)  # these hold for every kind of device
    torch.backends.cuda.enable_mem_efficient_sdp(False)
    return ()


def _is_fused(values: Tensor) -> bool:
    """Returns whether attention saves no weights, both with the mask of packed rows and without.

    Raises RuntimeError if the gradient is wrong.
    """
    shapes = set[tuple[int, ...]]()

    def note(kept: Tensor) -> Tensor:
        if 0 not in kept.stride():  # as in a mask that the heads share
            shapes.add(tuple(kept.shape[-3:]))
        return kept.detach()

    for mask in (None, values.new_ones(_TOKENS, _TOKENS, dtype=torch.bool).tril()):
        with torch.autograd.graph.saved_tensors_hooks(note, lambda kept: kept):
            found = _gradient(values, mask)
        with sdpa_kernel(SDPBackend.MATH):
            expected = _gradient(values, mask)
        if not (found - expected).abs().max() <= _ROUNDING_SHARE * expected.abs().max():
            raise RuntimeError("fused attention gives a wrong gradient")
    return (_HEADS, _TOKENS, _TOKENS) not in shapes


def _gradient(values: Tensor, mask: Tensor | None) -> Tensor:
    query, key, value = values.requires_grad_()
    output = scaled_dot_product_attention(query, key, value, mask, is_causal=mask is None)
    return torch.autograd.grad(output, values, output.detach())[0]
