"""Attention for training on a CPU, which calls torch's fused kernel only where it has work.

By itself, that kernel computes every pair of a masked row. But in a packed row or a prefix tree, a
token attends to few others. We therefore call the kernel for blocks of queries, each with only the
keys that it attends to.

In 16 bits, the kernel's backward pass has a high cost for each of its small products, so short
blocks are upcast to float32 for that pass. Like the kernel, this module keeps no attention weights.

Shapes, as the suffixes of tensors' names give them: B rows, H heads of queries, G heads of keys, S
tokens, D values in a head, and in a block Q queries and K keys.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor
from torch.nn.functional import pad
from torch.utils.weak import WeakTensorKeyDictionary
from transformers import PreTrainedModel
from transformers.modeling_utils import ALL_ATTENTION_FUNCTIONS

BLOCK_QUERIES = 64
"""The most queries in a block. Smaller blocks skip more pairs, but gather the same keys more often.
"""

_KEYS_MULTIPLE = 16
"""A block's keys are padded to whole vectors of AVX-512, as the kernel is slow on a remainder."""

TIMED_LENGTHS = (64, 256, 1024)
"""The row lengths at which `tune` times the kernel, whose products stop growing at the last one."""
_TIMED_HEAD_SIZE = 64
_TIMED_REPEATS = 3


@dataclass(frozen=True, slots=True)
class _Block:
    """A range of queries, with the keys that they attend to and their additive mask."""

    queries: slice
    keys_k: Tensor | None = None
    """The indices of the keys that any of the queries sees. None stands for a whole causal row."""
    mask_b1qk: Tensor | None = None

    def keys_of(self, values_bgsd: Tensor) -> Tensor:
        """Selects the keys, or the values, of the tokens that this block attends to."""
        if self.keys_k is None:
            return values_bgsd
        # The heads of a token lie together in memory, so whole tokens are much faster to copy.
        return values_bgsd.transpose(1, 2).index_select(1, self.keys_k).transpose(1, 2)


_CAUSAL_ROW = (_Block(slice(None)),)
"""The blocks of a row without a mask: a single one, which the kernel makes causal by itself."""


def is_supported(model: torch.nn.Module) -> bool:
    """Returns whether the model's attention is one that `CpuAttention` replaces."""
    if not (isinstance(model, PreTrainedModel) and model.device.type == "cpu"):
        return False
    return bool(model.config.get_text_config()._attn_implementation == "sdpa")


