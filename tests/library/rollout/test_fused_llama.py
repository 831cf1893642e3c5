"""The fused pass gives transformers' logits, and leaves other models to the ordinary pass."""

from pathlib import Path

import pytest
import torch
from fused_models import (
    ADAPTER,
    FAMILIES,
    assert_follows_merges,
    decoded,
    fused,
    learner_of,
    merged_weights,
    policy_of,
    random_model,
)
from peft import IA3Config, LoraConfig, PeftConfig, get_peft_model
from rollout_builders import generate, requests, small_engine, tokens_by_the_rule, tokens_of
from torch import Tensor
from transformers import PreTrainedModel

from p2pdiloco.models.adapters import add_adapter
from p2pdiloco.models.memory.fit import Precision
from p2pdiloco.rollout import fused_llama
from p2pdiloco.rollout.backend import overwrite_weights
from p2pdiloco.rollout.cache import Rows
from p2pdiloco.rollout.engine import Engine
from p2pdiloco.rollout.fused_llama import FusedLlama, fused_pass
from p2pdiloco.rollout.packed import Segment

PRECISIONS = ("float32", "bf16", "4bit")


@pytest.mark.slow
@pytest.mark.parametrize("precision", PRECISIONS)
@pytest.mark.parametrize("family", FAMILIES)
def test_an_adapter_has_transformers_logits_after_each_merge(
    family: str, precision: Precision, tmp_path: Path
) -> None:
    assert_follows_merges(learner_of(family, precision, "cpu", tmp_path), precision)


@pytest.mark.parametrize("large", [1, fused_llama.LARGE])
@pytest.mark.parametrize("family", FAMILIES)
def test_so_has_a_model_whose_weights_are_all_trained(
    family: str, large: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fused_llama, "LARGE", large)
    assert_follows_merges(random_model(family), "float32")


@pytest.mark.parametrize(
    "targets", [("v_proj", "up_proj"), ("q_proj", "v_proj"), ("lm_head", "embed_tokens")]
)
def test_an_adapter_may_have_any_targets(targets: tuple[str, ...]) -> None:
    model = random_model("qwen3")
    add_adapter(model, ADAPTER.model_copy(update={"targets": targets}), seed=0)
    assert_follows_merges(model, "float32")


def test_the_layers_of_an_adapter_may_differ_in_rank_and_scale() -> None:
    model = random_model("qwen3")
    patterns = {"rank_pattern": {"k_proj": 2}, "alpha_pattern": {"v_proj": 3}}
    get_peft_model(model, LoraConfig(target_modules="all-linear", **patterns))
    assert_follows_merges(model, "float32")


def test_a_rank_stabilized_adapter_has_its_own_scale() -> None:
    model = random_model("mistral")
    get_peft_model(model, LoraConfig(target_modules="all-linear", use_rslora=True))
    assert_follows_merges(model, "float32")


@pytest.mark.parametrize(
    ("family", "scaling"),
    [
        ("llama", {"rope_type": "llama3", "low_freq_factor": 1.0, "high_freq_factor": 4.0}),
        ("qwen3", {"rope_type": "yarn"}),
    ],
)
def test_positions_may_be_scaled(family: str, scaling: dict[str, object]) -> None:
    rope = {"rope_theta": 1e4, "factor": 4.0, "original_max_position_embeddings": 16} | scaling
    model = random_model(family, rope_parameters=rope, max_position_embeddings=64)
    assert_follows_merges(model, "float32")


def assert_generates_as(engine: Engine, model: PreTrainedModel) -> None:
    wanted = requests(2, num_tokens=8)
    expected = {r.id: [c.token for c in tokens_by_the_rule(model, r)] for r in wanted}
    assert tokens_of(generate(engine, wanted)) == expected


@pytest.mark.parametrize("family", FAMILIES)
def test_an_engine_takes_the_fused_pass_and_follows_a_swap(family: str, tmp_path: Path) -> None:
    learner = learner_of(family, "4bit", "cpu", tmp_path)
    engine = small_engine(policy_of(learner, "4bit"))
    assert engine.is_fused
    weights = merged_weights(learner, seed=1)
    engine.swap(weights, version=1)
    learnt = policy_of(learner, "4bit")
    overwrite_weights(learnt, weights)
    assert_generates_as(engine, learnt)


def test_an_engine_takes_the_ordinary_pass_if_the_fused_one_fails_the_check() -> None:
    model, unmodified = random_model("qwen3"), random_model("qwen3")
    for each in (model, unmodified):
        each.model.layers[0].mlp.act_fn = torch.nn.ReLU()
    engine = small_engine(model)
    assert not engine.is_fused
    assert_generates_as(engine, unmodified)


def held_bytes(*holders: object) -> int:
    """Returns the memory of all tensors that the objects refer to."""
    storages = {}
    seen = set()
    waiting = list(holders)
    while waiting:
        each = waiting.pop()
        if id(each) in seen or isinstance(each, type):
            continue
        seen.add(id(each))
        if isinstance(each, Tensor):
            storages[each.untyped_storage().data_ptr()] = each.untyped_storage().nbytes()
        elif isinstance(each, list | tuple | dict):
            waiting += each.values() if isinstance(each, dict) else each
        else:
            waiting += getattr(each, "__dict__", {}).values()
    return sum(storages.values())


@pytest.mark.parametrize("precision", PRECISIONS)
def test_the_pass_adds_no_memory_to_that_of_learner_and_policy(
    precision: Precision, tmp_path: Path
) -> None:
    learner = learner_of("qwen3", precision, "cpu", tmp_path)
    policy = policy_of(learner, precision)
    before = held_bytes(learner, policy)
    passing = fused(policy)
    decoded(policy, passing)
    assert held_bytes(learner, policy, passing) == before


def test_weights_that_are_joined_are_held_once() -> None:
    model = random_model("qwen2")
    before = held_bytes(model)
    assert held_bytes(model, fused(model)) == before


def test_only_the_wanted_logits_are_returned() -> None:
    model = random_model("qwen3")
    passing = fused(model)
    rows = Rows(model)
    rows.resize(1, 64)
    segments = [Segment(0, 0, range(9))]
    logits_TV = passing(segments, rows, range(9))
    torch.testing.assert_close(passing(segments, rows, [2, 8]), logits_TV[[2, 8]])
    assert len(passing(segments, rows, [])) == 0


@pytest.mark.parametrize("family", FAMILIES)
def test_the_families_have_a_fused_pass_only_with_their_usual_activation(family: str) -> None:
    assert isinstance(fused_pass(random_model(family)), FusedLlama)
    assert fused_pass(random_model(family, hidden_act="gelu")) is None


@pytest.mark.parametrize("family", ["gemma", "granite", "ministral3"])
def test_families_with_the_same_modules_and_other_math_have_none(family: str) -> None:
    assert fused_pass(random_model(family, hidden_act="silu", pad_token_id=None)) is None


@pytest.mark.filterwarnings("ignore:`lora_bias=True` was passed")
@pytest.mark.parametrize(
    "adapter",
    [
        LoraConfig(use_dora=True),
        LoraConfig(lora_bias=True),
        LoraConfig(modules_to_save=["norm"]),
        IA3Config(),
    ],
)
def test_other_adapters_have_none(adapter: PeftConfig) -> None:
    model = random_model("llama")
    get_peft_model(model, adapter)
    assert fused_pass(model) is None


def test_an_adapter_in_another_type_than_its_base_has_none(tmp_path: Path) -> None:
    assert fused_pass(learner_of("qwen3", "bf16", "cpu", tmp_path)) is None
