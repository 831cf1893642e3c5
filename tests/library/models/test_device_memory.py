"""On the stand-in for a GPU, a step takes what was planned, and a merge needs no room.

The stand-in cannot be removed from a process, so this file runs itself as a child.
"""

import gc
import json
import subprocess
import sys
from dataclasses import dataclass
from typing import Any

import numpy as np
import pytest
import torch
from transformers import AutoConfig, AutoModelForCausalLM, PreTrainedModel

from benchmarks.harness.stand_in_device import DEVICE, Ledger, install
from p2pdiloco.data.records import Example
from p2pdiloco.learn import cross_entropy
from p2pdiloco.learn.inner_loop import InnerLoop
from p2pdiloco.models import fit as planning
from p2pdiloco.models.accelerators import float_type, traits_of
from p2pdiloco.models.adapters import add_adapter
from p2pdiloco.models.devices import CPU
from p2pdiloco.models.fit import Fit, learner_bytes
from p2pdiloco.models.fragment_tensors import FragmentTensors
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
from p2pdiloco_daemon.learner.device import choose_device

pytestmark = pytest.mark.exhaustive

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
CASES = {
    "all weights in bf16": (None, Fit("bf16", ROWS), True),
    "LoRA in float32": (AdapterSpec(rank=2), Fit("float32", ROWS), True),
    "LoRA in fp16, unfused": (AdapterSpec(rank=2), Fit("fp16", ROWS), False),
    "LoRA with checkpointing, unfused": (AdapterSpec(rank=2), Fit("bf16", ROWS, True), False),
}


@pytest.fixture(scope="module")
def found() -> dict[str, Any]:
    child = subprocess.run([sys.executable, __file__], capture_output=True, text=True, check=False)
    assert child.returncode == 0, child.stderr
    return dict(json.loads(child.stdout.splitlines()[-1]))


@pytest.mark.parametrize("case", CASES)
def test_the_estimate_is_near_the_peak_of_a_step(found: dict[str, Any], case: str) -> None:
    _, fit, _ = CASES[case]  # with checkpointing, the footprint leaves room for a second layer
    assert 0.9 < found[case] < (1.35 if fit.gradient_checkpointing else 1.1)


def test_a_merge_takes_one_transfer_each_way_and_survives_a_full_device(
    found: dict[str, Any],
) -> None:
    assert found["merges"] == {"with room": [1, 1], "without": [20, 40]}


def test_an_unknown_accelerator_is_taken(found: dict[str, Any]) -> None:
    assert found["auto"] == DEVICE


@dataclass
class Chats:
    """Two micro-batches of packed rows."""

    cursor: int = 0

    def next_batch(self, batch_size: int) -> list[Example]:
        lengths = [LENGTH] + [LENGTH // 2] * (4 * ROWS - 2)
        return [Example(np.arange(n + 1), np.ones(n + 1, np.bool_)) for n in lengths]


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


def estimate_over_peak(ledger: Ledger, adapter: AdapterSpec | None, fit: Fit, fuses: bool) -> float:
    gc.collect()
    ledger.fuses_attention, before = fuses, ledger.used_bytes
    model = built(adapter, fit.precision)
    fragments = plan_fragments(parameter_shapes(model), 1, ())
    loop = InnerLoop(model, Chats(), InnerSpec(optimizer="adamw"), fragments, DEVICE, fit=fit)
    ledger.peak_bytes = 0
    assert loop.step().tokens and loop.step().tokens
    estimate = learner_bytes(run_of(adapter), fit, CPU if fuses else traits_of(DEVICE))
    return estimate / (ledger.peak_bytes - before)


def transfers_of_a_merge(ledger: Ledger, room_bytes: int) -> list[int]:
    tensors = {f"layer{n}": torch.ones(30, 10, device=DEVICE) for n in range(20)}
    access = FragmentTensors(tensors, plan_fragments(dict.fromkeys(tensors, (30, 10)), 1, ()))
    values, out = np.arange(6000, dtype=np.float32), np.empty(6000, np.float32)
    gc.collect()
    ledger.memory_bytes = ledger.used_bytes + room_bytes
    with ledger.recording() as events:
        access.write(0, values, share=0.5)
        access.read(0, out)
    ledger.memory_bytes = sys.maxsize
    assert np.array_equal(out, values + 0.5)
    return [events.total("to_device"), events.total("to_host")]


def measure() -> dict[str, Any]:
    ledger = install(has_float64=False)
    torch.manual_seed(0)
    for module in (planning, cross_entropy):  # so that this small model has four chunks
        vars(module)["LOGIT_CHUNK_VALUES"] = LENGTH * CONFIG["vocab_size"]
    rooms = {"with room": 1 << 20, "without": 0}
    return {
        "auto": choose_device("auto"),
        "merges": {name: transfers_of_a_merge(ledger, room) for name, room in rooms.items()},
        **{name: estimate_over_peak(ledger, *case) for name, case in CASES.items()},
    }


if __name__ == "__main__":
    sys.stdout.write(f"\n{json.dumps(measure())}\n")
