"""Trees, chunks and checkpoints change neither log-probabilities nor gradients."""

import pytest
import torch
from rl_builders import token_logprobs
from tiny_checkpoint import tiny_model

from p2pdiloco.learn.shortcuts import objection_to_trees
from p2pdiloco.tasks.rl import gradient as logprobs
from p2pdiloco.tasks.rl.gradient import generated_logprobs

PROMPT = list(range(10, 22))
ROWS = [[*PROMPT, 5, 6, 7, 30, 8], [*PROMPT, 5, 6, 9, 0, 0], [*PROMPT, 4, 0, 0, 0, 0]]
GENERATED = [[1, 1, 1, 0, 1], [1, 1, 1, 0, 0], [1, 0, 0, 0, 0]]
TOKENS_BT = torch.tensor(ROWS)
MASK_BT = torch.tensor([[0.0] * len(PROMPT) + row for row in GENERATED])


def gradient(model: torch.nn.Module, logprobs_BT: torch.Tensor) -> torch.Tensor:
    weighted = (logprobs_BT * torch.tensor([[1.0], [-2.0], [0.5]])).sum()
    gradients = torch.autograd.grad(weighted, list(model.parameters()))
    return torch.cat([each.flatten() for each in gradients])


@pytest.mark.parametrize("head_positions", [2, 256])
@pytest.mark.parametrize("checkpoints", [False, True])
@pytest.mark.parametrize(
    ("model_type", "options"),
    [
        ("llama", {}),
        ("gpt2", {}),
        ("mistral", {"sliding_window": 8}),
        ("gemma2", {"final_logit_softcapping": 0.5, "head_dim": 16}),
        ("bloom", {}),
        ("mixtral", {"num_local_experts": 4, "output_router_logits": True}),
    ],
)
def test_they_are_those_of_a_plain_pass(
    monkeypatch: pytest.MonkeyPatch,
    model_type: str,
    options: dict[str, object],
    checkpoints: bool,
    head_positions: int,
) -> None:
    monkeypatch.setattr(logprobs, "HEAD_POSITIONS", head_positions)
    model = tiny_model(model_type, **options).eval()
    plain_BT = token_logprobs(model(input_ids=TOKENS_BT).logits, TOKENS_BT, 0.7) * MASK_BT
    shares = objection_to_trees(model) is None
    ours_BT = generated_logprobs(
        model, TOKENS_BT, MASK_BT, 0.7, shares_prefixes=shares, checkpoints=checkpoints
    )
    torch.testing.assert_close(ours_BT, plain_BT)
    torch.testing.assert_close(
        gradient(model, ours_BT), gradient(model, plain_BT), atol=1e-4, rtol=1e-4
    )


def test_a_shared_prefix_is_computed_once() -> None:
    model, shapes = tiny_model().eval(), []
    assert objection_to_trees(model) is None
    model.get_input_embeddings().register_forward_hook(lambda *call: shapes.append(call[2].shape))
    generated_logprobs(model, TOKENS_BT, MASK_BT, 1.0, shares_prefixes=True)
    assert shapes == [(1, len(PROMPT) + 4, 64)]


def test_a_long_trajectory_keeps_no_logits_and_only_the_inputs_of_its_layers() -> None:
    model, length = tiny_model(max_position_embeddings=2048).eval(), 2048
    tokens_BT, mask_BT = torch.ones(1, length, dtype=torch.int64), torch.ones(1, length)
    mask_BT[0, 0] = 0
    kept: dict[int, int] = {}

    def keep(tensor: torch.Tensor) -> torch.Tensor:
        kept[tensor.untyped_storage().data_ptr()] = tensor.untyped_storage().nbytes()
        return tensor

    with torch.autograd.graph.saved_tensors_hooks(keep, lambda tensor: tensor):
        result = generated_logprobs(model, tokens_BT, mask_BT, 1.0, checkpoints=True)
    assert result.requires_grad
    assert sum(kept.values()) < 8 * length * 64 * 4
