"""On a device, too, a step with all shortcuts has the loss and the gradients of transformers."""

import gc
from pathlib import Path
from typing import Any

import pytest
import torch
from exact_steps import (
    adapted,
    chats,
    loop_of,
    require_exact_step,
    rounding_ratio,
    transformers_loss,
)

from benchmarks.harness import stand_in_device
from benchmarks.harness.families import FAMILIES
from benchmarks.harness.stand_in_device import DEVICE, Ledger, imitating
from p2pdiloco.learn import packing
from p2pdiloco.learn.exact_match import loss_and_matches
from p2pdiloco.learn.inner_loop import InnerLoop
from p2pdiloco.learn.paired_losses import mean_loss
from p2pdiloco.learn.shortcuts import Shortcuts, leave_to_compiler
from p2pdiloco.models.checkpoint import load_checkpoint
from p2pdiloco.models.hardware.devices import AMPERE, MPS, RDNA3, VOLTA, DeviceTraits
from p2pdiloco.models.memory.fit import Fit, Precision, TokenBudget

EXAMPLES = chats(130, [12, 30, 5, 20])
EXACT: list[tuple[str, Precision]] = [("llama", "float32"), *((kind, "4bit") for kind in FAMILIES)]
ROUNDED: list[tuple[str, Precision]] = [
    ("llama", "bf16"),
    ("qwen3_moe", "4bit"),
    ("qwen3_5_text", "bf16"),
    ("qwen4_moe_text", "bf16"),
    ("gemma3_text", "bf16"),
    ("gemma4_text", "bf16"),
    ("phi3", "bf16"),
    ("lfm2", "bf16"),
    ("granitemoehybrid", "bf16"),
    ("gpt_oss", "bf16"),
]
"""The families that are left out have their kinds of layer in common with these."""


def is_fused(loop: InnerLoop) -> bool:
    return not any("fused" in remark for remark in loop.remarks)


def cases(pairs: list[tuple[str, Precision]], quick: tuple[str, Precision]) -> list[object]:
    """A base in 4 bits is tested with checkpointing."""
    return [
        pytest.param(
            kind,
            Fit(precision, 4, gradient_checkpointing=precision == "4bit"),
            id=f"{kind}-{precision}",
            marks=() if (kind, precision) == quick else pytest.mark.exhaustive,
        )
        for kind, precision in pairs
    ]


@pytest.mark.slow
@pytest.mark.usefixtures("ledger")
@pytest.mark.parametrize(("kind", "fit"), cases(EXACT, ("gemma3_text", "4bit")))
def test_each_family_is_exact_in_float32(kind: str, fit: Fit, tmp_path: Path) -> None:
    FAMILIES[kind].model().save_pretrained(tmp_path)
    with imitating(MPS):
        model = adapted(load_checkpoint(str(tmp_path), fit.precision, DEVICE).train())
        loop = loop_of(model, EXAMPLES, fit)
        shapes = require_exact_step(loop, transformers_loss(model, EXAMPLES))
    assert [rows for rows, _ in shapes] == [1 if FAMILIES[kind].packs else 4]
    assert is_fused(loop)


@pytest.mark.slow
@pytest.mark.usefixtures("ledger")
@pytest.mark.parametrize(("kind", "fit"), cases(ROUNDED, ("llama", "bf16")))
def test_each_kind_of_layer_rounds_in_bf16_as_transformers_does(
    kind: str, fit: Fit, tmp_path: Path
) -> None:
    FAMILIES[kind].model().bfloat16().save_pretrained(tmp_path)
    on_cpu = load_checkpoint(str(tmp_path), "4bit" if fit.precision == "4bit" else "float32")
    with imitating(AMPERE):
        model = adapted(load_checkpoint(str(tmp_path), fit.precision, DEVICE).train())
        loop = loop_of(model, EXAMPLES, fit)
        assert rounding_ratio(loop, adapted(on_cpu.train())) <= 1.5
    assert loop._takes_trees == FAMILIES[kind].packs
    assert is_fused(loop)


@pytest.mark.usefixtures("ledger")
@pytest.mark.parametrize(
    ("kind", "row"),
    [
        pytest.param("qwen3", AMPERE, id="qwen3"),
        pytest.param("llama", VOLTA, id="llama", marks=pytest.mark.exhaustive),
        *(
            pytest.param(kind, AMPERE, id=kind, marks=pytest.mark.exhaustive)
            for kind in ("qwen3_moe", "phi3", "ministral3")
        ),
    ],
)
def test_long_chats_take_one_checkpointed_tree_without_a_mask(
    kind: str, row: DeviceTraits, monkeypatch: pytest.MonkeyPatch
) -> None:
    examples = chats(700, [101, 121, 81])
    fit = Fit("float32", 1, True, TokenBudget(200, 820), TokenBudget(2000, 820))
    with imitating(row):
        model = adapted(FAMILIES[kind].model(num_hidden_layers=2)).to(DEVICE)
        loop = loop_of(model, examples, fit)
        assert loop._takes_branches
        monkeypatch.delattr(packing, "attention_mask")
        assert require_exact_step(loop, transformers_loss(model, examples)) == [(1, 1000)]
    assert not loop.remarks


