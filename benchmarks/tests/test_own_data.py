"""The benchmark of members' own data trains as the product does, and reports the worst member."""

from pathlib import Path

import numpy as np
import pytest
import torch
from transformers import LlamaConfig, LlamaForCausalLM

from benchmarks.convergence.own_data import gap
from benchmarks.convergence.own_data_cells import CELLS
from benchmarks.convergence.small_llama_loop import SmallLlamaLoop
from p2pdiloco.data.records import Example
from p2pdiloco.data.sharding.stream import ShardStream
from p2pdiloco.learn.inner_loop import InnerLoop
from p2pdiloco.models.adapters import add_adapter
from p2pdiloco.models.presets import trained_parameters
from p2pdiloco.optim.fragments import plan_fragments
from p2pdiloco.spec import AdapterSpec, InnerSpec


def gradient_of(loop: type[InnerLoop], folder: Path) -> torch.Tensor:
    torch.manual_seed(0)
    config = LlamaConfig(
        vocab_size=64,
        hidden_size=32,
        intermediate_size=48,
        num_hidden_layers=2,
        num_attention_heads=2,
    )
    model = LlamaForCausalLM(config)
    add_adapter(model, AdapterSpec(), 0)
    parameters = trained_parameters(model)
    for each in parameters.values():
        torch.nn.init.normal_(each, std=0.1)
    fragments = plan_fragments({name: tuple(p.shape) for name, p in parameters.items()}, 1, ())
    rng = np.random.default_rng(0)
    rows = [[Example(rng.integers(64, size=n), np.arange(n) > 3)] for n in (12, 9, 6)]
    loop(model, ShardStream(folder, 1, 0, "a"), InnerSpec(), fragments)._accumulate(rows)
    return torch.cat([p.grad.flatten() for p in parameters.values() if p.grad is not None])


def test_the_fast_pass_has_the_gradient_of_the_product(tmp_path: Path) -> None:
    expected = gradient_of(InnerLoop, tmp_path)
    assert (gradient_of(SmallLlamaLoop, tmp_path) - expected).norm() < 1e-4 * expected.norm()


def test_the_gain_of_one_member_does_not_hide_the_loss_of_another() -> None:
    assert gap({"loss": [0.1, 0.5]}, {"loss": [0.9, 0.2]}) == pytest.approx(0.3)


def test_a_member_is_away_only_during_its_absence() -> None:
    assert [3 in CELLS["returns"].present_at(time) for time in (0, 1, 2)] == [True, False, True]
    assert 3 not in CELLS["leaves"].present_at(1000)
