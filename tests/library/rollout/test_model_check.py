import math
from contextlib import nullcontext
from copy import deepcopy
from pathlib import Path

import pytest
import torch
from checkpoint_kinds import model_with_tower
from rollout_builders import VOCABULARY, generate, requests, small_engine
from transformers import AutoConfig, AutoModelForCausalLM, PreTrainedModel

from p2pdiloco.errors import UserError
from p2pdiloco.models.adapters import add_adapter
from p2pdiloco.models.checkpoint import load_checkpoint
from p2pdiloco.models.presets import cast
from p2pdiloco.models.towers import drop_towers
from p2pdiloco.rollout import model_check, packed
from p2pdiloco.rollout.engine import Engine, Limits
from p2pdiloco.rollout.model_check import plain_logits
from p2pdiloco.rollout.packed import num_positions
from p2pdiloco.rollout.sampling import Sampling
from p2pdiloco.rollout.suffix import SuffixDrafter
from p2pdiloco.spec import AdapterSpec

SIZES = {
    "vocab_size": VOCABULARY,
    "hidden_size": 32,
    "intermediate_size": 32,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "max_position_embeddings": 128,
    "initializer_range": 0.2,
    "bos_token_id": None,
    "eos_token_id": None,
    "pad_token_id": None,
}
GROUPED = {"num_key_value_heads": 2, "head_dim": 8}
WINDOW = GROUPED | {"sliding_window": 44}
"""Longer than the check at the start, shorter than the sequences here."""
MIXED = WINDOW | {"layer_types": ["sliding_attention", "full_attention"]}
EXPERTS = {"num_experts_per_tok": 2, "moe_intermediate_size": 16}
RIGHT = {
    "gemma2": MIXED | {"attn_logit_softcapping": 0.5},
    "gemma3_text": MIXED,
    "gpt2": {},
    "gpt_neox": {},
    "mistral": WINDOW | {"sliding_window": 5},
    "mixtral": WINDOW | EXPERTS | {"num_local_experts": 4},
    "phi3": WINDOW,
    "qwen2": MIXED | {"use_sliding_window": True},
    "qwen2_moe": MIXED
    | EXPERTS
    | {"use_sliding_window": True, "num_experts": 4, "shared_expert_intermediate_size": 16},
    "qwen3": MIXED | {"use_sliding_window": True},
    "qwen3_moe": GROUPED | EXPERTS | {"num_experts": 4},
}
REFUSED = {
    "falcon": {},
    "lfm2": GROUPED | {"layer_types": ["conv", "full_attention"]},
    "qwen3_5_text": GROUPED | {"layer_types": ["linear_attention", "full_attention"]},
    "stablelm": GROUPED,
}
OTHERS = {
    "bloom": {},
    "cohere2": MIXED,
    "exaone4": MIXED,
    "glm4_moe": GROUPED | EXPERTS | {"n_routed_experts": 4},
    "gpt_bigcode": {},
    "gpt_oss": MIXED | {"num_local_experts": 4, "num_experts_per_tok": 2},
    "gptj": {"rotary_dim": 4},
    "lfm3": GROUPED | {"layer_types": ["conv", "full_attention"]},
    "qwen4_text": GROUPED | {"layer_types": ["linear_attention", "indexed_attention"]},
    "granite": GROUPED,
    "granitemoe": GROUPED | {"num_local_experts": 4},
    "llama4_text": GROUPED | {"intermediate_size_mlp": 16, "num_local_experts": 2},
    "mamba": {},
    "mpt": {},
    "olmo2": GROUPED,
    "olmo3": MIXED,
    "olmoe": WINDOW | {"num_experts": 4, "num_experts_per_tok": 2},
    "opt": {"ffn_dim": 32},
    "phi": GROUPED,
    "smollm3": GROUPED,
    "starcoder2": WINDOW,
}


def model_of(model_type: str, options: dict[str, object]) -> PreTrainedModel:
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        config = AutoConfig.for_model(model_type, **deepcopy(SIZES | options))
        model: PreTrainedModel = AutoModelForCausalLM.from_config(
            config, attn_implementation="eager"
        )
    return model.eval()


@torch.no_grad()
def assert_generates_as_the_unmodified(model: PreTrainedModel) -> None:
    unmodified = deepcopy(model)
    engine = small_engine(model, drafter=SuffixDrafter(), chunk_tokens=40)
    greedy = [Sampling(temperature=0.0)]
    wanted = requests(3, num_tokens=8, prompt_tokens=28, shared_tokens=20, samplings=greedy)
    answers = generate(engine, wanted)
    for request in wanted:
        answer = answers[request.id]
        tokens = [*request.prompt, *(token.token for token in answer[:-1])]
        logits_TV = plain_logits(unmodified, tokens)
        best = logits_TV[-len(answer) :].log_softmax(dim=1).max(dim=1)
        assert [token.token for token in answer] == best.indices.tolist()
        assert [token.logprob for token in answer] == pytest.approx(best.values.tolist(), abs=1e-4)