class CpuAttention:
    """Replaces transformers' `sdpa`, and falls back to it for calls that it cannot speed up."""

    def __init__(self) -> None:
        self.upcast_pairs_max: float = TIMED_LENGTHS[1] ** 2
        """The most pairs of queries and keys in a block whose backward pass runs in float32."""
        self._blocks = WeakTensorKeyDictionary()
        """The blocks of each mask that is in use. All layers of a pass get the same masks."""

    @contextmanager
    def applied(self) -> Iterator[None]:
        """Makes all models of this process use this attention within the `with` block."""
        original = ALL_ATTENTION_FUNCTIONS["sdpa"]

        def attend(module: torch.nn.Module, *inputs: Any, **options: Any) -> Any:
            output_bshd = self._attend(module, *inputs, **options)
            if output_bshd is None:
                return original(module, *inputs, **options)
            return output_bshd, None

        ALL_ATTENTION_FUNCTIONS["sdpa"] = attend
        try:
            yield
        finally:
            ALL_ATTENTION_FUNCTIONS["sdpa"] = original

    def tune(self, dtype: torch.dtype, clock: Callable[[], float]) -> None:
        """Measures up to which length the backward pass is faster in float32 than in `dtype`.

        The result is kept in `upcast_pairs_max`. `clock` returns seconds.
        """

        def seconds(length: int, upcast_pairs_max: float) -> float:
            values = torch.ones(1, 1, length, _TIMED_HEAD_SIZE, dtype=dtype, requires_grad=True)
            output = _attention(values, values, values, _CAUSAL_ROW, None, upcast_pairs_max)
            times_s = []
            for _ in range(_TIMED_REPEATS):
                started = clock()
                torch.autograd.grad(output, values, output, retain_graph=True)
                times_s.append(clock() - started)
            return min(times_s)

        self.upcast_pairs_max = 0
        for length in TIMED_LENGTHS:
            half_precision_s = seconds(length, upcast_pairs_max=0)
            upcast_s = seconds(length, upcast_pairs_max=math.inf)
            if half_precision_s < upcast_s:
                return
            self.upcast_pairs_max = length**2
        self.upcast_pairs_max = math.inf

    def _attend(
        self,
        module: torch.nn.Module,
        query: Tensor,
        key: Tensor,
        value: Tensor,
        attention_mask: Tensor | None,
        dropout: float = 0.0,
        scaling: float | None = None,
        is_causal: bool | None = None,
        **options: object,
    ) -> Tensor | None:
        """Returns the output [B, S, H, D], or None to leave this call to transformers."""
        changes_scores = any(options.get(name) is not None for name in ("position_bias", "softcap"))
        is_square = query.shape[2:] == key.shape[2:] == value.shape[2:]
        if dropout or changes_scores or not (query.is_cpu and is_square):
            return None
        if torch.compiler.is_compiling():
            return None
        dtype = torch.get_autocast_dtype("cpu") if torch.is_autocast_enabled("cpu") else query.dtype
        if is_causal is None:
            is_causal = getattr(module, "is_causal", True)
        blocks: Sequence[_Block]
        if attention_mask is None:
            # Without a mask there is nothing to skip, so only upcasting from 16 bits can gain time.
            blocks = _CAUSAL_ROW if is_causal and dtype.itemsize == 2 else ()
        else:
            blocks = self._blocks_of(attention_mask, query.shape[2])
        if not blocks:
            return None
        query, key, value = (_with_contiguous_heads(each.to(dtype)) for each in (query, key, value))
        return _attention(query, key, value, blocks, scaling, self.upcast_pairs_max)

    def _blocks_of(self, mask: Tensor, length: int) -> Sequence[_Block]:
        """Returns the cached blocks of a mask, or none if masks of its kind are not supported."""
        if mask.requires_grad or mask.shape[1:] != (1, length, length):
            return ()
        if mask not in self._blocks:
            self._blocks[mask] = _cut_into_blocks(mask)
        blocks: Sequence[_Block] = self._blocks[mask]
        return blocks


def _cut_into_blocks(mask_b1ss: Tensor) -> list[_Block]:
    """Cuts a mask, boolean or additive, into blocks of equal size."""
    length = mask_b1ss.shape[2]
    num_blocks = math.ceil(length / BLOCK_QUERIES)
    size = math.ceil(length / num_blocks)
    blocks = []
    for first in range(0, length, size):
        queries = slice(first, first + size)
        mask_b1qs = mask_b1ss[:, :, queries]
        if mask_b1qs.dtype == torch.bool:
            mask_b1qs = torch.where(mask_b1qs, 0.0, -torch.inf)
        # A key is masked by -inf, or by the lowest value of the type.
        is_seen_s = mask_b1qs.amax((0, 1, 2)) > torch.finfo(mask_b1qs.dtype).min
        is_seen_s[first] = True  # the kernel needs a key, even for a block of padding
        keys_k = is_seen_s.nonzero()[:, 0]
        mask_b1qk = mask_b1qs.index_select(3, keys_k).float()
        padding = (0, -len(keys_k) % _KEYS_MULTIPLE)
        keys_k = pad(keys_k, padding, value=first)
        blocks.append(_Block(queries, keys_k, pad(mask_b1qk, padding, value=-torch.inf)))
    return blocks


