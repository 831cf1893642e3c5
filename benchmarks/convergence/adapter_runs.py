"""One run of the cells in `adapter_cells`: a machine alone, or a swarm up to its final model."""

import copy
import json
import statistics
import tempfile
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cache, cached_property
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_model, save_model

from benchmarks.convergence.adapter_cells import LEARNING_RATE, Alone
from benchmarks.convergence.compiled_pass import CompiledPass
from benchmarks.convergence.text_workload import DENSE, LENGTH, TextWorkload
from benchmarks.convergence.worth_runs import with_settings
from benchmarks.harness.convergence.adapter_cell import BATCH_SIZE, REAL_VALUES, STEP_S, AdapterCell
from benchmarks.harness.convergence.adapter_swarm import announced_mbit_s, merges_of, play
from benchmarks.harness.convergence.whole_run import install
from benchmarks.harness.model_measures import held_out_loss
from benchmarks.harness.unsigned_run import with_layout_of
from p2pdiloco.learn.inner_loop import InnerLoop
from p2pdiloco.learn.text import BLOCK_BYTES, ByteTokenizer, Text, TextStream, split_text
from p2pdiloco.models.adapters import add_adapter
from p2pdiloco.optim.fragments import fragments_of
from p2pdiloco.protocol.learning.steering import decay_at
from p2pdiloco.spec import GenesisSpec, Manifest, RunSpec, TensorLayout
from p2pdiloco_daemon.owner.preflight import forecast as check

PRETRAINING_BATCH_SIZE = 16
CACHE = Path(tempfile.gettempdir()) / "p2pdiloco-worth"


