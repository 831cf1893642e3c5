"""A step takes the memory that was planned for it."""

import gc
from dataclasses import dataclass
from typing import Any

import numpy as np
import pytest
import torch
from transformers import AutoConfig, AutoModelForCausalLM, PreTrainedModel

from benchmarks.harness.planned_step import plain_path
from benchmarks.harness.stand_in_device import DEVICE, Ledger, imitating
from p2pdiloco.data.records import Example
from p2pdiloco.learn import cross_entropy
from p2pdiloco.learn.inner_loop import InnerLoop
from p2pdiloco.models.adapters import add_adapter
from p2pdiloco.models.hardware.accelerators import float_type
from p2pdiloco.models.hardware.devices import AMPERE, MPS, VOLTA, DeviceTraits
from p2pdiloco.models.memory import fit as planning
from p2pdiloco.models.memory.fit import Fit, learner_bytes
from p2pdiloco.models.presets import num_parameters, parameter_shapes
from p2pdiloco.models.probes import measure_footprint
from p2pdiloco.optim.fragments import plan_fragments
from p2pdiloco.spec import (
    AdapterSpec,
    GenesisSpec,
    InnerSpec,
    Manifest,
    ModelSpec,
    RunSpec,
    TensorLayout,
)

LENGTH, ROWS = 128, 4
CONFIG: dict[str, Any] = {
    "model_type": "llama",
    "hidden_size": 96,
    "intermediate_size": 256,
    "num_hidden_layers": 8,
    "num_attention_heads": 3,
    "num_key_value_heads": 1,
    "vocab_size": 2048,
    "tie_word_embeddings": True,
}
LORA = AdapterSpec(rank=2)


@dataclass
class Chats:
    """Two micro-batches of packed rows, which share no prefix."""

    cursor: int = 0

    def next_batch(self, batch_size: int) -> list[Example]:
        lengths = [LENGTH] + [LENGTH // 2] * (4 * ROWS - 2)
        return [
            Example(i + np.arange(n + 1), np.ones(n + 1, np.bool_)) for i, n in enumerate(lengths)
        ]


def built(adapter: AdapterSpec | None, precision: str) -> PreTrainedModel:
    dtype = float_type(precision) if adapter else torch.float32
    model = AutoModelForCausalLM.from_config(AutoConfig.for_model(**CONFIG), dtype=dtype).train()
    if adapter:
        add_adapter(model, adapter, 0)
    return model


def run_of(adapter: AdapterSpec | None) -> RunSpec:
    model = built(adapter, "float32")
    genesis = GenesisSpec(
        num_parameters=num_parameters(model),
        tensors=tuple(TensorLayout(name=n, shape=s) for n, s in parameter_shapes(model).items()),
        config=CONFIG,
        state_digests=("0" * 64,) * 6,
        manifest=Manifest(
            task="chat", files=(), footprint=measure_footprint(model, LENGTH), versions={}
        ),
    )
    draft = RunSpec(name="run", model=ModelSpec(checkpoint="base"), adapter=adapter)
    return draft.model_copy(update={"genesis": genesis})


@pytest.mark.slow
@pytest.mark.parametrize(
    ("adapter", "fit", "row"),
    [
        (None, Fit("bf16", ROWS), AMPERE),
        pytest.param(LORA, Fit("fp16", ROWS), VOLTA, marks=pytest.mark.exhaustive),
        pytest.param(LORA, Fit("bf16", ROWS, True), MPS, marks=pytest.mark.exhaustive),
    ],
)
def test_the_estimate_is_near_the_peak(
    adapter: AdapterSpec | None,
    fit: Fit,
    row: DeviceTraits,
    ledger: Ledger,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """With checkpointing, the footprint leaves room for a second layer."""
    for module in (planning, cross_entropy):  # so that this small model has four chunks
        monkeypatch.setattr(module, "LOGIT_CHUNK_VALUES", LENGTH * CONFIG["vocab_size"])

    def peak_bytes() -> int:
        gc.collect()
        torch.manual_seed(0)
        model, before = built(adapter, fit.precision), ledger.used_bytes
        fragments = plan_fragments(parameter_shapes(model), 1, ())
        loop = InnerLoop(model, Chats(), InnerSpec(optimizer="adamw"), fragments, DEVICE, fit=fit)
        ledger.peak_bytes = 0
        assert loop.step().tokens and loop.step().tokens
        return ledger.peak_bytes - before

    with imitating(row):
        with plain_path():
            plain_bytes = peak_bytes()
        assert peak_bytes() <= plain_bytes
    ratio = learner_bytes(run_of(adapter), fit, row) / plain_bytes
    assert 0.9 < ratio < (1.35 if fit.gradient_checkpointing else 1.1)