@pytest.mark.parametrize("model_type", RIGHT)
def test_windows_soft_caps_and_experts_are_computed_right(
    model_type: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(packed, "QUERIES_AT_ONCE", 25)
    assert_generates_as_the_unmodified(model_of(model_type, RIGHT[model_type]))


@pytest.mark.parametrize("model_type", ["gemma3", "mistral3", "qwen3_vl", "gemma4"])
def test_a_checkpoint_with_a_vision_tower_generates_as_its_text_model(model_type: str) -> None:
    model = model_with_tower(model_type).eval()
    drop_towers(model)
    assert_generates_as_the_unmodified(model)


def test_layers_may_differ_in_their_heads_and_share_their_keys() -> None:
    options = WINDOW | {
        "num_hidden_layers": 4,
        "layer_types": ["sliding_attention", "full_attention"] * 2,
        "num_kv_shared_layers": 2,
        "global_head_dim": 16,
        "num_global_key_value_heads": 1,
        "attention_k_eq_v": True,
        "vocab_size_per_layer_input": VOCABULARY,
        "hidden_size_per_layer_input": 8,
    }
    assert_generates_as_the_unmodified(model_of("gemma4_text", options))


@pytest.mark.parametrize("spread", [0.02, 0.2])
@pytest.mark.parametrize("model_type", REFUSED)
def test_a_model_whose_context_would_be_lost_is_refused(model_type: str, spread: float) -> None:
    model = model_of(model_type, REFUSED[model_type] | {"initializer_range": spread})
    with pytest.raises(UserError, match=f"cannot generate with this {type(model).__name__}"):
        small_engine(model)


def engine_in(model: PreTrainedModel, dtype: torch.dtype) -> Engine:
    cast(model, dtype)
    return Engine(model, Limits(), lambda: 0.0, drafter=SuffixDrafter())


@torch.no_grad()
def assert_nearly_as(engine: Engine, unmodified: PreTrainedModel, nats: float) -> None:
    [request] = requests(1, num_tokens=16, samplings=[Sampling()])
    answer = generate(engine, [request])[request.id]
    tokens = [*request.prompt, *(token.token for token in answer)]
    logprobs_TV = plain_logits(unmodified, tokens[:-1])[-16:].log_softmax(dim=1)
    errors = [abs(t.logprob - row[t.token]) for t, row in zip(answer, logprobs_TV, strict=True)]
    assert sum(errors) / 16 < nats


@pytest.mark.parametrize("model_type", RIGHT)
def test_the_same_models_generate_in_bf16(model_type: str) -> None:
    model, unmodified = (model_of(model_type, RIGHT[model_type]) for _ in range(2))
    assert_nearly_as(engine_in(model, torch.bfloat16), unmodified, 0.1)


@pytest.mark.parametrize("model_type", REFUSED)
def test_bf16_does_not_hide_a_lost_context(model_type: str) -> None:
    model = model_of(model_type, REFUSED[model_type] | {"initializer_range": 0.02})
    with pytest.raises(UserError, match="cannot generate with this"):
        engine_in(model, torch.bfloat16)


@pytest.mark.filterwarnings("ignore")
def test_a_base_in_4_bits_generates_as_it_is(tmp_path: Path) -> None:
    pytest.importorskip("bitsandbytes")
    sizes = {"hidden_size": 64, "intermediate_size": 64}
    model_of("llama", sizes).save_pretrained(tmp_path)
    model, unmodified = (load_checkpoint(str(tmp_path), "4bit").eval() for _ in range(2))
    add_adapter(model, AdapterSpec(), seed=0)
    assert_nearly_as(engine_in(model, torch.float32), unmodified, 0.01)
    assert any(each.dtype == torch.uint8 for each in model.parameters())


@pytest.mark.exhaustive
@pytest.mark.parametrize("model_type", OTHERS)
def test_any_architecture_is_right_or_refused(model_type: str) -> None:
    model = model_of(model_type, OTHERS[model_type])
    try:
        assert_generates_as_the_unmodified(model)
    except UserError as error:
        assert "choose another architecture" in str(error)


def test_longrope_is_served_only_where_it_does_not_depend_on_the_batch() -> None:
    rope = {"rope_type": "longrope", "short_factor": [1.0] * 4, "long_factor": [2.0] * 4}
    options = GROUPED | {"rope_parameters": rope, "original_max_position_embeddings": 64}
    assert num_positions(model_of("phi3", options)) == 64


@pytest.mark.parametrize(
    ("dtype", "errors", "passes"),
    [
        (torch.bfloat16, [1.0], True),
        (torch.float16, [1.0], True),
        (torch.bfloat16, [1.0, 1.0], False),
        (torch.float16, [math.nan], False),
        (torch.float16, [math.inf], False),
        (torch.float32, [1.0], False),
    ],
    ids=str,
)
def test_one_position_may_differ_in_16_bits_by_a_finite_amount(
    dtype: torch.dtype, errors: list[float], passes: bool
) -> None:
    wanted_TV = torch.ones(5, VOCABULARY, dtype=dtype)
    got_TV = wanted_TV.clone()
    got_TV[: len(errors), 0] += torch.tensor(errors)
    with nullcontext() if passes else pytest.raises(UserError, match="differ from those of"):
        model_check.require_same(model_of("llama", {}).to(dtype), wanted_TV, got_TV)
