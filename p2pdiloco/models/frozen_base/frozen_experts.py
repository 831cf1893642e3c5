"""Frozen 4-bit experts, and adapters on experts without a copy of their weights.

A layer's experts hold each projection as a *stack*, a tensor with one matrix for each expert.
transformers quantizes only linear layers, and no stacks. The libraries' own way would dequantize a
whole stack on each use, add the adapter to a copy of it, and compute that copy's gradient. For
gpt-oss-20b each of those three tensors is 1.6 GB in one layer. Here, a stack is quantized in
blocks of a few experts, which are dequantized one at a time. An adapter's A and B are applied
to the tokens, and never added to the weights.

Shapes: T tokens, K experts per token, N = T K sorted by expert, E experts, I inputs, O outputs,
R rank, H hidden.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.nn.functional import pad
from torch.nn.modules.module import register_module_parameter_registration_hook
from transformers.integrations.moe import _grouped_mm

from p2pdiloco.models.experts import expert_modules
from p2pdiloco.models.frozen_base.streaming import PackedWeight
from p2pdiloco.models.memory.fit import UNPACKED_VALUES

_RANK_MULTIPLE = 8
"""The multiple to which a rank is padded, as rows of a grouped product must be multiples of 16
bytes."""


def num_packable_values(model: torch.nn.Module) -> int:
    """Counts the frozen values that `packing_experts` would quantize."""
    modules = filter(_is_standard, expert_modules(model).values())
    weights = (each for module in modules for each in module.parameters(recurse=False))
    return sum(each.numel() for each in weights if each.ndim == 3 and not each.requires_grad)


@contextmanager
def packing_experts() -> Iterator[None]:
    """Quantizes each stack as it is loaded, to NF4 with 8-bit scales."""
    with register_module_parameter_registration_hook(_pack):
        yield


def adapt_by_tokens(model: torch.nn.Module) -> None:
    """Makes adapters on experts multiply the tokens, instead of changing a copy of the weights.

    peft's own wrappers still run if grouped products are switched off.
    """
    for name, experts in expert_modules(model).items():
        wrapper = model.get_submodule(name.partition(".base_layer")[0])
        if wrapper is not experts and _is_standard(experts):
            experts.forward = partial(_forward, experts)
            wrapper.forward = partial(_forward_adapted, wrapper)


def _is_standard(module: torch.nn.Module) -> bool:
    """Returns whether a module holds experts in the layout that transformers' kernels rely on."""
    return hasattr(module, "has_gate") and hasattr(module, "is_transposed")


