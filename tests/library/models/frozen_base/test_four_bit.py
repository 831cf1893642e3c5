"""A base that is quantized while it loads stays near the checkpoint."""

from contextlib import nullcontext
from pathlib import Path

import pytest
import torch
from tiny_checkpoint import tiny_model

from p2pdiloco.models.adapters import linear_layers
from p2pdiloco.models.checkpoint import load_checkpoint
from p2pdiloco.models.frozen_base import four_bit
from p2pdiloco.models.hardware import accelerators
from p2pdiloco.models.hardware.devices import FloatType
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


@pytest.mark.slow
@pytest.mark.parametrize("stored", [torch.bfloat16, torch.float16, torch.float32])
def test_devices_of_every_type_can_quantize_to_the_same_weights(
    stored: torch.dtype, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    tiny_model().to(stored).save_pretrained(tmp_path)

    def quantized(products: FloatType) -> list[torch.Tensor]:
        monkeypatch.setitem(accelerators._measured_types, "cpu", products)
        model = load_checkpoint(str(tmp_path), "4bit", is_reproducible=True)
        assert model(torch.arange(8)[None]).logits.dtype == accelerators.float_type(products)
        layers = [each for each in model.modules() if hasattr(each, "input_scale")]
        parts = [(e.weight.data, e.weight.quant_state.absmax, e.input_scale) for e in layers]
        return [each.float() for part in parts for each in part]

    in_bf16 = quantized("bf16")
    assert in_bf16
    for products in ("fp16", "float32"):
        assert all(map(torch.equal, quantized(products), in_bf16, strict=True))
