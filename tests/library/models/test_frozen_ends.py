"""An embedding and a head that stay in 16 bits compute as their float32 copies do."""

import copy

import pytest
import torch
from tiny_checkpoint import tiny_model

from p2pdiloco.models import frozen_ends
from p2pdiloco.models.adapters import add_adapter
from p2pdiloco.spec import AdapterSpec


@pytest.mark.parametrize("targets", [(), ("embed_tokens", "lm_head")])
@pytest.mark.parametrize("model_type", ["llama", "phi"])
def test_loss_and_gradients_are_those_of_float32(
    model_type: str, targets: tuple[str, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(frozen_ends, "BLOCK_VALUES", 3000)
    narrow = tiny_model(model_type).bfloat16()
    wide, tokens = copy.deepcopy(narrow).float(), torch.arange(40).view(2, 20)
    frozen_ends.compute_in_float32(narrow)
    assert narrow.lm_head.weight.dtype == torch.bfloat16
    results = []
    for model in (narrow, wide):
        add_adapter(model, AdapterSpec(targets=targets), seed=0)
        trained = [each for each in model.parameters() if each.requires_grad]
        with torch.no_grad():
            for each in trained:
                each.normal_(std=0.1, generator=torch.Generator().manual_seed(0))
        loss = model(tokens, labels=tokens).loss
        results.append((loss, *torch.autograd.grad(loss, trained)))
    torch.testing.assert_close(*results)


@pytest.mark.parametrize("is_tied", [False, True])
def test_only_an_embedding_of_its_own_leaves_the_model(is_tied: bool) -> None:
    model, tokens = tiny_model(tie_word_embeddings=is_tied).eval(), torch.arange(9)[None]
    expected, count = model(tokens).logits, len(list(model.parameters()))
    frozen_ends.keep_embedding_on_host(model)
    assert len(list(model.parameters())) == count - (not is_tied)
    assert torch.equal(model(tokens).logits, expected)
