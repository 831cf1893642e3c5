"""Mixtures of experts train as in transformers, and an expert without tokens comes to no harm."""

import copy
from typing import Any

import numpy as np
import pytest
import torch
from torch.nn.utils.rnn import pad_sequence

from benchmarks.harness.model_measures import total_loss
from p2pdiloco.data.records import Example
from p2pdiloco.learn import muon
from p2pdiloco.learn.inner_optimizer import InnerOptimizer, hidden_matrix_names
from p2pdiloco.learn.loss import target_loss
from p2pdiloco.models.adapters import add_adapter
from p2pdiloco.models.experts import ExpertCounter
from p2pdiloco.models.presets import build_model, num_parameters, trained_parameters
from p2pdiloco.spec import AdapterSpec, InnerSpec, ModelSpec

NUM_EXPERTS = 4
SHARED = {
    "vocab_size": 32,
    "hidden_size": 16,
    "intermediate_size": 16,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "num_key_value_heads": 2,
    "num_experts_per_tok": 2,
    "initializer_range": 0.3,
    "router_aux_loss_coef": 0.5,
    "pad_token_id": None,
    "bos_token_id": None,
    "eos_token_id": None,
}
QWEN = {"num_experts": NUM_EXPERTS, "moe_intermediate_size": 8}
ARCHITECTURES: dict[str, dict[str, Any]] = {
    "mixtral": {"num_local_experts": NUM_EXPERTS},
    "qwen2_moe": QWEN | {"shared_expert_intermediate_size": 8},
    "qwen3_moe": QWEN,
    "olmoe": {"num_experts": NUM_EXPERTS},
    "granitemoe": {"num_local_experts": NUM_EXPERTS},
    "gpt_oss": {"num_local_experts": NUM_EXPERTS, "head_dim": 8},
    "deepseek_v3": {
        "n_routed_experts": NUM_EXPERTS,
        "moe_intermediate_size": 8,
        "first_k_dense_replace": 0,
        "n_group": 1,
        "topk_group": 1,
        **dict.fromkeys(("q_lora_rank", "kv_lora_rank", "v_head_dim"), 8),
        **dict.fromkeys(("qk_rope_head_dim", "qk_nope_head_dim"), 4),
    },
}
EXAMPLES = [
    Example(np.random.default_rng(length).integers(32, size=length), np.arange(length) > 1)
    for length in (12, 7, 4)
]


def mixture(model_type: str = "qwen3_moe", **changes: Any) -> Any:
    config = {"model_type": model_type, **SHARED, **ARCHITECTURES[model_type], **changes}
    return build_model(ModelSpec(config=config), 0, 16)


def loss_of_transformers(model: Any, *, balances: bool = True) -> torch.Tensor:
    """An example's last token predicts nothing, so it is masked like the padding."""
    tokens = [torch.tensor(each.tokens) for each in EXAMPLES]
    labels = [torch.tensor(np.where(each.is_target, each.tokens, -100)) for each in EXAMPLES]
    masks = [(torch.arange(len(each)) < len(each) - 1).long() for each in tokens]
    return model(
        input_ids=pad_sequence(tokens, batch_first=True),
        labels=pad_sequence(labels, batch_first=True, padding_value=-100),
        attention_mask=pad_sequence(masks, batch_first=True),
        output_router_logits=balances,
    ).loss


def gradient(model: Any, loss: torch.Tensor) -> torch.Tensor:
    parts = torch.autograd.grad(loss, list(trained_parameters(model).values()))
    return torch.cat([part.flatten() for part in parts])


@pytest.mark.parametrize("way", ["plain", "checkpointing", "lora"])
@pytest.mark.parametrize("model_type", ARCHITECTURES)
def test_loss_and_gradient_are_those_of_transformers(model_type: str, way: str) -> None:
    model = mixture(model_type)
    if way == "lora":
        add_adapter(model, AdapterSpec(rank=2), 0)
    expected, plain = loss_of_transformers(model), loss_of_transformers(model, balances=False)
    expected_gradient = gradient(model, expected)
    if way == "checkpointing":
        model.activation_checkpointing_enable()
    loss = target_loss(model, EXAMPLES)
    assert loss.item() == pytest.approx(expected.item(), rel=1e-5)
    torch.testing.assert_close(gradient(model, loss), expected_gradient, rtol=1e-3, atol=1e-5)
    assert (loss > plain + 0.5) == (model_type != "deepseek_v3")


def test_the_held_out_loss_is_pure_cross_entropy() -> None:
    without, strong = (mixture(router_aux_loss_coef=each) for each in (0.0, 10.0))
    assert total_loss(strong, EXAMPLES) == total_loss(without, EXAMPLES)


def test_a_token_of_the_preset_uses_about_as_many_parameters_as_tiny_has() -> None:
    model: Any = build_model(ModelSpec(preset="tiny-moe"), 0, 16)
    experts = sum(p.numel() for name, p in model.named_parameters() if ".experts." in name)
    unused = experts * (1 - model.config.num_experts_per_tok / model.config.num_experts)
    assert round(num_parameters(model), -4) == 3_070_000
    assert round(num_parameters(model) - unused, -4) == 1_040_000


