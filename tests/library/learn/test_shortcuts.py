"""Prefix trees, fused layers and our attention give the loss and the gradients of transformers."""

import copy
import gc
import weakref
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from costly_cases import exhaustive_but
from exact_steps import (
    adapted,
    chats,
    loop_of,
    require_exact_step,
    rounding_ratio,
    transformers_loss,
)
from tiny_checkpoint import tiny_model
from transformers.modeling_utils import ALL_ATTENTION_FUNCTIONS
from transformers.models.llama import modeling_llama

from benchmarks.harness.families import FAMILIES
from p2pdiloco.data.records import Example
from p2pdiloco.learn import fused_layers
from p2pdiloco.learn.compiled import CompiledLayers
from p2pdiloco.learn.evaluate import example_losses
from p2pdiloco.learn.exact_match import loss_and_matches, padded_loss_and_matches
from p2pdiloco.learn.fused_layers import find_groups
from p2pdiloco.learn.loss import Objective
from p2pdiloco.learn.packing import collate
from p2pdiloco.learn.paired_losses import mean_loss
from p2pdiloco.learn.shortcuts import Kernels, objection_to_trees
from p2pdiloco.models.adapters import add_adapter, without_adapter
from p2pdiloco.models.checkpoint import load_checkpoint
from p2pdiloco.models.experts import ExpertCounter
from p2pdiloco.models.memory.fit import Fit, TokenBudget
from p2pdiloco.spec import AdapterSpec

EXHAUSTIVE = pytest.mark.exhaustive
EXAMPLES = chats(130, [12, 30, 5, 20])
"""Their prefix is longer than the families' sliding windows."""
TREE = (1, 130 + 11 + 29 + 4 + 19)
SHORT = chats(20, [12, 30, 5, 20])


def step(model: Any, fit: Fit, examples: list[Example] = EXAMPLES) -> tuple[list, set[str]]:
    expected = transformers_loss(model, examples)
    loop = loop_of(model, examples, fit)
    return require_exact_step(loop, expected), loop.remarks


@pytest.mark.slow
@pytest.mark.parametrize(
    "kind", exhaustive_but(FAMILIES, "llama", "qwen3", "qwen3_moe", "qwen3_5_text", "gemma4_text")
)
def test_each_family_is_exact_and_only_recurrent_ones_repeat_the_prefix(kind: str) -> None:
    shapes, remarks = step(adapted(FAMILIES[kind].model()), Fit("float32", 4, True))
    if FAMILIES[kind].packs:
        assert (shapes, remarks) == ([TREE], set())
    else:
        expected = {"a common prefix is computed for each example"}
        assert shapes == [(4, 159)]
        assert {remark.partition(":")[0] for remark in remarks} == expected


@pytest.mark.parametrize(
    ("kind", "checkpoints"),
    [
        ("llama", False),
        *(
            pytest.param(kind, True, marks=EXHAUSTIVE)
            for kind in ("qwen3_moe", "gemma4_text", "gpt_oss")
        ),
    ],
)
def test_a_base_in_4_bits_is_exact(kind: str, checkpoints: bool, tmp_path: Path) -> None:
    FAMILIES[kind].model().save_pretrained(tmp_path)
    model = adapted(load_checkpoint(str(tmp_path), "4bit").train())
    shapes, remarks = step(model, Fit("4bit", 4, checkpoints))
    assert (shapes == [TREE]) == FAMILIES[kind].packs
    assert not any("fused" in remark for remark in remarks)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["llama", pytest.param("gemma3_text", marks=EXHAUSTIVE)])
@pytest.mark.parametrize("base_type", [torch.bfloat16, torch.float32])
def test_bf16_rounds_no_worse_than_in_transformers(kind: str, base_type: torch.dtype) -> None:
    model = adapted(FAMILIES[kind].model().to(base_type))
    loop = loop_of(model, SHORT, Fit("bf16", 4))
    assert rounding_ratio(loop, copy.deepcopy(model).float()) <= 1.5 and not loop.remarks


@pytest.mark.parametrize(
    "options", [{"freeze_a": True}, {"targets": ("q_proj", "down_proj", "lm_head")}], ids=str
)
def test_other_adapters_are_exact(options: dict[str, Any]) -> None:
    model = adapted(tiny_model(attention_bias=True), **options)
    assert step(model, Fit("float32", 4), SHORT) == ([(1, 83)], set())


@pytest.mark.parametrize("is_adapted", [False, True])
def test_a_whole_model_and_conv1d_layers_are_exact(is_adapted: bool) -> None:
    model = tiny_model("gpt2", resid_pdrop=0.0, embd_pdrop=0.0, attn_pdrop=0.0, n_positions=128)
    assert step(adapted(model) if is_adapted else model, Fit("float32", 4), SHORT)[0] == [(1, 83)]


def test_equal_examples_and_one_that_begins_another_are_exact() -> None:
    whole = SHORT[1]
    start = Example(whole.tokens[:-4], whole.is_target[:-4])
    shapes, _ = step(adapted(tiny_model()), Fit("float32", 4), [whole, start, whole])
    assert shapes == [(1, len(whole.tokens) - 1)]


