"""Tiny models of the families that the fused pass serves, loaded as a rollout worker has them."""

from collections.abc import Sequence
from pathlib import Path

import torch
from torch import Tensor
from transformers import AutoConfig, AutoModelForCausalLM, PreTrainedModel

from p2pdiloco.models.adapters import add_adapter
from p2pdiloco.models.checkpoint import load_checkpoint
from p2pdiloco.models.frozen_base.frozen_ends import keep_embedding_on_host
from p2pdiloco.models.hardware.accelerators import float_type, traits_of
from p2pdiloco.models.memory.fit import Precision, product_type
from p2pdiloco.models.presets import trained_parameters
from p2pdiloco.models.sharing import with_own_weights
from p2pdiloco.rollout.backend import overwrite_weights
from p2pdiloco.rollout.cache import Rows
from p2pdiloco.rollout.fused_llama import Pass, fused_pass
from p2pdiloco.rollout.packed import Segment, in_pass_order, prepare
from p2pdiloco.spec import AdapterSpec

SIZES = {
    "vocab_size": 61,
    "hidden_size": 64,
    "intermediate_size": 128,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "head_dim": 32,
    "bos_token_id": None,
    "eos_token_id": None,
}
_ONE_WINDOW = {"use_sliding_window": True, "sliding_window": 5, "max_window_layers": 1}
FAMILIES: dict[str, dict[str, object]] = {
    # Llama's code ignores a window in its config.
    "llama": {"attention_bias": True, "mlp_bias": True, "sliding_window": 5},
    "mistral": {"sliding_window": 5},
    "qwen2": _ONE_WINDOW | {"tie_word_embeddings": True},
    "qwen3": _ONE_WINDOW,
}
ADAPTER = AdapterSpec(rank=4, alpha=12.0)
SEQUENCES = ([*range(40, 0, -1), 5, 9], [1, 2, 3, 6, 7, 8])
_ENDS = ((40, 3), (41, 5), (42, 6))
"""The lengths after each pass: the prompts, a token and a draft, and a token each."""


def random_model(family: str, **changes: object) -> PreTrainedModel:
    """Returns a model in which no bias is zero, and no gain of a normalization is one."""
    config = AutoConfig.for_model(family, **SIZES | FAMILIES.get(family, {}) | changes)
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        model: PreTrainedModel = AutoModelForCausalLM.from_config(config)
        for parameter in model.parameters():
            parameter.data += 0.1 * torch.randn_like(parameter)
    return model.eval()


def learner_of(family: str, precision: Precision, device: str, folder: Path) -> PreTrainedModel:
    random_model(family).save_pretrained(folder)
    model = load_checkpoint(str(folder), precision, device)
    add_adapter(model, ADAPTER, seed=0)
    if precision == "4bit" and device != "cpu":
        keep_embedding_on_host(model)
    return model


def policy_of(learner: PreTrainedModel, precision: Precision) -> PreTrainedModel:
    dtype = float_type(product_type(precision, traits_of(learner.device)))
    return with_own_weights(learner, dtype).eval()


def fused(model: PreTrainedModel) -> Pass:
    prepare(model)
    passing = fused_pass(model)
    assert passing is not None
    return passing


def merged_weights(model: PreTrainedModel, seed: int) -> dict[str, Tensor]:
    """Returns new values of the trained weights, which change the logits a lot."""
    generator = torch.Generator().manual_seed(seed)
    return {
        name: weight.detach().cpu() + 0.05 * torch.randn(weight.shape, generator=generator)
        for name, weight in trained_parameters(model).items()
    }


@torch.inference_mode()
def decoded(model: PreTrainedModel, passing: Pass) -> Tensor:
    """Returns the logits of all tokens of `SEQUENCES`, computed together in several passes."""
    rows = Rows(model)
    rows.resize(len(SEQUENCES), 64)
    logits: list[list[Tensor]] = [[] for _ in SEQUENCES]
    for ends in _ENDS:
        starts = map(len, logits)
        spans = enumerate(zip(starts, ends, strict=True))
        segments = in_pass_order([Segment(r, s, SEQUENCES[r][s:e]) for r, (s, e) in spans])
        owners = [segment.row for segment in segments for _ in segment.tokens]
        for row, logits_V in zip(owners, passing(segments, rows, range(len(owners))), strict=True):
            logits[row].append(logits_V)
    return torch.stack([each for of_row in logits for each in of_row]).float().cpu()


def assert_follows_merges(
    learner: PreTrainedModel, precision: Precision, seeds: Sequence[int] = (1, 2)
) -> None:
    """Checks the fused pass against transformers' own, with new weights for each seed."""
    policy = policy_of(learner, precision)
    unmodified = policy_of(learner, precision)
    passing = fused(policy)
    for seed in seeds:
        before = decoded(policy, passing)
        weights = merged_weights(learner, seed)
        for model in (policy, unmodified):
            overwrite_weights(model, weights)
        wanted = _plain_logits(unmodified)
        allowed = max(1e-5, 4 * torch.finfo(policy.dtype).eps) * wanted.norm()
        assert (decoded(policy, passing) - wanted).norm() < allowed
        assert (before - wanted).norm() > 10 * allowed


@torch.inference_mode()
def _plain_logits(model: PreTrainedModel) -> Tensor:
    inputs = (torch.tensor([tokens], device=model.device) for tokens in SEQUENCES)
    return torch.cat([model(each, use_cache=False).logits[0] for each in inputs]).float().cpu()
