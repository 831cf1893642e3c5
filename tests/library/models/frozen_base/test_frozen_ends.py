"""An embedding and a head that stay in 16 bits compute as their float32 copies do."""

import copy
from pathlib import Path
from typing import Any

import pytest
import torch
from tiny_checkpoint import tiny_model
from torch.utils._python_dispatch import TorchDispatchMode

from benchmarks.harness.families import FAMILIES
from p2pdiloco.models import checkpoint
from p2pdiloco.models.adapters import add_adapter
from p2pdiloco.models.frozen_base import frozen_ends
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


@pytest.mark.parametrize(
    ("kind", "expected"),
    [
        ("llama", []),
        ("gemma4_text", ["model.embed_tokens_per_layer"]),
        ("qwen4_moe_text", ["model.layers.1.ple.ple_embedding.ngram_embedding"]),
    ],
)
def test_lookup_tables_leave_the_model_and_give_the_same_rows(
    kind: str, expected: list[str]
) -> None:
    model, tokens = FAMILIES[kind].model().eval(), torch.arange(3, 12)[None]
    logits, names = model(tokens).logits, set(model.state_dict())
    frozen_ends.look_up_tables_on_host(model)
    assert names - set(model.state_dict()) == {f"{name}.weight" for name in expected}
    assert torch.equal(model(tokens).logits, logits)


def test_an_embedding_that_computes_positions_is_no_lookup_table() -> None:
    model = tiny_model("opt", max_position_embeddings=4096, word_embed_proj_dim=64, ffn_dim=64)
    assert frozen_ends.lookup_tables(model) == {}


class _Products(TorchDispatchMode):
    """Notes the type of each product with a matrix that is no adapter's."""

    def __init__(self) -> None:
        super().__init__()
        self.types: set[torch.dtype] = set()

    def __torch_dispatch__(self, func: Any, _: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func is torch.ops.aten.mm.default and min(*args[0].shape, *args[1].shape) > 8:
            self.types.add(args[0].dtype)
        return func(*args, **kwargs or {})


def test_a_cpu_without_bf16_multiplies_a_bf16_base_in_float32(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    tiny_model().save_pretrained(tmp_path)
    tokens, gradients = torch.arange(40).view(2, 20), []
    for is_native in (True, False):
        monkeypatch.setattr(checkpoint, "has_native_bf16", lambda _, has=is_native: has)
        model = checkpoint.load_checkpoint(str(tmp_path), "bf16")
        add_adapter(model, AdapterSpec(), seed=0)
        trained = [each for each in model.parameters() if each.requires_grad]
        with _Products() as products, torch.autocast("cpu", torch.bfloat16):
            found = torch.autograd.grad(model(tokens, labels=tokens).loss, trained)
        assert products.types == {torch.bfloat16 if is_native else torch.float32}
        gradients.append(torch.cat([each.flatten() for each in found]))
    assert (gradients[0] - gradients[1]).norm() < 0.02 * gradients[0].norm()