def test_trees_that_a_budget_cuts_are_exact() -> None:
    shapes, _ = step(adapted(tiny_model()), Fit("float32", 1, budget=TokenBudget(64, 50)), SHORT)
    assert len(shapes) == 2 and all(rows * width <= 64 for rows, width in shapes)


def test_a_tree_stays_within_a_window_that_its_mask_lacks() -> None:
    model = adapted(tiny_model("mistral", sliding_window=30))
    assert step(model, Fit("float32", 4), SHORT)[0] == [(4, 49)]


def test_an_objective_of_an_extension_gets_no_trees() -> None:
    model = adapted(tiny_model())
    loop = loop_of(model, SHORT, Fit("float32", 4), objective=Objective(model))
    assert require_exact_step(loop, transformers_loss(model, SHORT)) == [(4, 49)]


def test_routers_count_a_shared_token_for_each_example() -> None:
    model = FAMILIES["qwen3_moe"].model()
    counter = ExpertCounter(model)
    transformers_loss(model, SHORT)
    padded = counter.take()
    loop_of(model, SHORT, Fit("float32", 4)).step()
    assert counter.take() == padded != {}


@pytest.mark.parametrize("pass_tokens", [50, 64, 1024])
def test_an_evaluation_shares_the_prefix_too(pass_tokens: int) -> None:
    model, widths = tiny_model().eval(), []
    expected = transformers_loss(model, SHORT).item()
    loss_and_matches(model, SHORT[:1], pass_tokens)  # makes the probes
    model.get_input_embeddings().register_forward_hook(lambda *c: widths.append(c[2].shape[1]))
    losses = [each.loss for each in loss_and_matches(model, SHORT, pass_tokens)]
    assert mean_loss(losses) == pytest.approx(expected)
    assert max(widths) <= pass_tokens and len(widths) < len(SHORT)


@pytest.mark.parametrize(("dtype", "tolerance"), [(torch.float32, 1e-6), (torch.bfloat16, 1e-3)])
def test_an_evaluation_uses_the_fused_layers_of_the_trainer(
    dtype: torch.dtype, tolerance: float
) -> None:
    model, peft_calls = adapted(tiny_model().to(dtype)), []
    loop = loop_of(model, SHORT, Fit("float32" if dtype == torch.float32 else "bf16", 4))
    loop.step()
    expected = transformers_loss(model, SHORT).item()
    matrix = model.model.layers[0].mlp.up_proj.lora_A.default
    matrix.register_forward_hook(lambda *call: peft_calls.append(call))
    losses = [each.loss for each in loss_and_matches(model, SHORT, 1024)]
    assert mean_loss(losses) == pytest.approx(expected, rel=tolerance) and not peft_calls


@pytest.mark.parametrize(
    "evaluate",
    [
        lambda model: loss_and_matches(model, SHORT, 1024),
        lambda model: padded_loss_and_matches(model, SHORT, 1024, partial(collate, model)),
        lambda model: example_losses(model, SHORT),
    ],
    ids=["trees", "rows", "text"],
)
def test_an_evaluation_has_the_autocast_of_the_loop_from_its_start_to_its_end(
    evaluate: Callable[[Any], object],
) -> None:
    model = adapted(tiny_model())
    types: list[torch.dtype] = []
    projection = model.model.layers[0].mlp.up_proj
    projection.register_forward_hook(lambda *call: types.append(call[2].dtype))
    loop = loop_of(model, SHORT, Fit("bf16", 4))
    evaluate(model)
    assert types[-1] == torch.bfloat16
    del loop
    gc.collect()
    evaluate(model)
    assert types[-1] == torch.float32


def test_a_model_without_an_adapter_is_evaluated_in_float32_whatever_its_fit() -> None:
    model = tiny_model()
    alone = example_losses(model, SHORT)
    loop = loop_of(model, SHORT, Fit("bf16", 4))
    in_training = example_losses(loop.model, SHORT)
    assert [each.loss for each in in_training] == pytest.approx([each.loss for each in alone], 1e-6)


def test_kernels_do_not_keep_their_model_alive() -> None:
    model = adapted(tiny_model())
    Kernels(model)
    reference = weakref.ref(model)
    del model
    gc.collect()
    assert reference() is None


def test_projections_that_share_an_input_are_grouped() -> None:
    model = adapted(tiny_model(num_hidden_layers=1))
    names = {layer: name.rpartition(".")[2] for name, layer in model.named_modules()}
    groups = find_groups(model, lambda: transformers_loss(model, SHORT))
    assert [[names[layer][0] for layer in group.forwards()] for group in groups] == [
        ["q", "k", "v"],
        ["o"],
        ["g", "u"],
        ["d"],
    ]


def test_layers_with_dropout_are_left_to_peft() -> None:
    model = adapted(tiny_model(), dropout=0.1)
    assert find_groups(model, lambda: transformers_loss(model, SHORT)) == []


