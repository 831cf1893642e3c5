"""The loss in chunks is that of the whole logits, which never exist."""

from typing import Any

import numpy as np
import pytest
import torch
from tiny_checkpoint import SIZES, tiny_model
from torch.nn.functional import cross_entropy as plain_cross_entropy

from benchmarks.harness.model_measures import held_out_loss, total_loss
from p2pdiloco.data.records import Example
from p2pdiloco.learn import cross_entropy
from p2pdiloco.learn.cross_entropy import head_of
from p2pdiloco.learn.loss import target_loss
from p2pdiloco.learn.text import ByteTokenizer, split_text
from p2pdiloco.models.adapters import add_adapter
from p2pdiloco.models.presets import trained_parameters
from p2pdiloco.spec import AdapterSpec

CHUNK_TOKENS = 7
EXAMPLES = [
    Example(np.random.default_rng(length).integers(300, size=length), np.arange(length) >= prompt)
    for length, prompt in [(9, 8), (30, 3), (17, 12)]
]
HEADS: dict[str, dict[str, Any]] = {
    "llama": {"tie_word_embeddings": True},
    "phi": {},  # a bias
    "gemma2": {"final_logit_softcapping": 0.1, "head_dim": 8},
    "cohere": {"logit_scale": 4.0},
    "granite": {"logits_scaling": 8.0},
}


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cross_entropy, "LOGIT_CHUNK_VALUES", CHUNK_TOKENS * SIZES["vocab_size"])


def whole_loss(model: Any) -> torch.Tensor:
    logits = [model(torch.tensor(e.tokens[None, :-1])).logits[0, e.is_target[1:]] for e in EXAMPLES]
    targets = np.concatenate([e.tokens[1:][e.is_target[1:]] for e in EXAMPLES])
    return plain_cross_entropy(torch.cat(logits).float(), torch.tensor(targets))


def gradient(model: Any, loss: torch.Tensor) -> torch.Tensor:
    parts = torch.autograd.grad(3 * loss, list(trained_parameters(model).values()))
    return torch.cat([part.flatten() for part in parts])


def tokens_at_the_head(model: Any) -> list[int]:
    assert head_of(model)
    seen: list[int] = []
    head = model.get_output_embeddings()
    head.register_forward_hook(lambda _m, _i, logits: seen.append(logits.shape[:-1].numel()))
    return seen


def assert_same_in_chunks(model: Any, tolerance: float = 1e-5) -> None:
    expected = whole_loss(model)
    seen = tokens_at_the_head(model)
    loss = target_loss(model, EXAMPLES)
    ours, theirs = gradient(model, loss), gradient(model, expected)
    assert loss.item() == pytest.approx(expected.item(), rel=tolerance)
    assert (ours - theirs).norm() < tolerance * theirs.norm()
    assert max(seen) == CHUNK_TOKENS


@pytest.mark.parametrize("model_type", HEADS)
def test_loss_and_gradient_are_those_of_the_whole_logits(model_type: str) -> None:
    assert_same_in_chunks(tiny_model(model_type, **HEADS[model_type]))


def test_only_targets_get_logits() -> None:
    model = tiny_model()
    seen = tokens_at_the_head(model)
    target_loss(model, EXAMPLES)
    by_the_model, *chunks = seen
    assert by_the_model == 1  # transformers cannot skip the head altogether.
    assert sum(chunks) == sum(example.is_target.sum() for example in EXAMPLES)


@pytest.mark.parametrize("targets", [(), ("lm_head",), ("lm_head", "q_proj")])
def test_an_adapter_learns_the_same_also_on_the_head(targets: tuple[str, ...]) -> None:
    model = tiny_model()
    target_loss(model, EXAMPLES)  # of the head before it is adapted
    add_adapter(model, AdapterSpec(rank=2, targets=targets), 0)
    assert_same_in_chunks(model)


@pytest.mark.parametrize("has_adapter", [False, True])
def test_autocast_only_rounds(has_adapter: bool) -> None:
    model = tiny_model(tie_word_embeddings=True)
    if has_adapter:
        add_adapter(model.bfloat16(), AdapterSpec(rank=2), 0)
    with torch.autocast("cpu", torch.bfloat16):
        assert_same_in_chunks(model, tolerance=0.02)


def test_the_probe_of_the_head_leaves_no_casts_for_autocast_to_keep() -> None:
    """Older torch reuses them in the step, although they have no gradient."""
    model, is_cast = tiny_model(), []
    model.register_forward_pre_hook(lambda *_: is_cast.append(torch.is_autocast_enabled("cpu")))
    with torch.autocast("cpu", torch.bfloat16):
        assert head_of(model)
    assert is_cast == [False]


def test_evaluation_is_in_chunks_too(monkeypatch: pytest.MonkeyPatch) -> None:
    model, text = tiny_model(), split_text(bytes(range(251)) * 1000, ByteTokenizer())
    seen = tokens_at_the_head(model)
    chunked = total_loss(model, EXAMPLES), held_out_loss(model, text, 16)
    assert max(seen) == CHUNK_TOKENS
    monkeypatch.undo()
    assert chunked == pytest.approx((total_loss(model, EXAMPLES), held_out_loss(model, text, 16)))


def test_logits_of_an_unknown_form_stay_whole() -> None:
    def forbid_a_token(_model: object, _inputs: object, output: Any) -> None:
        output.logits = output.logits.index_fill(-1, torch.tensor([310]), -1e4)

    model = tiny_model()
    model.register_forward_hook(forbid_a_token)
    assert head_of(model) is None
    assert target_loss(model, EXAMPLES).item() == pytest.approx(whole_loss(model).item())
