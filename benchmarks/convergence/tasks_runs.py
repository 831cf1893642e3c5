"""One run of `benchmarks.convergence.tasks`: a learner alone, a swarm, or data parallel."""

import copy
import tempfile
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Literal, Protocol

import numpy as np
import torch

from benchmarks.harness.unsigned_run import with_layout_of
from benchmarks.harness.virtual_swarm import Member, VirtualSwarm
from p2pdiloco.learn.local_model import LocalModel
from p2pdiloco.optim.merge import Vector
from p2pdiloco.recipes import with_defaults
from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.doctor.comparisons import weights_of

Arm = Literal["alone", "data parallel", "swarm"]
LEARNERS = ("a", "b", "c", "d")
STEP_S = 1.0
UPLINK_KEY, UPLINK_MBIT_S = "link.mbit_s", 20.0


class Workload(Protocol):
    """What is learnt. A learner's samples depend only on its name and the seed."""

    def draft(self, seed: int) -> RunSpec: ...

    def model(self, spec: RunSpec) -> torch.nn.Module: ...

    def trainer(self, model: torch.nn.Module, spec: RunSpec, names: Sequence[str]) -> LocalModel:
        """Each of its batches joins those of the named learners."""

    def score(self, model: torch.nn.Module) -> dict[str, float]:
        """The held-out "loss", and the "accuracy" of a classifier."""


def measure(
    workload: Workload, arm: Arm, factor: float, seed: int, steps: int, changes: Mapping[str, Any]
) -> dict[str, Any]:
    """`factor` scales the default rates of AdamW and Muon. `changes` has keys like "sync.wire",
    and `UPLINK_KEY`, where 0 keeps the density of the spec. The result includes the "spec"."""
    changes = dict(changes)
    uplink = changes.pop(UPLINK_KEY, UPLINK_MBIT_S)
    begun, spec = time.process_time(), with_defaults(workload.draft(seed))
    inner = {
        "inner.learning_rate": factor * spec.inner.learning_rate,
        "inner.muon_learning_rate": factor * spec.inner.muon_learning_rate,
        "inner.schedule": "cosine",
        "inner.decay_steps": steps,
    }
    spec = _changed(spec, {**inner, **changes})
    model = workload.model(spec)
    spec = with_layout_of(model, spec)
    facts: dict[str, Any] = {}
    if arm == "swarm":
        trainers = [workload.trainer(copy.deepcopy(model), spec, [name]) for name in LEARNERS]
        anchors, facts = _train_as_swarm(spec, trainers, steps, uplink)
        install(
            trainers[0],
            [np.mean(each, axis=0) for each in zip(*map(weights_of, trainers), strict=True)],
        )
        model = trainers[0].model
        facts["loss_of_mean"] = round(workload.score(model)["loss"], 4)
        install(trainers[0], anchors)
    else:
        names = LEARNERS if arm == "data parallel" else LEARNERS[:1]
        spec = _changed(spec, {"inner.batch_size": len(names) * spec.inner.batch_size})
        trainer = workload.trainer(model, spec, names)
        for _ in range(steps):
            trainer.step()
    score = {name: round(value, 4) for name, value in workload.score(model).items()}
    return score | facts | {"cpu_s": round(time.process_time() - begun), "spec": spec}


def _changed(spec: RunSpec, changes: Mapping[str, Any]) -> RunSpec:
    tables = {name: dict(getattr(spec, name)) for name in ("inner", "outer", "sync")}
    for path, value in changes.items():
        table, key = path.split(".")
        tables[table][key] = value
    sections = {name: type(getattr(spec, name))(**values) for name, values in tables.items()}
    return spec.model_copy(update=sections)


def _train_as_swarm(
    spec: RunSpec, trainers: Sequence[LocalModel], steps: int, uplink_mbit_s: float
) -> tuple[list[Vector], dict[str, Any]]:
    """Each takes exactly `steps` steps. Returns the merged model, and facts about the rounds."""
    members = [
        Member(name, each, STEP_S, uplink_mbit_s=uplink_mbit_s)
        for name, each in zip(LEARNERS, trainers, strict=True)
    ]

    async def scenario() -> tuple[list[Vector], dict[str, Any]]:
        swarm.start(*members)
        while any(each.num_steps < steps for each in trainers):
            await swarm.train(STEP_S / 2)
            for name, trainer in zip(LEARNERS, trainers, strict=True):
                learner = swarm.shells[name].learner
                if learner and trainer.num_steps >= steps - 1:
                    learner.pause()  # the step under way is completed
        await swarm.settle()
        assert all(each.num_steps == steps for each in trainers)
        assert len({swarm.digests(name) for name in LEARNERS}) == 1
        return [each.copy() for each in swarm.anchors(LEARNERS[0])], _facts(swarm)

    with tempfile.TemporaryDirectory(prefix="p2pdiloco-benchmark-") as directory:
        swarm = VirtualSwarm(Path(directory), spec, weights_of(trainers[0]), spec.seed)
        return swarm.play(scenario)


def install(trainer: LocalModel, vectors: Sequence[Vector]) -> None:
    for p, vector in enumerate(vectors):
        trainer.overwrite_fragment(p, vector)


def _facts(swarm: VirtualSwarm) -> dict[str, Any]:
    states = [swarm.shells[name].node.state for name in LEARNERS]
    ledgers, plan = [state.ledger.totals() for state in states], states[0].plan
    assert plan
    merged_share = sum(each.merged for each in ledgers) / sum(each.processed for each in ledgers)
    return {
        "inner_steps": plan.times.inner_steps,
        "density": plan.density,
        "merged_share": round(merged_share, 3),
        "named": sorted({peer for name in LEARNERS for peer in swarm.named_by(name)}),
    }
