"""Attention by branches gives each sequence of a tree the results that it gets alone."""

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from tiny_checkpoint import tiny_model
from torch.nn.functional import scaled_dot_product_attention
from transformers.modeling_utils import ALL_ATTENTION_FUNCTIONS

from p2pdiloco.learn import branch_attention
from p2pdiloco.learn.prefix_tree import merge
from p2pdiloco.learn.shortcuts import objection_to_branches

TREES = st.lists(st.lists(st.integers(0, 2), min_size=1, max_size=8), min_size=1, max_size=6)


@settings(max_examples=30, derandomize=True, deadline=None)
@given(st.lists(TREES, min_size=1, max_size=3))
def test_outputs_and_gradients_are_exact_for_any_trees(rows: list[list[list[int]]]) -> None:
    trees = [merge([np.array(each) for each in row]) for row in rows]
    width = max(len(tree.tokens) for tree in trees)
    generator = torch.Generator().manual_seed(0)
    inputs = [
        torch.randn(len(rows), heads, width, 8, generator=generator).double().requires_grad_()
        for heads in (4, 2, 2)
    ]
    layer = torch.nn.Module()
    with branch_attention.applied(layer, call_pairs=0):
        branches = branch_attention.find_branches(layer, trees, width)
        attend = ALL_ATTENTION_FUNCTIONS["sdpa"]
        output, _ = attend(layer, *inputs, None, scaling=0.3, branches=branches)
    for index, tree in enumerate(trees):
        for path in tree.paths:
            own = [each[index][:, path] for each in inputs]
            alone = scaled_dot_product_attention(*own, is_causal=True, scale=0.3, enable_gqa=True)
            found, expected = (
                (each, *torch.autograd.grad(each, inputs, alone, retain_graph=True))
                for each in (output[index][path].transpose(0, 1), alone)
            )
            torch.testing.assert_close(found, expected)


@pytest.mark.parametrize(("length", "takes_mask"), [(20, True), (200, False)])
def test_short_branches_take_one_call_with_a_mask(length: int, takes_mask: bool) -> None:
    model = torch.nn.Module()
    tree = merge([np.full(length, token) for token in range(8)])
    with branch_attention.applied(model):
        assert (branch_attention.find_branches(model, [tree], 8 * length) is None) == takes_mask
    assert branch_attention.find_branches(model, [tree], 8 * length) is None


def test_a_model_that_drops_the_branches_is_noticed() -> None:
    model = tiny_model()
    assert objection_to_branches(model) is None
    model.model.layers[1].register_forward_pre_hook(
        lambda _, inputs, options: (inputs, options | {"branches": None}), with_kwargs=True
    )
    assert "test pass failed" in str(objection_to_branches(model))


def test_a_kernel_that_aligns_the_branch_wrongly_is_noticed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    wrong = torch.nn.attention.bias.causal_upper_left
    monkeypatch.setattr(branch_attention, "causal_lower_right", wrong)
    assert objection_to_branches(tiny_model(initializer_range=0.2).bfloat16())
