"""A sweep over the vocabulary gives the loss and the gradient of the whole logits."""

from typing import Any

import pytest
import torch
from exact_steps import adapted, chats, loop_of, require_exact_step, transformers_loss
from tiny_checkpoint import tiny_model
from torch.nn.functional import cross_entropy

from benchmarks.harness.families import FAMILIES
from p2pdiloco.learn.cross_entropy import BLOCK_TOKENS, Head, head_of, score_targets
from p2pdiloco.learn.loss import target_loss
from p2pdiloco.models.memory.fit import Fit

EXAMPLES = chats(20, [12, 30, 5, 20])
VOCABULARY = 2 * BLOCK_TOKENS + 1
"""The last block has a single token, and so no rival of that token."""


def frozen_head() -> Any:
    """A head with a scale, and with more rows than the vocabulary. Each row has length 1."""
    torch.manual_seed(0)
    layer = torch.nn.Linear(64, VOCABULARY + 5, bias=False).requires_grad_(False)
    layer.weight /= layer.weight.norm(dim=1, keepdim=True)
    return Head(layer, VOCABULARY, scale=0.5, cap=None)


@pytest.mark.parametrize(
    ("noise", "lead"), [(2, 6), (300, 0), (0, 48)], ids=["unsure", "huge logits", "almost certain"]
)
def test_scores_and_gradients_are_those_of_float64(noise: float, lead: float) -> None:
    head = frozen_head()
    weight = head.layer.weight[:VOCABULARY]
    targets = torch.arange(0, VOCABULARY, 2)
    hidden = (lead * weight[targets] + noise * torch.randn(len(targets), 64)).requires_grad_()
    logits = head.scale * hidden.double() @ weight.double().T
    expected = cross_entropy(logits, targets, reduction="none").float()
    nats, is_likeliest = score_targets(head, hidden, targets)
    factors = torch.randn(len(targets))
    (ours,), (theirs,) = (torch.autograd.grad(each, hidden, factors) for each in (nats, expected))
    assert torch.dist(nats, expected) <= 1e-5 * expected.norm()
    assert torch.dist(ours, theirs) <= 1e-4 * theirs.norm()
    assert torch.equal(is_likeliest, logits.argmax(1) == targets)


def test_a_model_that_has_diverged_has_no_loss_and_no_match() -> None:
    hidden = torch.full((1, 64), torch.nan)
    nats, is_likeliest = score_targets(frozen_head(), hidden, torch.tensor([0]))
    assert nats.isnan().all() and not is_likeliest.any()


@pytest.mark.parametrize(
    ("kind", "config", "targets", "is_streamed"),
    [
        ("llama", {"tie_word_embeddings": True}, (), True),
        ("granite", {"logits_scaling": 8.0}, (), True),
        ("llama", {}, ("lm_head",), False),
        ("llama", {}, None, False),  # no adapter, so the head is trained
        ("phi", {}, (), False),  # a bias
        ("gemma2", {"final_logit_softcapping": 0.1, "head_dim": 8}, (), False),
    ],
)
def test_only_a_frozen_product_is_streamed(
    kind: str, config: dict[str, Any], targets: tuple[str, ...] | None, is_streamed: bool
) -> None:
    model = tiny_model(kind, vocab_size=VOCABULARY, **config)
    if targets is not None:
        adapted(model, targets=targets)
    loop = loop_of(model, EXAMPLES, Fit("float32", 4))
    require_exact_step(loop, transformers_loss(model, EXAMPLES))
    head, num_logits = head_of(model), []
    assert head
    head.layer.register_forward_hook(lambda *call: num_logits.append(call[2].numel()))
    target_loss(model, EXAMPLES)
    assert (sum(num_logits) == 0) == is_streamed


@pytest.mark.exhaustive
@pytest.mark.parametrize("kind", FAMILIES)
def test_each_family_is_exact(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("p2pdiloco.learn.cross_entropy.BLOCK_TOKENS", 100)
    model = adapted(FAMILIES[kind].model())
    loop = loop_of(model, EXAMPLES, Fit("float32", 4))
    require_exact_step(loop, transformers_loss(model, EXAMPLES))