@pytest.mark.usefixtures("ledger")
@pytest.mark.parametrize(
    "row", [RDNA3, pytest.param(VOLTA, marks=pytest.mark.exhaustive)], ids=["bf16", "fp16"]
)
def test_a_card_without_tf32_takes_trees_while_the_embedding_is_on_the_host(
    row: DeviceTraits, tmp_path: Path
) -> None:
    settings = {"num_hidden_layers": 4, "initializer_range": 0.1, "tie_word_embeddings": False}
    FAMILIES["qwen3"].model(**settings).save_pretrained(tmp_path)
    with imitating(row):
        model = adapted(load_checkpoint(str(tmp_path), "4bit", DEVICE))
        loop = loop_of(model, EXAMPLES, Fit("4bit", 4))
        assert model.get_input_embeddings().weight.is_cpu
        assert loop._takes_trees, loop.remarks


@pytest.mark.usefixtures("ledger")
def test_a_learner_evaluates_long_chats_without_a_mask(monkeypatch: pytest.MonkeyPatch) -> None:
    examples = chats(700, [101, 121, 81])
    with imitating(AMPERE):
        model = adapted(FAMILIES["qwen3"].model(num_hidden_layers=1)).to(DEVICE)
        loop = loop_of(model, examples, Fit("float32", 1))
        assert loop._takes_branches
        monkeypatch.delattr(packing, "attention_mask")
        losses = [each.loss for each in loss_and_matches(model, examples, 1024)]
        assert mean_loss(losses) == pytest.approx(transformers_loss(model, examples).item(), 1e-5)


@pytest.mark.usefixtures("ledger")
def test_layers_that_are_compiled_after_the_warm_up_keep_their_mask() -> None:
    with imitating(AMPERE):
        model = adapted(FAMILIES["llama"].model(num_hidden_layers=1)).to(DEVICE)
        loop = loop_of(model, EXAMPLES, Fit("float32", 4))
        assert loop._takes_branches
        leave_to_compiler(model)
        assert not loop._takes_branches


@pytest.mark.slow
@pytest.mark.parametrize("checkpoints", [pytest.param(False, marks=pytest.mark.exhaustive), True])
def test_branches_keep_no_copies_of_their_prefix(checkpoints: bool, ledger: Ledger) -> None:
    """A tree takes no more memory than the plain path does for one row of its width."""

    def peak_bytes(own_tokens: list[int], shortcuts: Shortcuts) -> int:
        model = FAMILIES["llama"].model(num_hidden_layers=2, num_key_value_heads=2).bfloat16()
        fit = Fit("bf16", 10, checkpoints)
        loop = loop_of(adapted(model).to(DEVICE), chats(1600, own_tokens), fit)
        loop.shortcuts = shortcuts
        gc.collect()
        ledger.peak_bytes = before = ledger.used_bytes
        loop.step()
        assert not loop.remarks
        return ledger.peak_bytes - before

    with imitating(AMPERE):
        assert peak_bytes([11] * 10, Shortcuts()) <= peak_bytes([101], Shortcuts(kernels=False))


@pytest.mark.usefixtures("ledger")
def test_a_4_bit_layer_on_a_card_passes_over_its_activations_seldom(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A norm is one operation, and no sum follows the products of a group's adapters."""
    FAMILIES["llama"].model(num_hidden_layers=1).save_pretrained(tmp_path)
    names: list[str] = []
    prepare = stand_in_device._with_tensors

    def note_and_prepare(op: Any, arguments: Any) -> Any:
        names.append(op._opname)
        return prepare(op, arguments)

    with imitating(AMPERE):
        model = adapted(load_checkpoint(str(tmp_path), "4bit", DEVICE))
        loop = loop_of(model, EXAMPLES, Fit("4bit", 4))
        with loop._kernels.applied(), torch.autocast(DEVICE, torch.bfloat16):
            monkeypatch.setattr(stand_in_device, "_with_tensors", note_and_prepare)
            layer = model.model.layers[0]
            hidden = torch.ones(1, 8, 64, dtype=torch.bfloat16, device=DEVICE)
            names.clear()
            hidden = layer.post_attention_layernorm(hidden)
            assert names == ["rms_norm"]
            layer.mlp.gate_proj(hidden)
            assert names[-3:] == ["mm", "addmm", "addmm"]


@pytest.mark.slow
def test_a_layer_takes_at_most_115_operations(ledger: Ledger) -> None:
    """At 30 layers that makes 3,450, where transformers and peft take over 6,000."""
    counts = []
    for num_layers in (2, 3):
        model = adapted(FAMILIES["llama"].model(num_hidden_layers=num_layers).bfloat16())
        with imitating(AMPERE):
            loop = loop_of(model.to(DEVICE), EXAMPLES, Fit("bf16", 4))
            loop.step()
            with ledger.recording() as events:
                loop.step()
        counts.append(events.total("kernel"))
    assert counts[1] - counts[0] <= 115, events.sites("kernel")
