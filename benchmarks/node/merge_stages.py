"""Measures the constants of `p2pdiloco.planning.cpu_budget`, and how well that model fits.

    python -m benchmarks.node.merge_stages

Nodes in one process merge a fragment of 5 M values with the settings of a new adapter, at several
densities and with two or four members. Their learners add noise. Each job of a worker thread is
timed by its CPU time, on one core. The first merge is left out, since it has no error buffer. The
constants are fitted by non-negative least squares; copy them to `COSTS_NS` when merges change.
"""

import argparse
import os
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np
from scipy.optimize import nnls

from benchmarks.harness.drifting_trainer import DriftingTrainer
from benchmarks.harness.reporting import RESULTS, machine, table, write
from benchmarks.harness.virtual_swarm import Member, VirtualSwarm
from benchmarks.harness.virtual_worker import STAGE_OF_JOB
from p2pdiloco.optim.fragments import fragments_of
from p2pdiloco.optim.merge import Vector
from p2pdiloco.optim.paging import Allocator
from p2pdiloco.planning.cpu_budget import MergeWork, Stage, Terms
from p2pdiloco.recipes import with_defaults
from p2pdiloco.spec import (
    AdapterSpec,
    GenesisSpec,
    Manifest,
    ModelSpec,
    RunSpec,
    SyncSpec,
    TensorLayout,
)
from p2pdiloco.strategies.quorum import auditor
from p2pdiloco_daemon.storage.node_storage import NodeStorage
from p2pdiloco_daemon.system.processes import shared_memory
from p2pdiloco_daemon.training.learner.supervision.delivery import Delivery
from p2pdiloco_daemon.training.shell.node_shell import NodeShell

NUM_TENSORS = 100
CASES = ((1 / 4, 2), (1 / 32, 2), (1 / 4, 4), (1 / 16, 4), (1 / 256, 4))
"""The density and the number of members."""
MERGES_TIMED = 2
STEP_S = 2.0
_STAGE_OF_CALL = STAGE_OF_JOB | {"move_out": Stage.SNAPSHOT, "write": Stage.INSTALL}
_STAGE_OF_SIDE_JOB = {"size_of": Stage.SCREEN, "direction_findings": Stage.SCREEN}

Times = dict[Stage, float]


class Stopwatch:
    """Adds up the CPU time of each stage."""

    def __init__(self) -> None:
        self._spent_s: defaultdict[Stage, float] = defaultdict(float)
        self._num_runs: Counter[Stage] = Counter()

    def timed(self, function: Callable[..., Any]) -> Callable[..., Any]:
        """Returns the function, which is timed if it belongs to a stage."""
        name = function.__name__
        stage = _STAGE_OF_CALL.get(name) or _STAGE_OF_SIDE_JOB.get(name)
        if stage is None:
            return function

        def call(*args: Any, **kwargs: Any) -> Any:
            started = time.process_time()
            result = function(*args, **kwargs)
            self._spent_s[stage] += time.process_time() - started
            self._num_runs[stage] += name in _STAGE_OF_CALL
            return result

        return call

    def take_means(self) -> Times:
        """Returns the mean time of each stage that has run, and starts afresh."""
        means = {stage: self._spent_s[stage] / num for stage, num in self._num_runs.items() if num}
        self._spent_s.clear()
        self._num_runs.clear()
        return means


def spec_for(work: MergeWork) -> RunSpec:
    """Returns a run of one fragment. Its members know no uplinks, and so keep the density."""
    draft = RunSpec(
        name="stages",
        model=ModelSpec(checkpoint="base"),
        adapter=AdapterSpec(),
        sync=SyncSpec(wire="sparse", num_fragments=1, density=work.density),
    )
    size = round(work.num_values / NUM_TENSORS)
    tensors = tuple(TensorLayout(name=f"layer.{i}", shape=(size,)) for i in range(NUM_TENSORS))
    return with_defaults(draft).with_genesis(
        GenesisSpec(
            num_parameters=NUM_TENSORS * size,
            tensors=tensors,
            state_digests=("0" * 64,),
            manifest=Manifest(task="text"),
        )
    )


class _NoisyTrainer(DriftingTrainer):
    """Adds its noise only when it is read, since each step would cost as much as a merge."""

    def move(self, rate: float, steps: int) -> None:
        pass

    def read_fragment(self, p: int, out: Vector) -> None:
        self.values += self.noise * self._rng.standard_normal(self.values.size, np.float32)
        super().read_fragment(p, out)