def test_a_wrong_kernel_is_noticed_and_left_out(monkeypatch: pytest.MonkeyPatch) -> None:
    wrong = staticmethod(lambda _context, gradient: (gradient, None, None))
    monkeypatch.setattr(fused_layers._Rotation, "backward", wrong)
    _, remarks = step(adapted(tiny_model()), Fit("float32", 4), SHORT)
    assert remarks == {
        "layers are not fused, so steps are slower: a test pass gave different gradients"
    }


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("wrong", [None, *range(-6, 0)])
def test_a_wrong_gradient_of_any_matrix_is_noticed_in_a_new_adapter(
    wrong: int | None, dtype: torch.dtype, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The last six gradients of attention's group are those of its three A and three B."""
    right = fused_layers._Products.backward

    def backward(context: Any, *grad_outputs: torch.Tensor) -> tuple[Any, ...]:
        gradients = right(context, *grad_outputs)
        if wrong and len(grad_outputs) == 3:
            gradients[wrong].mul_(0.9)
        return gradients

    monkeypatch.setattr(fused_layers._Products, "backward", staticmethod(backward))
    model = tiny_model().to(dtype)
    add_adapter(model, AdapterSpec(), 0)
    before = set(model.parameters())
    with torch.autocast("cpu", enabled=dtype == torch.bfloat16):
        assert bool(Kernels(model).objection) == bool(wrong)
    assert set(model.parameters()) == before
    assert not any(each.any() for name, each in model.named_parameters() if ".lora_B." in name)


def test_a_model_that_ignores_the_mask_or_the_positions_of_a_tree_gets_none() -> None:
    for ignored in ("attention_mask", "position_ids"):
        model = tiny_model(initializer_range=0.2)
        model.register_forward_pre_hook(
            lambda _, inputs, options, name=ignored: (inputs, options | {name: None}),
            with_kwargs=True,
        )
        assert objection_to_trees(model)
    assert "test pass failed" in str(objection_to_trees(tiny_model("bloom")))


def test_nothing_of_the_kernels_is_left_after_a_step_or_an_error() -> None:
    def state() -> tuple[object, ...]:
        replaced = [name for name, each in model.named_modules() if "forward" in vars(each)]
        functions = ALL_ATTENTION_FUNCTIONS["sdpa"], modeling_llama.apply_rotary_pos_emb
        return replaced, functions, list(model.state_dict())

    model = adapted(tiny_model())
    before = state()
    loop_of(model, SHORT, Fit("float32", 4)).step()
    with pytest.raises(MemoryError), Kernels(model).applied():
        assert state() != before
        raise MemoryError
    assert state() == before
    assert transformers_loss(copy.deepcopy(model), SHORT) == transformers_loss(model, SHORT)


def test_a_pass_that_fails_between_two_layers_of_a_group_is_freed() -> None:
    def fail(_layer: object, inputs: tuple[torch.Tensor]) -> None:
        raise MemoryError

    model, inputs = adapted(tiny_model()), []
    kernels, mlp = Kernels(model), model.model.layers[1].mlp
    mlp.register_forward_pre_hook(lambda _, given: inputs.append(weakref.ref(given[0])))
    mlp.act_fn.register_forward_pre_hook(fail)
    with pytest.raises(MemoryError), kernels.applied():
        transformers_loss(model, SHORT)
    gc.collect()
    assert inputs[0]() is None


def test_an_adapter_that_peft_turns_off_is_off() -> None:
    model = adapted(tiny_model())
    with without_adapter(model):
        expected = transformers_loss(model, SHORT).item()
    with Kernels(model).applied():
        model.model.layers.apply(lambda each: getattr(each, "enable_adapters", bool)(False))
        assert transformers_loss(model, SHORT).item() == pytest.approx(expected)


def test_a_probe_that_runs_out_of_memory_is_repeated() -> None:
    model = tiny_model()
    with model.model.norm.register_forward_hook(lambda *_: torch.empty(1 << 60)):
        assert objection_to_trees(model)
    assert objection_to_trees(model) is None


def test_positions_that_are_ignored_are_noticed_in_16_bits() -> None:
    model = tiny_model("mpt").bfloat16()
    assert objection_to_trees(model)


def test_compiled_layers_are_left_to_the_compiler(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch, "compile", lambda function, **_: function)
    model = adapted(tiny_model())
    kernels = Kernels(model)
    CompiledLayers(model, "cpu")
    with kernels.applied():
        assert "forward" not in vars(model.model.norm) and not kernels.skips_masked_pairs


@pytest.mark.parametrize(("prefix_tokens", "expected_s"), [(0, 2), (64, 5), (256, 8)])
def test_the_overhead_includes_the_prefix(prefix_tokens: int, expected_s: float) -> None:
    """Passes take 2 s without a prefix, and 5 s with the part of it that is timed."""
    model = tiny_model(max_position_embeddings=256)
    passes_s: list[float] = []
    model.get_input_embeddings().register_forward_pre_hook(
        lambda _, inputs: passes_s.append(5 if inputs[0].numel() > 64 else 2)
    )
    loop = loop_of(model, SHORT, Fit("float32", 4))
    assert loop.measure_overhead_s(lambda: sum(passes_s), prefix_tokens) == expected_s
