"""One run of `benchmarks.worth`: a rung of data parallel, or a swarm from its start to its end."""

import copy
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from benchmarks.convergence.workloads import LEARNERS
from benchmarks.convergence.worth_cells import (
    BOOTSTRAP_PEER_MBIT_S,
    JOBS,
    TOKENS_S,
    Cell,
    Job,
    Rung,
)
from benchmarks.harness.convergence.whole_run import BOOTSTRAP_PEER, SCRATCH, install, until_the_end
from benchmarks.harness.unsigned_run import with_layout_of
from benchmarks.harness.virtual_swarm import Member, VirtualSwarm
from p2pdiloco.protocol.learning.steering import decay_at
from p2pdiloco.recipes import with_defaults
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.section import AWAITS_RECIPE
from p2pdiloco_daemon.workflows.doctor.comparisons import weights_of


def data_parallel(job: Job, num_machines: int, rung: Rung, seed: int) -> dict[str, Any]:
    """One optimizer on the batches of all machines. Its rates decay as the swarm's do."""
    spec = rung_spec(job, num_machines, rung, seed)
    peaks = spec.inner.learning_rate, spec.inner.muon_learning_rate
    model = job.workload.model(spec)
    # Each learner has a quarter of the images, and a rung needs all of them, as the swarm has.
    names = LEARNERS if spec.traits.classifies_images else _names(num_machines)
    trainer = job.workload.trainer(model, with_layout_of(model, spec), names)
    steps = job.tokens // (rung.batch_size * job.example_tokens)
    for step in range(steps):
        trainer.set_peaks(*(peak * rung.rate_factor * decay_at(step, steps) for peak in peaks))
        trainer.step()
    return {"loss": round(job.workload.score(model)["loss"], 4), "rung": vars(rung)}


def swarm(cell: Cell, seed: int, settings: Mapping[str, Any]) -> dict[str, Any]:
    """The owner sets the end, and nothing else but `settings`, with keys like "sync.wire"."""
    job = JOBS[cell.job]
    spec = swarm_spec(cell, seed, settings)
    model = job.workload.model(spec)
    spec, names = with_layout_of(model, spec), _names(len(cell.speeds))
    trainers = [job.workload.trainer(copy.deepcopy(model), spec, [name]) for name in names]
    step_s = spec.inner.batch_size * job.example_tokens / TOKENS_S
    members = [
        Member(name, trainer, step_s / speed, uplink_mbit_s=cell.uplink_mbit_s)
        for name, trainer, speed in zip(names, trainers, cell.speeds, strict=True)
    ]
    uplink = cell.uplink_mbit_s if cell.bootstrap_peer_is_at_home else BOOTSTRAP_PEER_MBIT_S
    members.append(Member(BOOTSTRAP_PEER, None, uplink_mbit_s=uplink))
    with tempfile.TemporaryDirectory(prefix="p2pdiloco-benchmark-", dir=SCRATCH) as directory:
        nodes = VirtualSwarm(Path(directory), spec, weights_of(trainers[0]), seed)
        nodes.charges_merges = True

        async def scenario() -> dict[str, Any]:
            nodes.start(*members)
            facts = await until_the_end(nodes, names[0], job.tokens / TOKENS_S)
            install(trainers[0], [each.copy() for each in nodes.anchors(names[0])])
            return facts

        facts = nodes.play(scenario)
    return {"loss": round(job.workload.score(trainers[0].model)["loss"], 4), **facts}


def _names(num: int) -> list[str]:
    return [*LEARNERS, *(f"m{i}" for i in range(len(LEARNERS), num))][:num]


def rung_spec(job: Job, num_machines: int, rung: Rung, seed: int) -> RunSpec:
    spec = with_defaults(job.workload.draft(seed))
    changes = {"batch_size": num_machines * rung.batch_size, "schedule": "constant"}
    return spec.model_copy(update={"inner": spec.inner.model_copy(update=changes)})


def swarm_spec(cell: Cell, seed: int, settings: Mapping[str, Any]) -> RunSpec:
    job = JOBS[cell.job]
    draft = job.workload.draft(seed)
    tokens = job.tokens * sum(cell.speeds)
    counted = tokens / job.example_tokens if draft.traits.classifies_images else tokens
    tree = draft.model_dump(exclude_unset=True) | {"end": {"tokens": round(counted)}}
    return with_settings(tree, {**cell.settings, **settings})


def with_settings(draft: Mapping[str, Any], settings: Mapping[str, Any]) -> RunSpec:
    """Resolves a draft's tables, after setting keys like "sync.wire"."""
    tree = copy.deepcopy(dict(draft))
    for path, value in settings.items():
        table, key = path.split(".")
        tree.setdefault(table, {})[key] = tuple(value) if isinstance(value, list) else value
    return with_defaults(RunSpec.model_validate(tree, context=AWAITS_RECIPE))