def measure(work: MergeWork, directory: Path) -> Times:
    """Returns the mean CPU time of each stage that a merge of this size has."""
    spec = spec_for(work)
    [fragment] = fragments_of(spec)
    swarm = VirtualSwarm(directory, spec, [np.zeros(fragment.size, np.float32)])
    stopwatch = Stopwatch()
    compute = NodeStorage.compute

    def timed_compute(storage: NodeStorage, call: Any, *args: Any, **kwargs: Any) -> Any:
        return compute(storage, stopwatch.timed(call), *args, **kwargs)

    async def reach(version: int) -> None:
        while not swarm.nodes or swarm.versions()[0] < version:
            await swarm.train(STEP_S)
        await swarm.train(STEP_S)

    async def scenario() -> None:
        for number in range(work.num_contributors):
            name = f"member {number}"
            swarm.start(Member(name, _NoisyTrainer((fragment,), name), STEP_S, _use_memory))
        await reach(1)
        stopwatch.take_means()
        await reach(1 + MERGES_TIMED)

    with (
        patch.object(NodeStorage, "compute", timed_compute),
        patch.object(Delivery, "write", stopwatch.timed(Delivery.write)),
        patch.multiple(auditor, AUDITS_PER_MERGE=1.0, AUDITS_PER_ODD_MERGE=1.0),
    ):
        swarm.play(scenario)
    _time_snapshot(stopwatch, fragment.size)
    return stopwatch.take_means()


def _use_memory(shell: NodeShell) -> None:
    """Keeps a node's vectors in memory, as a daemon does unless it is short of that."""
    shell.storage.replica.scratch = Allocator()


def _time_snapshot(stopwatch: Stopwatch, size: int) -> None:
    """Times the one stage that a learner without a process lacks."""
    descriptor = shared_memory.open_memory_file(shared_memory.memory_bytes([size]))
    memory = shared_memory.SharedTensors(descriptor, [size])
    os.close(descriptor)
    [vector] = memory.outgoing
    vector.fill(1.0)
    stopwatch.timed(memory.move_out)(vector)


def fit(stage: Stage, measured: Mapping[MergeWork, Times]) -> Terms:
    """Returns the nanoseconds per value that explain the times of a stage best."""
    cases = [work for work, times in measured.items() if stage in times]
    amounts = [work.amounts(stage) for work in cases]
    costs_ns, _ = nnls(amounts, [1e9 * measured[work][stage] for work in cases])
    return Terms(*(round(float(each), 1) for each in costs_ns))


def report(measured: Mapping[MergeWork, Times], costs_ns: Mapping[Stage, Terms]) -> str:
    def cell(stage: Stage, work: MergeWork) -> str:
        if stage not in measured[work]:
            return ""
        modelled_ns = np.dot(costs_ns[stage], work.amounts(stage))
        return f"{1e3 * measured[work][stage]:.0f} ({1e-6 * modelled_ns:.0f})"

    times = [(stage, *(cell(stage, work) for work in measured)) for stage in Stage]
    costs = [(stage, *costs_ns[stage]) for stage in Stage]
    return "\n\n".join(
        [
            "CPU milliseconds of each stage, with the model's in parentheses:",
            table(("stage", *map(_name_of, measured)), times),
            "The model's nanoseconds:",
            table(("stage", "per value", "per contributed value", "per merged value"), costs),
        ]
    )


def _name_of(work: MergeWork) -> str:
    return f"{work.num_contributors} members at 1/{1 / work.density:g}"


def main() -> None:
    parser = argparse.ArgumentParser(description="Fits the model of a merge's processor time.")
    parser.add_argument("--values", type=int, default=5_000_000, help="the size of the fragment")
    parser.add_argument("--output", type=Path, default=RESULTS, metavar="DIR", help="for results")
    options = parser.parse_args()
    measured = {}
    for density, num_members in CASES:
        work = MergeWork(options.values, density, num_members)
        with tempfile.TemporaryDirectory(prefix="p2pdiloco-benchmark-") as directory:
            measured[work] = measure(work, Path(directory))
    costs_ns = {stage: fit(stage, measured) for stage in Stage}
    times_s = {_name_of(work): times for work, times in measured.items()}
    result = machine() | {"times_s": times_s, "costs_ns": costs_ns}
    write(options.output / "merge_stages", result, report(measured, costs_ns), {"options": options})


if __name__ == "__main__":
    main()
