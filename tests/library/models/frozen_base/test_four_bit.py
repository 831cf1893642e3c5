"""A base that is quantized while it loads stays near the checkpoint."""

from contextlib import nullcontext
from pathlib import Path

import pytest
from tiny_checkpoint import tiny_model

from p2pdiloco.models.adapters import linear_layers
from p2pdiloco.models.checkpoint import load_checkpoint
from p2pdiloco.models.frozen_base import four_bit
from p2pdiloco.models.probes import probe_logits


@pytest.mark.slow
@pytest.mark.parametrize("model_type", ["llama", "gpt2"])
def test_a_few_large_columns_leave_the_others_their_precision(
    model_type: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    model = tiny_model(model_type).bfloat16()
    for layer in linear_layers(model).values():
        columns = layer.weight.data if model_type == "gpt2" else layer.weight.data.T
        columns[::16] *= 6
    model.save_pretrained(tmp_path)

    def error() -> float:
        packed = probe_logits(load_checkpoint(str(tmp_path), "4bit"))
        return float((packed - probe_logits(load_checkpoint(str(tmp_path)))).norm())

    equalized = error()
    monkeypatch.setattr(four_bit, "equalized_columns", nullcontext)
    assert equalized < 0.9 * error()
