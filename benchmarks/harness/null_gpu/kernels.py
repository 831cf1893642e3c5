"""Kernels for the operations that torch has only for CUDA, or that differ there.

Each takes the arguments by name, as tensors on the CPU in float32, and returns the first results.
The others are only for its backward pass, which computes them again. Shapes: b batch, h heads,
g heads of keys, q queries, k keys, d head size.
"""

from collections.abc import Callable, Mapping
from enum import IntEnum
from typing import Any

import torch
from torch import Tensor

Arguments = Mapping[str, Any]


class _Corner(IntEnum):
    """The corner at which the diagonal of causal attention ends, as torch numbers them."""

    NONE = 0
    UPPER_LEFT = 1
    LOWER_RIGHT = 2


def _flash_attention(given: Arguments) -> list[Tensor]:
    return _attention(given, _Corner.LOWER_RIGHT if given.get("is_causal") else _Corner.NONE)


def _efficient_attention(given: Arguments) -> list[Tensor]:
    return _attention(given, _Corner.UPPER_LEFT if given.get("is_causal") else _Corner.NONE)


def _token_major_attention(given: Arguments) -> list[Tensor]:
    """The kernel below `_efficient_attention`, whose tensors have the tokens before the heads."""
    names = {"query", "key", "value", "grad_out_"} & given.keys()
    turned = {name: given[name].transpose(1, 2) for name in names}
    all_turned = {**given, **turned, "attn_bias": given["bias"]}
    results = _attention(all_turned, _Corner(given["custom_mask_type"]))
    return [each.transpose(1, 2) for each in results]


def _attention(given: Arguments, corner: _Corner) -> list[Tensor]:
    """Returns the output or, if its gradient is given, the gradients of the three inputs."""
    if given.get("dropout_p"):
        raise NotImplementedError("the null GPU has no values for attention with dropout")
    query_bhqd = given["query"]
    group_size = query_bhqd.shape[1] // given["key"].shape[1]
    key_bhkd = given["key"].repeat_interleave(group_size, 1)
    value_bhkd = given["value"].repeat_interleave(group_size, 1)
    scale = given.get("scale") or query_bhqd.shape[-1] ** -0.5
    weights_bhqk = _weights(scale * query_bhqd @ key_bhkd.mT, given.get("attn_bias"), corner)
    gradient_bhqd = given.get("grad_out", given.get("grad_out_"))
    if gradient_bhqd is None:
        return [weights_bhqk @ value_bhkd]

    def of_groups(gradient_bhkd: Tensor) -> Tensor:
        return gradient_bhkd.reshape(
            len(gradient_bhkd), -1, group_size, *gradient_bhkd.shape[2:]
        ).sum(2)

    of_weights_bhqk = gradient_bhqd @ value_bhkd.mT
    of_scores_bhqk = torch._softmax_backward_data(of_weights_bhqk, weights_bhqk, -1, torch.float32)
    return [
        scale * (of_scores_bhqk @ key_bhkd),
        scale * of_groups(of_scores_bhqk.mT @ query_bhqd),
        of_groups(weights_bhqk.mT @ gradient_bhqd),
    ]


def _weights(scores_bhqk: Tensor, bias_bhqk: Tensor | None, corner: _Corner) -> Tensor:
    if bias_bhqk is not None:
        scores_bhqk += bias_bhqk
    if corner != _Corner.NONE:
        num_queries, num_keys = scores_bhqk.shape[-2:]
        diagonal = num_keys - num_queries if corner == _Corner.LOWER_RIGHT else 0
        scores_bhqk += torch.full((num_queries, num_keys), -torch.inf).triu(diagonal + 1)
    return torch._safe_softmax(scores_bhqk, -1)


def _rms_norm(given: Arguments) -> list[Tensor]:
    values, gain = given["input"], given["weight"]
    epsilon = torch.finfo(torch.float32).eps if given["eps"] is None else given["eps"]
    factor = (values.square().mean(_normalized_axes(given), keepdim=True) + epsilon).rsqrt()
    return [values * factor * (1 if gain is None else gain), factor]


def _rms_norm_backward(given: Arguments) -> list[Tensor]:
    gradient, factor, gain = given["grad_out"], given["rstd"], given["weight"]
    unit = given["input"] * factor
    of_unit = gradient * (1 if gain is None else gain)
    along = (of_unit * unit).mean(_normalized_axes(given), keepdim=True)
    of_gain = (gradient * unit).sum_to_size(given["normalized_shape"])
    return [(of_unit - unit * along) * factor, of_gain]


def _normalized_axes(given: Arguments) -> list[int]:
    return list(range(-len(given["normalized_shape"]), 0))


def _softmax_backward(kernel: Callable[..., Tensor]) -> Callable[[Arguments], Tensor]:
    return lambda given: kernel(
        given["grad_output"], given["output"], given["dim"], given["output"].dtype
    )


def _histogram(given: Arguments) -> Tensor:
    values, *bins = given.values()
    return torch.histc(values.float(), *bins).to(values.dtype)


KERNELS: dict[str, Callable[[Arguments], Tensor | list[Tensor]]] = {
    "_scaled_dot_product_flash_attention": _flash_attention,
    "_scaled_dot_product_flash_attention_backward": _flash_attention,
    "_scaled_dot_product_efficient_attention": _efficient_attention,
    "_scaled_dot_product_efficient_attention_backward": _efficient_attention,
    "_efficient_attention_forward": _token_major_attention,
    "_efficient_attention_backward": _token_major_attention,
    "_fused_rms_norm": _rms_norm,
    "_fused_rms_norm_backward": _rms_norm_backward,
    # Only CUDA converts the type within a softmax, or counts integers.
    "_softmax": lambda given: given["self"].softmax(given["dim"]),
    "_log_softmax": lambda given: given["self"].log_softmax(given["dim"]),
    "_softmax_backward_data": _softmax_backward(torch._softmax_backward_data),
    "_log_softmax_backward_data": _softmax_backward(torch._log_softmax_backward_data),
    "histc": _histogram,
    # The CPU's kernel reads a buffer that CUDA's forward pass leaves empty.
    "log_sigmoid_backward": lambda given: given["grad_output"] * torch.sigmoid(-given["self"]),
}