def _with_contiguous_heads(values: Tensor) -> Tensor:
    """Makes each head's values contiguous, which the kernel assumes without checking."""
    return values if values.stride(-1) == 1 else values.contiguous()


def _attention(
    query_bhsd: Tensor,
    key_bgsd: Tensor,
    value_bgsd: Tensor,
    blocks: Sequence[_Block],
    scale: float | None,
    upcast_pairs_max: float,
) -> Tensor:
    """Calls `_BlockAttention`, and returns its output [B, S, H, D]."""
    output_bshd: Tensor = _BlockAttention.apply(
        query_bhsd, key_bgsd, value_bgsd, blocks, scale, upcast_pairs_max
    )
    return output_bshd


class _BlockAttention(torch.autograd.Function):
    """Attention that is computed block by block.

    It saves what the fused kernel saves: the inputs, the output, and the log of each softmax's sum.
    The backward pass gathers each block's keys again.
    """

    @staticmethod
    def forward(
        context: Any,
        query_bhsd: Tensor,
        key_bgsd: Tensor,
        value_bgsd: Tensor,
        blocks: Sequence[_Block],
        scale: float | None,
        upcast_pairs_max: float,
    ) -> Tensor:
        outputs = []
        log_sums = []
        for block in blocks:
            output_bhqd, log_sum_bhq = torch.ops.aten._scaled_dot_product_flash_attention_for_cpu(
                query_bhsd[:, :, block.queries],
                block.keys_of(key_bgsd),
                block.keys_of(value_bgsd),
                is_causal=block.keys_k is None,
                attn_mask=block.mask_b1qk,
                scale=scale,
            )
            outputs.append(output_bhqd.transpose(1, 2))
            log_sums.append(log_sum_bhq)
        output_bshd = torch.cat(outputs, 1)
        context.save_for_backward(query_bhsd, key_bgsd, value_bgsd, output_bshd, *log_sums)
        context.settings = blocks, scale, upcast_pairs_max
        return output_bshd

    @staticmethod
    def backward(context: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:
        query_bhsd, key_bgsd, value_bgsd, output_bshd, *log_sums = context.saved_tensors
        blocks, scale, upcast_pairs_max = context.settings
        kernel = torch.ops.aten._scaled_dot_product_flash_attention_for_cpu_backward
        grad_query = torch.empty_like(query_bhsd)
        # Several blocks add to a key's gradient, so the sums are kept in at least float32.
        sum_type = torch.promote_types(key_bgsd.dtype, torch.float32)
        grad_key = torch.zeros_like(key_bgsd, dtype=sum_type)
        grad_value = torch.zeros_like(value_bgsd, dtype=sum_type)
        for block, log_sum_bhq in zip(blocks, log_sums, strict=True):
            query_bhqd = query_bhsd[:, :, block.queries]
            key_bgkd = block.keys_of(key_bgsd)
            tensors = [
                gradients[0][:, block.queries].transpose(1, 2),
                query_bhqd,
                key_bgkd,
                block.keys_of(value_bgsd),
                output_bshd[:, block.queries].transpose(1, 2),
            ]
            if query_bhqd.shape[2] * key_bgkd.shape[2] <= upcast_pairs_max:
                tensors = [each.to(sum_type) for each in tensors]
            is_causal = block.keys_k is None
            # The 0.0 is the dropout. `parts` holds the gradients of the block's keys and values.
            grad_query[:, :, block.queries], *parts = kernel(
                *tensors, log_sum_bhq, 0.0, is_causal, attn_mask=block.mask_b1qk, scale=scale
            )
            for total, part in zip((grad_key, grad_value), parts, strict=True):
                if is_causal:
                    total.add_(part)
                else:
                    total.index_add_(2, block.keys_k, part.to(sum_type))
        grad_inputs = (
            grad_query,
            grad_key.to(key_bgsd.dtype),
            grad_value.to(value_bgsd.dtype),
        )
        return *grad_inputs, None, None, None
