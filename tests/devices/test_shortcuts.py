"""On a device, too, a step with all shortcuts has the loss and the gradients of transformers."""

from pathlib import Path

import pytest
import torch
from exact_steps import adapted, chats, loop_of, require_exact_step, transformers_loss

from benchmarks.harness.families import FAMILIES
from benchmarks.harness.stand_in_device import DEVICE, Ledger, imitating
from p2pdiloco.learn.mixed_precision import MixedPrecision
from p2pdiloco.models.checkpoint import load_checkpoint
from p2pdiloco.models.devices import AMPERE, MPS, DeviceTraits
from p2pdiloco.models.fit import Fit

EXAMPLES = chats(130, [12, 30, 5, 20])
FITS = {"float32": Fit("float32", 4), "bf16": Fit("bf16", 4, True), "4bit": Fit("4bit", 4, True)}
QUICK = {("llama", "4bit", "cuda"), ("gemma3_text", "float32", "mps")}


@pytest.mark.usefixtures("ledger")
@pytest.mark.parametrize(
    ("kind", "fit", "row"),
    [
        pytest.param(
            kind,
            FITS[name],
            row,
            id=f"{kind}-{name}-{row.kind}",
            marks=() if (kind, name, row.kind) in QUICK else pytest.mark.exhaustive,
        )
        for kind in FAMILIES
        for name, row in (("float32", MPS), ("bf16", AMPERE), ("4bit", AMPERE))
    ],
)
def test_each_family_is_exact(kind: str, fit: Fit, row: DeviceTraits, tmp_path: Path) -> None:
    FAMILIES[kind].model().save_pretrained(tmp_path)
    with imitating(row):
        model = adapted(load_checkpoint(str(tmp_path), fit.precision, DEVICE).train())
        loop = loop_of(model, EXAMPLES, fit)
        with MixedPrecision(fit.precision, torch.device(DEVICE)).autocast():
            expected = transformers_loss(model, EXAMPLES)
        shapes = require_exact_step(loop, expected, 1e-4 if fit.precision == "float32" else 0.1)
    assert [rows for rows, _ in shapes] == [1 if FAMILIES[kind].packs else 4]
    assert not any("fused" in remark for remark in loop.remarks)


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
