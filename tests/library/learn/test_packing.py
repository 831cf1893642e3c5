"""Packed examples train as they would alone, and a model that mixes them gets padding."""

from dataclasses import dataclass
from typing import Any

import numpy as np
import pytest
import torch
from tiny_checkpoint import tiny_model

from p2pdiloco.data.records import Example
from p2pdiloco.learn.inner_loop import InnerLoop
from p2pdiloco.learn.loss import Objective, target_loss
from p2pdiloco.learn.packing import objection_to_packing, pack
from p2pdiloco.models.adapters import add_adapter
from p2pdiloco.models.experts import ExpertCounter
from p2pdiloco.models.memory.fit import Fit
from p2pdiloco.models.presets import parameter_shapes, trained_parameters
from p2pdiloco.optim.fragments import plan_fragments
from p2pdiloco.spec import AdapterSpec, InnerSpec

EXAMPLES = [
    Example(np.random.default_rng(length).integers(300, size=length), np.arange(length) >= prompt)
    for length, prompt in [(9, 8), (31, 3), (17, 12), (12, 0), (5, 2), (2, 1)]
]
NO_DROPOUT = dict.fromkeys(("resid_pdrop", "embd_pdrop", "attn_pdrop"), 0.0)
EXPERTS = {"num_local_experts": 4, "router_aux_loss_coef": 0.5}
KEPT_APART: dict[str, dict[str, Any]] = {
    "llama": {},
    "gpt2": NO_DROPOUT,
    "mistral": {"sliding_window": 6},
    "gemma2": {"sliding_window": 6, "head_dim": 8},  # eager attention
    "mixtral": EXPERTS,
    "xglm": {"pad_token_id": 0, "ffn_dim": 8, "dropout": 0.0, "attention_dropout": 0.0},
}
MIXED: dict[str, dict[str, Any]] = {
    "mamba": {"state_size": 4},
    "lfm2": {"full_attn_idxs": [1], "block_multiple_of": 8},  # a convolution
    "bloom": {},  # ALiBi
    "openai-gpt": NO_DROPOUT,  # a causal mask of its own
}


@dataclass
class OneBatch:
    cursor: int = 0

    def next_batch(self, batch_size: int) -> list[Example]:
        return EXAMPLES


def step_like_padded(model: Any, *, checkpoints: bool = False) -> tuple[InnerLoop, torch.Size]:
    """Checks a step's loss and gradient, and returns the shape of its pass."""
    parameters, found, shapes = trained_parameters(model), {}, []
    expected = target_loss(model, EXAMPLES)
    gradients = torch.autograd.grad(expected, list(parameters.values()))
    for name, each in parameters.items():
        each.register_post_accumulate_grad_hook(lambda p, n=name: found.update({n: p.grad.clone()}))
    model.get_input_embeddings().register_forward_pre_hook(lambda _, i: shapes.append(i[0].shape))
    fragments = plan_fragments(parameter_shapes(model), 1, ())
    fit, without_trees = Fit("float32", 6, checkpoints), Objective(model)
    loop = InnerLoop(model, OneBatch(), InnerSpec(), fragments, fit=fit, objective=without_trees)
    result = loop.step()
    assert result.loss == pytest.approx(expected.item(), rel=1e-5)
    assert result.tokens == sum(each.num_targets for each in EXAMPLES)
    torch.testing.assert_close(found, dict(zip(parameters, gradients, strict=True)))
    return loop, shapes[-1]


@pytest.mark.parametrize("model_type", KEPT_APART)
def test_a_packed_step_is_the_padded_one_in_half_the_rows(model_type: str) -> None:
    loop, shape = step_like_padded(tiny_model(model_type, **KEPT_APART[model_type]))
    assert (shape, loop.remarks) == ((3, 30), set())


@pytest.mark.parametrize("model_type", ["llama", "mixtral"])
def test_so_it_is_with_an_adapter_and_checkpointing(model_type: str) -> None:
    model = tiny_model(model_type, **KEPT_APART[model_type])
    add_adapter(model, AdapterSpec(rank=2), 0)
    assert step_like_padded(model, checkpoints=True)[1] == (3, 30)


@pytest.mark.parametrize("model_type", MIXED)
def test_a_model_that_would_mix_examples_gets_padding_and_says_so(model_type: str) -> None:
    loop, shape = step_like_padded(tiny_model(model_type, **MIXED[model_type]))
    (remark,) = loop.remarks
    assert shape == (6, 30) and "padded" in remark and "would see the one before" in remark


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_the_check_is_exact_in_16_bits(dtype: torch.dtype) -> None:
    assert objection_to_packing(tiny_model().to(dtype)) is None
    assert objection_to_packing(tiny_model("lfm2", **MIXED["lfm2"]).to(dtype))


def test_positions_that_do_not_start_at_zero_are_noticed() -> None:
    def count_from_two(_model: object, inputs: object, options: dict) -> tuple[object, dict]:
        own = 2 + torch.arange(options["input_ids"].shape[1])[None]
        return inputs, {"position_ids": own} | options

    model = tiny_model("gpt2")
    model.register_forward_pre_hook(count_from_two, with_kwargs=True)
    assert objection_to_packing(model) == "this architecture numbers the positions in its own way"


def test_routers_count_no_padding() -> None:
    model = tiny_model("mixtral", **EXPERTS)
    counter = ExpertCounter(model)
    target_loss(model, EXAMPLES)
    padded = counter.take()
    InnerLoop(model, OneBatch(), InnerSpec(), plan_fragments(parameter_shapes(model), 1, ())).step()
    assert counter.take() == padded != {}


def test_rows_hold_each_example_once_and_are_nearly_full() -> None:
    lengths = np.random.default_rng(0).lognormal(5, 0.4, size=256).astype(int)
    examples = [Example(np.zeros(n + 1, np.int64), np.ones(n + 1, np.bool_)) for n in lengths]
    rows = pack(examples)
    widths = [sum(len(each.tokens) - 1 for each in row) for row in rows]
    assert sorted(id(each) for row in rows for each in row) == sorted(map(id, examples))
    assert widths == sorted(widths, reverse=True) and widths[0] == lengths.max()
    assert sum(widths) > 0.95 * len(rows) * widths[0]
