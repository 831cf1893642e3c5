"""One run of the cells in `adapter_cells`: a machine alone, or a swarm up to its final model."""

import asyncio
import copy
import json
import statistics
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, replace
from functools import cache, cached_property
from pathlib import Path
from typing import Any
from unittest.mock import patch

import torch
from safetensors.torch import load_model, save_model

from benchmarks.convergence.adapter_cells import (
    AWAY_SHARE,
    BATCH_SIZE,
    LEARNING_RATE,
    REAL_VALUES,
    STEP_S,
    AdapterCell,
    Alone,
)
from benchmarks.convergence.compiled_pass import CompiledPass
from benchmarks.convergence.text_workload import DENSE, LENGTH, TextWorkload
from benchmarks.convergence.workloads import install
from benchmarks.convergence.worth_runs import BOOTSTRAP_PEER, SCRATCH, until_the_end, with_settings
from benchmarks.harness.shared_decoding import shared_decoding
from benchmarks.harness.unsigned_run import with_layout_of
from benchmarks.harness.virtual_network import GOODPUT
from benchmarks.harness.virtual_swarm import SAVE_PERIOD_S, Member, VirtualSwarm
from benchmarks.harness.virtual_worker import free_merges
from p2pdiloco.bandwidth.relay_share import RelayLoad, tightest_share
from p2pdiloco.learn.evaluate import held_out_loss
from p2pdiloco.learn.inner_loop import InnerLoop
from p2pdiloco.learn.text import BLOCK_BYTES, ByteTokenizer, Text, TextStream, split_text
from p2pdiloco.models.adapters import add_adapter
from p2pdiloco.optim.fragments import fragments_of
from p2pdiloco.optim.merge import Vector
from p2pdiloco.protocol.learning.steering import decay_at
from p2pdiloco.spec import GenesisSpec, RunSpec, TensorLayout
from p2pdiloco.strategies.quorum import timing
from p2pdiloco_daemon.owner.preflight.pace import pace_of
from p2pdiloco_daemon.owner.preflight.prospects import estimate_for
from p2pdiloco_daemon.training.shell.node_shell import NodeShell
from p2pdiloco_daemon.workflows.doctor.comparisons import weights_of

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
        spec, [trainer] = self.trainers(self.spec(steps, seed, "0.3", keys), ["m0"])
        _train(trainer, spec, steps * BATCH_SIZE // settings.batch_size)
        return {"loss": self.loss(trainer), **vars(settings)}

    def swarm(self, cell: AdapterCell, spec: RunSpec) -> dict[str, Any]:
        names = [f"m{i}" for i in range(len(cell.speeds))]
        spec, trainers = self.trainers(spec, names)
        facts, anchors = play(cell, spec, trainers, self._scale)
        install(trainers[0], anchors)
        is_charged = not (cell.has_free_merges or spec.sync.gossips)
        return {"loss": self.loss(trainers[0]), **facts, "is_charged": is_charged}

    @staticmethod
    def spec(steps: float, seed: int, defaults: str, settings: Mapping[str, Any]) -> RunSpec:
        """Returns the spec of a run that ends after so many steps of all its members."""
        tree = {
            "name": "adapter",
            "defaults": defaults,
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
        return CompiledPass(self._adapted(self.spec(1, 0, "0.3", {})), LENGTH)

    @cached_property
    def _scale(self) -> float:
        """The weight of a payload's byte. It follows from rank 8, so a higher rank costs more."""
        model = self._adapted(self.spec(1, 0, "0.3", {}))
        return REAL_VALUES / sum(p.numel() for p in model.parameters() if p.requires_grad)

    @cached_property
    def _text(self) -> Text:
        rows = map(json.loads, self.data.read_text().splitlines())
        text = "".join(f"{row['question']}\n{row['answer']}\n\n" for row in rows)
        return split_text(text.encode(), ByteTokenizer())

    @cached_property
    def _base(self) -> torch.nn.Module:
        workload = TextWorkload(DENSE)
        tree = workload.draft(0).model_dump(exclude_unset=True) | {"defaults": "0.3"}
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


def play(
    cell: AdapterCell, spec: RunSpec, trainers: Sequence[InnerLoop], payload_scale: float
) -> tuple[dict[str, Any], list[Vector]]:
    """Runs the cell from the first trainer's weights. Returns its figures and its final model."""
    members = [_member(cell, spec, i, trainer) for i, trainer in enumerate(trainers)]
    names = [member.name for member in members]
    run_s = cell.run_s
    no_grace = patch.object(timing.AdaptiveTiming, "grace_until", lambda own, *_: own.node.now)
    with (
        tempfile.TemporaryDirectory(prefix="p2pdiloco-benchmark-", dir=SCRATCH) as directory,
        patch.object(timing, "PULL_BYTES_PER_S_MIN", timing.PULL_BYTES_PER_S_MIN / payload_scale),
        nullcontext() if cell.has_grace else no_grace,
        _merges_of(cell),
        shared_decoding(),
    ):
        nodes = VirtualSwarm(Path(directory), spec, weights_of(trainers[0]), spec.seed)
        nodes.save_period_s = SAVE_PERIOD_S if cell.away else run_s
        nodes.charges_merges = True
        nodes.network.payload_scale = payload_scale
        nodes.network.relay = nodes.peer(BOOTSTRAP_PEER) if cell.is_relayed else None

        async def scenario() -> tuple[dict[str, Any], list[Vector]]:
            nodes.start(*members, _bootstrap_peer(cell, spec, names))
            async with asyncio.TaskGroup() as absences:
                for member, share in zip(members, cell.away, strict=False):
                    absences.create_task(_stay_away(nodes, member, share, run_s))
            facts = await until_the_end(nodes, names[0], run_s)
            return facts, [each.copy() for each in nodes.anchors(names[0])]

        return nodes.play(scenario)


def forecast(cell: AdapterCell, defaults: str) -> float | None:
    """Returns the speed-up that `check` and the page expect for the adapter that the links carry.
    Where members come and go, it is the mean over time of that for those who are there."""
    draft = AdapterJob.spec(cell.steps * cell.limit, 0, defaults, cell.settings)
    if not draft.rounds.has_forecast:
        return None
    tensors = tuple(TensorLayout(name=f"t{i}", shape=(1,)) for i in range(12))
    digests = ("0" * 64,) * draft.sync.num_fragments
    layout = GenesisSpec(num_parameters=len(tensors), tensors=tensors, state_digests=digests)
    weighed = layout.model_copy(update={"num_parameters": REAL_VALUES})
    spec = draft.with_genesis(layout).model_copy(update={"genesis": weighed})
    names = [f"m{i}" for i in range(len(cell.speeds))]
    mbit_s = [_announced_mbit_s(cell, spec, names, name) for name in names]
    work_s = STEP_S * cell.slowness
    overhead_s = cell.overhead * work_s
    pace = pace_of(spec, work_s + overhead_s, overhead_s, BATCH_SIZE * LENGTH, len(names))
    run_s = cell.steps * pace.step_s

    @cache
    def of(speeds: tuple[float, ...]) -> float:
        steps_s = [pace.step_s / speed for speed in speeds]
        return estimate_for(spec, steps_s, mbit_s, run_s, pace.least_steps).speed_up or 0.0

    with _merges_of(cell):
        return statistics.mean(of(cell.speeds_at((n + 0.5) / 100)) for n in range(100))


def _merges_of(cell: AdapterCell) -> AbstractContextManager[object]:
    return free_merges() if cell.has_free_merges else nullcontext()


def _train(trainer: InnerLoop, spec: RunSpec, steps: int) -> None:
    peaks = spec.inner.learning_rate, spec.inner.muon_learning_rate
    for step in range(steps):
        trainer.set_peaks(*(peak * decay_at(step, steps) for peak in peaks))
        trainer.step()


def _member(cell: AdapterCell, spec: RunSpec, index: int, trainer: InnerLoop) -> Member:
    names = [f"m{i}" for i in range(len(cell.speeds))]
    batch_s = STEP_S * cell.slowness / cell.speeds[index]
    step_s = batch_s * spec.inner.step_examples / BATCH_SIZE
    uplink = _announced_mbit_s(cell, spec, names, names[index])
    member = Member(names[index], trainer, step_s, uplink_mbit_s=uplink)
    if cell.late:
        member = replace(member, loading_s=cell.late[index] * cell.steps * STEP_S * cell.slowness)
    return replace(member, overhead_s=cell.overhead * batch_s)


async def _stay_away(nodes: VirtualSwarm, member: Member, share: float, run_s: float) -> None:
    """Kills the node, and restarts it. Its learner keeps the moments, as from a checkpoint."""
    trainer = member.trainer
    assert trainer
    await asyncio.sleep(share * run_s)
    await nodes.kill(member.name)
    await asyncio.sleep(AWAY_SHARE * run_s)
    trainer.steps[:] = trainer.tokens[:] = [0] * len(trainer.fragments)
    nodes.start(member)


def _bootstrap_peer(cell: AdapterCell, spec: RunSpec, names: list[str]) -> Member:
    """As a relay it announces its own part, and has its whole uplink for what it passes on."""

    def announce(shell: NodeShell) -> None:
        shell.node.state.uplink_mb_s = (
            GOODPUT * _announced_mbit_s(cell, spec, names, BOOTSTRAP_PEER) / 8
        )

    member = Member(BOOTSTRAP_PEER, None, uplink_mbit_s=cell.uplink_mbit_s)
    return replace(member, tamper=announce) if cell.is_relayed else member


def _announced_mbit_s(cell: AdapterCell, spec: RunSpec, names: list[str], me: str) -> float:
    """Returns the uplink, or the share of the relay's to which a daemon would hold itself."""
    own = dict(zip(names, cell.uplinks_mbit_s, strict=False)).get(me, cell.uplink_mbit_s)
    if not cell.is_relayed:
        return own
    uplink, others = cell.uplink_mbit_s * 1e6 / 8, {BOOTSTRAP_PEER, *names} - {me}
    load = RelayLoad(uplink=uplink, users=frozenset(names), is_dedicated=False)
    routes = {peer: [] if BOOTSTRAP_PEER in (me, peer) else [BOOTSTRAP_PEER] for peer in others}
    observers = {BOOTSTRAP_PEER} - {me} if spec.features.streams_merges else set()
    share = tightest_share(me, uplink, {BOOTSTRAP_PEER: load}, routes, observers)
    return min(own, (share.rate if share else uplink) * 8 / 1e6)