@pytest.mark.parametrize("model_type", ARCHITECTURES)
def test_muon_takes_the_experts_and_leaves_routers_and_biases_to_adam(model_type: str) -> None:
    names = hidden_matrix_names(mixture(model_type))
    assert sum(name.endswith(("experts.gate_up_proj", "experts.down_proj")) for name in names) == 4
    assert not [name for name in names if name.endswith(("router.weight", ".gate.weight", "bias"))]


@pytest.mark.parametrize(("is_native", "tolerance"), [(False, 1e-4), (True, 0.05)])
def test_muon_moves_each_expert_as_it_would_a_matrix_of_its_own(
    is_native: bool, tolerance: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(muon, "has_native_bf16", lambda _: is_native)
    monkeypatch.setattr(muon, "_BF16_VALUES_MIN", 0)
    monkeypatch.setattr(muon, "_BATCH_VALUES_MAX", 400)
    generator = torch.Generator().manual_seed(0)
    start = torch.randn(3, 24, 8, generator=generator)
    stack = torch.nn.Parameter(start.clone())
    matrices = [torch.nn.Parameter(each.clone()) for each in start]
    together = muon.Muon([stack], 0.02, 0.1)
    apart = muon.Muon(matrices, 0.02, 0.1)
    for _ in range(3):
        scales = torch.tensor([1, 1e-2, 1e-4])[:, None, None]
        stack.grad = scales * torch.randn(start.shape, generator=generator)
        for matrix, grad in zip(matrices, stack.grad, strict=True):
            matrix.grad = grad.clone()
        together.step()
        apart.step()
    for ours, theirs, before in zip(stack, matrices, start, strict=True):
        assert (ours - theirs).norm() < tolerance * (theirs - before).norm()


def train(model: Any, optimizer: InnerOptimizer, num_steps: int) -> None:
    for _ in range(num_steps):
        optimizer.zero_grad()
        target_loss(model, EXAMPLES).backward()
        optimizer.step(optimizer.spec.learning_rate)


def shun(model: Any, experts: list[int], bias: float = -1e4) -> None:
    """The routers of a gpt_oss have a bias, which can keep all tokens from an expert."""
    with torch.no_grad():
        for layer in model.model.layers:
            layer.mlp.router.bias[experts] = bias


def test_under_muon_an_expert_without_tokens_stays_as_it_is_and_learns_again_later() -> None:
    model = mixture("gpt_oss")
    optimizer = InnerOptimizer(model, InnerSpec(optimizer="muon"), torch.device("cpu"))
    stack = model.model.layers[0].mlp.experts.down_proj
    train(model, optimizer, 2)
    shun(model, [0])
    before = stack.detach().clone()
    train(model, optimizer, 5)
    assert [torch.equal(*pair) for pair in zip(stack, before, strict=True)] == [1, 0, 0, 0]
    shun(model, [0], bias=1.0)
    train(model, optimizer, 1)
    assert not torch.equal(stack[0], before[0])
    assert all(each.isfinite().all() for each in model.parameters())


def test_under_adam_an_expert_without_tokens_comes_to_rest() -> None:
    model, spec = mixture("gpt_oss", num_hidden_layers=1), InnerSpec(weight_decay=0.0)
    optimizer = InnerOptimizer(model, spec, torch.device("cpu"))
    stack = model.model.layers[0].mlp.experts.down_proj
    train(model, optimizer, 2)
    shun(model, [0])
    train(model, optimizer, 1)
    for _ in range(100):
        before = stack.detach().clone()
        optimizer.step(spec.learning_rate)
    assert (stack - before)[0].abs().max() < 1e-3 * spec.learning_rate
    assert all(each.isfinite().all() for each in model.parameters())


def test_the_moments_of_stacks_survive_a_restart() -> None:
    model, spec = mixture(), InnerSpec(optimizer="muon")
    optimizer = InnerOptimizer(model, spec, torch.device("cpu"))
    train(model, optimizer, 2)
    twin = copy.deepcopy(model)
    restarted = InnerOptimizer(twin, spec, torch.device("cpu"))
    restarted.restore(copy.deepcopy(optimizer.state()))
    train(model, optimizer, 1)
    train(twin, restarted, 1)
    assert all(map(torch.equal, model.parameters(), twin.parameters(), strict=True))


@pytest.mark.parametrize("model_type", ARCHITECTURES)
def test_the_load_counts_the_tokens_of_training_without_padding(model_type: str) -> None:
    model = mixture(model_type)
    counter = ExpertCounter(model)
    target_loss(model, EXAMPLES)
    together = counter.take()
    for each in EXAMPLES:
        target_loss(model, [each])
    total_loss(model, EXAMPLES)
    assert counter.take() == together
    num_choices = 2 * sum(len(each.tokens) - 1 for each in EXAMPLES)
    assert [(len(row), sum(row)) for row in together.values()] == [(NUM_EXPERTS, num_choices)] * 2


def test_checkpointing_and_an_adapter_leave_the_shares_as_they_are() -> None:
    plain, adapted = mixture(), mixture()
    add_adapter(adapted, AdapterSpec(rank=2), 0)
    adapted.activation_checkpointing_enable()
    shares = []
    for model in plain, adapted:
        counter = ExpertCounter(model)
        target_loss(model, EXAMPLES).backward()
        shares.append([[n / sum(row) for n in row] for row in counter.take().values()])
    assert shares[0] == shares[1] != []