@dataclass
class AdapterJob:
    """`data` has GSM8K's training set as JSON lines. The pretrained model is kept in `cache`."""

    data: Path
    cache: Path
    pretraining_steps: int = 1000
    compiles: bool = False
    """Whether the passes are compiled. Otherwise a toy's step is mostly Python."""

    def alone(self, steps: int, settings: Alone, seed: int) -> dict[str, Any]:
        """Trains for the time of so many steps of the default batch."""
        keys = {f"inner.{key}": value for key, value in vars(settings).items()}
        whole_batch = {"inner.batch_divisor": 1}
        spec, [trainer] = self.trainers(self.spec(steps, seed, keys | whole_batch), ["m0"])
        _train(trainer, spec, steps * BATCH_SIZE // settings.batch_size)
        return {"loss": self.loss(trainer), **vars(settings)}

    def swarm(self, cell: AdapterCell, spec: RunSpec) -> dict[str, Any]:
        names = [f"m{i}" for i in range(len(cell.speeds))]
        spec, trainers = self.trainers(spec, names)
        facts, anchors = play(cell, spec, trainers, self.payload_scale)
        install(trainers[0], anchors)
        is_charged = not (cell.has_free_merges or spec.sync.gossips)
        return {"loss": self.loss(trainers[0]), **facts, "is_charged": is_charged}

    @staticmethod
    def spec(steps: float, seed: int, settings: Mapping[str, Any]) -> RunSpec:
        """Returns the spec of a run that ends after so many steps of all its members."""
        tree = {
            "name": "adapter",
            "seed": seed,
            "model": {"checkpoint": "base"},
            "adapter": {},
            "data": {"sequence_length": LENGTH},
            "inner": {"learning_rate": LEARNING_RATE},
            "end": {"tokens": round(steps * BATCH_SIZE * LENGTH)},
        }
        return with_settings(tree, settings)

    def trainers(self, draft: RunSpec, names: list[str]) -> tuple[RunSpec, list[InnerLoop]]:
        model = self._adapted(draft)
        spec = with_layout_of(model, draft)
        streams = (TextStream(self._text, LENGTH, spec.seed, name) for name in names)
        fragments = fragments_of(spec)
        trainers = [InnerLoop(copy.deepcopy(model), s, spec.inner, fragments) for s in streams]
        for trainer in trainers if self.compiles else ():
            self._compiled_pass.replace_in(trainer)
        return spec, trainers

    def _adapted(self, spec: RunSpec) -> torch.nn.Module:
        assert spec.adapter
        add_adapter(model := copy.deepcopy(self._base), spec.adapter, spec.seed)
        return model

    def loss(self, trainer: InnerLoop) -> float:
        return round(held_out_loss(trainer.model, self._text, LENGTH, BLOCK_BYTES // LENGTH - 1), 4)

    @cached_property
    def _compiled_pass(self) -> CompiledPass:
        return CompiledPass(self._adapted(self.spec(1, 0, {})), LENGTH)

    @cached_property
    def payload_scale(self) -> float:
        """The weight of a payload's byte. It follows from rank 8, so a higher rank costs more."""
        model = self._adapted(self.spec(1, 0, {}))
        return REAL_VALUES / sum(p.numel() for p in model.parameters() if p.requires_grad)

    @cached_property
    def _text(self) -> Text:
        rows = map(json.loads, self.data.read_text().splitlines())
        text = "".join(f"{row['question']}\n{row['answer']}\n\n" for row in rows)
        return split_text(text.encode(), ByteTokenizer())

    @cached_property
    def _base(self) -> torch.nn.Module:
        workload = TextWorkload(DENSE)
        tree = workload.draft(0).model_dump(exclude_unset=True)
        spec = with_settings(tree, {"inner.batch_size": PRETRAINING_BATCH_SIZE})
        model, path = workload.model(spec), self.cache / f"bible-{self.pretraining_steps}"
        if not path.exists():
            trainer = workload.trainer(model, with_layout_of(model, spec), ["a"])
            _train(trainer, spec, self.pretraining_steps)
            self.cache.mkdir(parents=True, exist_ok=True)
            save_model(model, str(unfinished := path.with_suffix(".tmp")))
            unfinished.replace(path)
        load_model(model, path)
        return model


def forecast(cell: AdapterCell) -> float | None:
    """Returns the speed-up that `check` and the page expect for the adapter that the links carry.
    Where members come and go, it is the mean over time of that for those who are there."""
    draft = AdapterJob.spec(cell.steps * cell.limit, 0, cell.settings)
    if not draft.rounds.has_forecast:
        return None
    tensors = tuple(TensorLayout(name=f"t{i}", shape=(1,)) for i in range(12))
    digests = ("0" * 64,) * draft.sync.num_fragments
    layout = GenesisSpec(
        num_parameters=len(tensors),
        tensors=tensors,
        state_digests=digests,
        manifest=Manifest(task="text"),
    )
    weighed = layout.model_copy(update={"num_parameters": REAL_VALUES})
    spec = draft.with_genesis(layout).model_copy(update={"genesis": weighed})
    names = [f"m{i}" for i in range(len(cell.speeds))]
    mbit_s = [announced_mbit_s(cell, spec, names, name) for name in names]
    work_s = STEP_S * cell.slowness
    overhead_s = cell.overhead * work_s

    @cache
    def of(speeds: tuple[float, ...]) -> float:
        group = check.Group(
            step_tokens=BATCH_SIZE * LENGTH * cell.limit / sum(speeds),  # The run keeps its time.
            step_s=work_s + overhead_s,
            overhead_s=overhead_s,
            members=tuple(map(check.Member, speeds, mbit_s, strict=False)),
        )
        return check.forecast(spec, group).gain.speed_up or 0.0

    with merges_of(cell):
        return statistics.mean(of(cell.speeds_at((n + 0.5) / 100)) for n in range(100))


def _train(trainer: InnerLoop, spec: RunSpec, steps: int) -> None:
    peaks = spec.inner.learning_rate, spec.inner.muon_learning_rate
    for step in range(steps):
        trainer.set_peaks(*(peak * decay_at(step, steps) for peak in peaks))
        trainer.step()
