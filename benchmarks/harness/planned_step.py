"""A LoRA run on a checkpoint, and the memory that its steps take on the stand-in."""

import gc
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from unittest.mock import patch

import numpy as np

from benchmarks.harness.stand_in_device import DEVICE, LEDGER
from p2pdiloco.data.records import Example
from p2pdiloco.learn import inner_loop
from p2pdiloco.learn.inner_loop import InnerLoop
from p2pdiloco.learn.shortcuts import Kernels
from p2pdiloco.models.adapters import add_adapter
from p2pdiloco.models.checkpoint import load_checkpoint
from p2pdiloco.models.experts import balance_on_request
from p2pdiloco.models.frozen_base.frozen_experts import num_packable_values
from p2pdiloco.models.frozen_base.streaming import streaming_layers
from p2pdiloco.models.memory.fit import MASKED_TOKENS_MAX, Fit
from p2pdiloco.models.pass_memory import measure_passes
from p2pdiloco.models.presets import config_table, num_parameters, parameter_shapes
from p2pdiloco.models.probes import weights_footprint
from p2pdiloco.models.skeleton import load_skeleton
from p2pdiloco.optim.fragments import plan_fragments
from p2pdiloco.recipes import fine_tuning, with_defaults
from p2pdiloco.spec import AdapterSpec, DataSpec, GenesisSpec, Manifest, RunSpec, TensorLayout


@dataclass
class Chats:
    """The same batch at every step. All tokens are targets and no prefix is shared, which takes
    the most memory."""

    lengths: Sequence[int]
    cursor: int = 0

    def next_batch(self, batch_size: int) -> list[Example]:
        tokens = (3 + (first + np.arange(n + 1)) % 251 for first, n in enumerate(self.lengths))
        return [Example(each, np.ones(len(each), np.bool_)) for each in tokens]


def run_of(base: Path, length: int) -> RunSpec:
    """Returns the spec that an owner would sign for chats of up to `length`, without its files
    and the bytes per token, which the passes replace."""
    data = DataSpec(source="files", paths=("chats.jsonl",))
    draft = with_defaults(fine_tuning("run", str(base), data, AdapterSpec(), length))
    assert draft.adapter
    model = load_skeleton(str(base), print)
    add_adapter(model, draft.adapter, draft.seed)
    measured = {
        "passes": measure_passes(model, length, packs=True),
        "num_expert_parameters": num_packable_values(model),
    }
    footprint = weights_footprint(model, length).model_copy(update=measured)
    genesis = GenesisSpec(
        num_parameters=num_parameters(model),
        tensors=tuple(TensorLayout(name=n, shape=s) for n, s in parameter_shapes(model).items()),
        config=config_table(model),
        state_digests=(),
        manifest=Manifest(task="chat", files=(), footprint=footprint, versions={}),
    )
    return draft.model_copy(update={"genesis": genesis})


def loop_of(spec: RunSpec, fit: Fit, lengths: Sequence[int], device: str = DEVICE) -> InnerLoop:
    assert spec.adapter
    with streaming_layers(fit.num_streamed_layers):
        model = load_checkpoint(str(spec.model.checkpoint), fit.precision, device)
    add_adapter(model, spec.adapter, spec.seed)
    balance_on_request(model)
    fragments = plan_fragments(parameter_shapes(model), 1, ())
    return InnerLoop(model, Chats(lengths), spec.inner, fragments, device, fit=fit)


@contextmanager
def plain_path() -> Iterator[None]:
    """Makes loops do without trees and fused layers, as when their probes fail. The memory plan
    must cover that."""
    with patch.object(InnerLoop, "_takes_trees", False), patch.object(Kernels, "_are_used", False):
        yield


def peak_bytes(spec: RunSpec, fit: Fit) -> int:
    """Returns the peak of loading and training. The second pass of its second step finds moments
    and gradients, and has packed rows if the model takes them.

    Those rows stand for the widest tree with a mask, which the plan must cover. So they are packed
    even at lengths at which a learner would not."""
    assert spec.footprint
    gc.collect()
    LEDGER.peak_bytes = before = LEDGER.used_bytes
    length, lengths = spec.footprint.example_tokens_max, [8]
    loop = loop_of(spec, fit, lengths)
    assert loop.step().tokens
    row = [length // 2] * 2 if loop._packs else [length]
    lengths[:] = [length] + row * (2 * fit.micro_batch_size - 1)
    with patch.object(inner_loop, "PACKED_TOKENS_MAX", MASKED_TOKENS_MAX):
        assert loop.step().tokens and loop.fit == fit
    return LEDGER.peak_bytes - before
