"""Computes rotary position embeddings in three operations each way, where transformers takes 13.

Each architecture's module has its own function for them, which is recognized by what it computes.

Shapes: B rows, H heads, S tokens, D values in a head.
"""

import sys
from collections.abc import Callable
from functools import partial
from types import ModuleType
from typing import Any

import torch
from torch import Tensor

FUNCTION_NAME = "apply_rotary_pos_emb"

Rotation = Callable[..., tuple[Tensor, Tensor]]


def rotations(model: torch.nn.Module) -> dict[ModuleType, Rotation]:
    """Returns the function that replaces `FUNCTION_NAME` in each of the model's Python modules."""
    sources = {sys.modules[type(layer).__module__] for layer in model.modules()}
    originals = {source: getattr(source, FUNCTION_NAME, None) for source in sources}
    return {
        source: partial(_rotate, function)
        for source, function in originals.items()
        if function and _rotates_halves(function)
    }


def _rotates_halves(function: Rotation) -> bool:
    """Returns whether the function pairs each value with the one that is half a head away.

    Some architectures pair neighbouring values instead.
    """
    generator = torch.Generator().manual_seed(0)
    query, key = torch.randn(2, 2, 3, 5, 8, generator=generator)
    cos, sin = torch.randn(2, 2, 5, 8, generator=generator)
    try:
        expected = torch.stack(function(query, key, cos, sin))
    except TypeError, RuntimeError, ValueError:
        return False
    found = torch.stack(_rotate(function, query, key, cos, sin))
    return found.shape == expected.shape and found.allclose(expected, atol=1e-5)


def _rotate(original: Rotation, *inputs: Tensor, **options: object) -> tuple[Tensor, Tensor]:
    """Rotates queries and keys in the fused form, or by `original` for unsupported inputs."""
    is_plain = len(inputs) == 4 and not options
    # Some models rotate only a part of each head, and some types are rounded in their own way.
    if not is_plain or len({(each.shape[-1], each.dtype) for each in inputs}) > 1:
        return original(*inputs, **options)
    query_bhsd, key_bhsd, cos_bsd, sin_bsd = inputs
    cos_b1sd = cos_bsd.unsqueeze(1)
    sin_b1sd = sin_bsd.unsqueeze(1)
    rotated_query = _Rotation.apply(query_bhsd, cos_b1sd, sin_b1sd)
    rotated_key = _Rotation.apply(key_bhsd, cos_b1sd, sin_b1sd)
    return rotated_query, rotated_key


class _Rotation(torch.autograd.Function):
    """Turns (x1, x2) into (x1 cos1 - x2 sin1, x2 cos2 + x1 sin2), for the two halves of a head."""

    @staticmethod
    def forward(context: Any, values: Tensor, cos: Tensor, sin: Tensor) -> Tensor:
        context.save_for_backward(cos, sin)
        first_sin, second_sin = sin.chunk(2, -1)
        return _mix_halves(values, cos, first_sin, second_sin, sign=1)

    @staticmethod
    def backward(context: Any, *gradients: Tensor) -> tuple[Tensor, None, None]:
        cos, sin = context.saved_tensors
        first_sin, second_sin = sin.chunk(2, -1)
        return _mix_halves(gradients[0], cos, second_sin, first_sin, sign=-1), None, None


def _mix_halves(
    values: Tensor, cos: Tensor, to_first: Tensor, to_second: Tensor, sign: int
) -> Tensor:
    """Scales the values by `cos`, and adds a signed multiple of each half to the other half."""
    first, second = values.chunk(2, -1)
    result = values * cos
    new_first, new_second = result.chunk(2, -1)
    new_first.addcmul_(second, to_first, value=-sign)
    new_second.addcmul_(first, to_second, value=sign)
    return result