def _pack(experts: Any, name: str, stack: Tensor) -> Any:
    """Returns a stack of experts quantized to NF4, or None for any other parameter."""
    if stack.is_meta or stack.ndim != 3:
        return None
    if not (_is_standard(experts) and stack.is_floating_point()):
        return None
    from bitsandbytes.functional import quantize_4bit  # an optional package

    stack_eoi = stack.detach().mT if experts.is_transposed else stack.detach()
    experts_per_block = max(1, UNPACKED_VALUES // stack[0].numel())
    parts = [
        quantize_4bit(block.contiguous(), quant_type="nf4", compress_statistics=True)
        for block in torch.split(stack_eoi, experts_per_block)
    ]
    packed_bytes = torch.cat([data for data, _ in parts]).view(len(stack), -1, 1)
    packed = torch.nn.Parameter(packed_bytes, requires_grad=False)
    # peft reads the shape from `ds_shape`. Without the flag, transformers would draw new values.
    vars(packed).update(ds_shape=stack.shape, _is_hf_initialized=True)
    blocks = zip(torch.split(packed_bytes, experts_per_block), parts, strict=True)
    stacks = vars(experts).setdefault("packed_stacks", {})
    stacks[name] = [PackedWeight(values.view(-1, 1), state) for values, (_, state) in blocks]
    experts.forward = partial(_forward, experts)
    return packed


def _forward_adapted(wrapper: Any, *inputs: Tensor, **named: Tensor) -> Any:
    """Replaces `forward` of peft's outermost wrapper, and hands all adapters on to `_forward`."""
    experts = wrapper.get_base_layer()
    is_quantized = hasattr(experts, "packed_stacks")
    is_grouped = experts.config._experts_implementation != "eager" or is_quantized
    if wrapper.disable_adapters or wrapper.merged or not is_grouped:
        return type(wrapper).forward(wrapper, *inputs, **named)
    adapters = [each for each in wrapper.modules() if isinstance(each, type(wrapper))]
    return experts(*inputs, **named, adapters=adapters)


def _forward(experts: Any, *inputs: Tensor, adapters: Sequence[Any] = (), **named: Tensor) -> Any:
    """Computes a layer of experts that are quantized or have adapters.

    The tokens are sorted by expert, so that each projection is one grouped product. `ends_e` has
    the index after each expert's last row. The hidden states, the router's choices and its weights
    must be passed in this order, also by keyword.
    """
    if not (adapters or hasattr(experts, "packed_stacks")):
        return type(experts).forward(experts, *inputs, **named)
    hidden_th, chosen_tk, weights_tk = *inputs, *named.values()
    chosen_n, order_n = chosen_tk.flatten().sort()
    numbers_e = torch.arange(len(experts.down_proj), device=chosen_n.device)
    ends_e = torch.searchsorted(chosen_n, numbers_e, right=True, out_int32=True)

    def project(name: str, rows_ni: Tensor) -> Any:
        rows_no = _base_product(experts, name, rows_ni, ends_e)
        for adapter in adapters:
            if adapter.parameter_name == name:
                rows_no = rows_no + _adapter_product(adapter, rows_ni.to(rows_no.dtype), ends_e)
        if not experts.has_bias:
            return rows_no
        bias_eo = getattr(experts, f"{name}_bias")
        return rows_no + bias_eo[chosen_n]

    rows = hidden_th[order_n // chosen_tk.shape[1]]
    if experts.has_gate:
        rows = project("down_proj", experts._apply_gate(project("gate_up_proj", rows)))
    else:
        rows = project("down_proj", experts.act_fn(project("up_proj", rows)))
    if experts.has_post_expert_norm:
        rows = experts._apply_post_expert_norm(rows, chosen_n)
    rows_tkh = rows[order_n.argsort()].view(*chosen_tk.shape, -1)
    return (rows_tkh * weights_tk[..., None]).sum(1).to(hidden_th.dtype)


def _base_product(experts: Any, name: str, rows_ni: Tensor, ends_e: Tensor) -> Any:
    stack = getattr(experts, name)
    if not hasattr(experts, "packed_stacks"):
        return _grouped_mm(rows_ni, stack if experts.is_transposed else stack.mT, ends_e)
    device_type = rows_ni.device.type
    if torch.is_autocast_enabled(device_type):
        rows_ni = rows_ni.to(torch.get_autocast_dtype(device_type))
    starts = [0, *ends_e.tolist()]
    multiply = partial(_multiply, experts.packed_stacks[name], ends_e, starts)
    return _PackedProduct.apply(rows_ni, multiply)


def _adapter_product(adapter: Any, rows_ni: Tensor, ends_e: Tensor) -> Any:
    (name,) = adapter.active_adapters
    rank = adapter.r[name]
    dtype = rows_ni.dtype
    a_eri = adapter.lora_A[name].weight.to(dtype).unflatten(0, (-1, rank))
    b_ero = adapter.lora_B[name].weight.to(dtype).unflatten(1, (rank, -1)).permute(2, 1, 0)
    rank_padding = (0, 0, 0, -rank % _RANK_MULTIPLE)
    a_eri = pad(a_eri, rank_padding).contiguous()
    b_ero = pad(b_ero, rank_padding).contiguous()
    rows_nr = _grouped_mm(rows_ni, a_eri.mT, ends_e) * adapter.scaling[name]
    return _grouped_mm(rows_nr, b_ero, ends_e)


def _multiply(
    blocks: Sequence[PackedWeight],
    ends_e: Tensor,
    starts: Sequence[int],
    rows: Tensor,
    is_backward: bool,
) -> Tensor:
    """Multiplies each expert's rows by its matrix, and dequantizes only blocks that have rows."""
    products = []
    last = 0
    for block in blocks:
        first = last
        last += block.state.shape[0]
        block_rows = rows[starts[first] : starts[last]]
        if len(block_rows):
            block_eoi = block.dequantized_like(rows)
            ends = ends_e[first:last] - starts[first]
            matrices = block_eoi if is_backward else block_eoi.mT
            products.append(_grouped_mm(block_rows, matrices, ends))
            del block_eoi, matrices  # This frees the block before the next one is dequantized.
    return torch.cat(products)


class _PackedProduct(torch.autograd.Function):
    """A product with 4-bit experts. It saves no tensor, as the backward pass dequantizes them
    again."""

    @staticmethod
    def forward(context: Any, rows_ni: Tensor, multiply: Any) -> Any:
        context.multiply = multiply
        return multiply(rows_ni, is_backward=False)

    @staticmethod
    def backward(context: Any, *gradients: Tensor) -> tuple[Tensor, None]:
        return context.multiply(gradients[0].contiguous(), is_backward=True), None
