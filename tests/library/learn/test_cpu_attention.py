"""Attention in blocks equals torch's for any mask, and computes little that is masked."""

import math

import pytest
import torch
from torch.nn.functional import scaled_dot_product_attention
from transformers.modeling_utils import ALL_ATTENTION_FUNCTIONS

from p2pdiloco.learn.cpu_attention import BLOCK_QUERIES, CpuAttention, _cut_into_blocks

LENGTH = 150
INDEX = torch.arange(LENGTH)
CAUSAL = INDEX[:, None] >= INDEX
MASKS = {
    "none": None,
    "packed": (CAUSAL & (INDEX[:, None] // 40 == INDEX // 40))[None, None],
    "for each row": torch.stack([CAUSAL, CAUSAL & (INDEX[:, None] - INDEX < 9)])[:, None],
    "with biases": torch.where(CAUSAL, (INDEX - INDEX[:, None]) / 16, -torch.inf)[None, None],
}


@pytest.mark.parametrize("upcast_pairs_max", [0, math.inf])
@pytest.mark.parametrize(("dtype", "tolerance"), [(torch.float32, 1e-5), (torch.bfloat16, 1e-2)])
@pytest.mark.parametrize("mask", MASKS.values(), ids=MASKS)
def test_output_and_gradients_are_those_of_torch(
    mask: torch.Tensor | None, dtype: torch.dtype, tolerance: float, upcast_pairs_max: float
) -> None:
    generator = torch.Generator().manual_seed(0)
    *inputs, gradient = (
        torch.randn(2, LENGTH, heads, 16, generator=generator).to(dtype).requires_grad_()
        for heads in (4, 2, 2, 4)
    )
    heads_first = [each.transpose(1, 2) for each in inputs]
    expected = scaled_dot_product_attention(
        *(each.float() for each in heads_first), mask, 0.0, mask is None, scale=0.3, enable_gqa=True
    ).transpose(1, 2)
    layer = torch.nn.Module()
    layer.num_key_value_groups = 2
    attention = CpuAttention()
    attention.upcast_pairs_max = upcast_pairs_max
    with attention.applied():
        found, _ = ALL_ATTENTION_FUNCTIONS["sdpa"](layer, *heads_first, mask, scaling=0.3)
    results = [(each, *torch.autograd.grad(each, inputs, gradient)) for each in (found, expected)]
    for ours, theirs in zip(*results, strict=True):
        assert (ours.float() - theirs).norm() <= tolerance * theirs.norm()


def test_the_pairs_of_a_packed_row_grow_with_its_length_and_not_with_the_square() -> None:
    index = torch.arange(2000)
    mask = (index[:, None] >= index) & (index[:, None] // 20 == index // 20)
    pairs = sum(block.mask_b1qk.numel() for block in _cut_into_blocks(mask[None, None]))
    assert pairs <= len(index) * (BLOCK_QUERIES + 20)


@pytest.mark.parametrize(
    ("float32_times_s", "expected"), [([9], 0), ([1, 1, 9], 256**2), ([1, 1, 1], math.inf)]
)
def test_float32_is_taken_up_to_the_length_at_which_it_is_faster(
    float32_times_s: list[float], expected: float
) -> None:
    readings = [each for seconds in float32_times_s for each in [0, 5] * 3 + [0, seconds] * 3]
    attention = CpuAttention()
    attention.tune(torch.bfloat16, iter(readings).__next__)
    assert attention.upcast_pairs_max == expected
