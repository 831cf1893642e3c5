"""One run of a cell of `benchmarks.convergence.own_data` in the virtual swarm."""

import asyncio
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any
from unittest.mock import patch

from benchmarks.convergence.own_data_cells import EPOCHS, EXAMPLE_S, OVERHEAD_S, UPLINK_MBIT_S, Cell
from benchmarks.convergence.own_data_job import OwnDataJob
from benchmarks.harness.convergence.owner import Owner
from benchmarks.harness.convergence.whole_run import BOOTSTRAP_PEER, SCRATCH, install
from benchmarks.harness.shared_decoding import shared_decoding
from benchmarks.harness.virtual_swarm import SAVE_PERIOD_S, Member, VirtualSwarm
from p2pdiloco.learn.inner_loop import InnerLoop
from p2pdiloco.optim.merge import Vector
from p2pdiloco.protocol.events import DataCounted
from p2pdiloco.spec import RunSpec
from p2pdiloco.strategies.quorum import timing
from p2pdiloco_daemon.training.learner.messages import HeldOutScore
from p2pdiloco_daemon.training.shell.node_shell import NodeShell
from p2pdiloco_daemon.workflows.doctor.comparisons import weights_of

POLL_S = 1.0
TIME_MAX = 10.0
"""A swarm that has not ended after this multiple of its ideal time has failed."""


def run_swarm(job: OwnDataJob, cell: Cell, spec: RunSpec) -> dict[str, Any]:
    """Returns the scores of the final model, and facts about the run."""
    assert spec.genesis
    scale = cell.num_values / spec.genesis.num_parameters
    with (
        tempfile.TemporaryDirectory(prefix="p2pdiloco-benchmark-", dir=SCRATCH) as directory,
        patch.object(timing, "PULL_BYTES_PER_S_MIN", timing.PULL_BYTES_PER_S_MIN / scale),
        shared_decoding(),
    ):
        run = _Run(job, cell, spec, Path(directory))
        run.swarm.network.payload_scale = scale
        return run.swarm.play(run.until_the_end)


class _Run:
    """Starts and kills the cell's members on time. The first of them is never away."""

    def __init__(self, job: OwnDataJob, cell: Cell, spec: RunSpec, directory: Path) -> None:
        self._job = job
        self._cell = cell
        self._names = [f"m{index}" for index in range(len(cell.files))]
        self._trainers = [
            job.trainer(spec, name, file)
            for name, file in zip(self._names, cell.files, strict=True)
        ]
        self._evaluator = job.trainer(spec, "evaluator", cell.files[0])
        self._sizes = [len(job.examples(file)) for file in cell.files]
        self._ideal_s = cell.ideal_s(sum(self._sizes))
        self._present: set[int] = set()
        self.swarm = VirtualSwarm(directory, spec, weights_of(self._evaluator), spec.seed)
        self.swarm.save_period_s = SAVE_PERIOD_S if cell.absences else self._ideal_s

    async def until_the_end(self) -> dict[str, Any]:
        swarm = self.swarm
        owner = await self._start_owner()
        flagged: dict[str, str] = {}
        digests = None
        last_merge_time = 0.0
        while not self._has_ended():
            if self._time() > TIME_MAX:
                raise RuntimeError(f"the run has not ended in {TIME_MAX:g} times its ideal time")
            await self._come_and_go()
            await swarm.train(POLL_S)
            for name in swarm.nodes:
                flagged |= swarm.flagged_by(name)
            if swarm.digests(self._names[0]) != digests:
                digests = swarm.digests(self._names[0])
                last_merge_time = self._time()
        kept = owner.kept_model()
        steps_and_sizes = zip((each.num_steps for each in self._trainers), self._sizes, strict=True)
        return self._scores(swarm.anchors(self._names[0])) | {
            "epochs": [round(steps / size, 1) for steps, size in steps_and_sizes],
            "time": round(last_merge_time, 2),
            "merges": min(swarm.versions()),
            "models": len({swarm.digests(self._names[index]) for index in self._present}),
            "flagged": flagged,
            "kept": self._scores(kept) if kept else None,
        }

    async def _start_owner(self) -> Owner:
        """Starts the bootstrap peer and its owner."""
        self.swarm.start(Member(BOOTSTRAP_PEER, None, uplink_mbit_s=UPLINK_MBIT_S))
        await asyncio.sleep(0)  # The node exists once its task has begun.
        loses_member = any(each.end is None for each in self._cell.absences)
        owner = Owner(
            self.swarm,
            self._names,
            ends_waits=loses_member,
            epochs=EPOCHS if self._cell.absences else None,
            sample_tokens=self._job.size_of(self._cell.files[0]).tokens,
        )
        owner.start()
        return owner

    def _time(self) -> float:
        return asyncio.get_running_loop().time() / self._ideal_s

    def _has_ended(self) -> bool:
        shells = [self.swarm.shells[self._names[index]] for index in self._present]
        return bool(shells) and all(shell.finished.is_set() for shell in shells)

    async def _come_and_go(self) -> None:
        present = self._cell.present_at(self._time())
        await self.swarm.kill(*(self._names[index] for index in sorted(self._present - present)))
        self.swarm.start(*map(self._member, sorted(present - self._present)))
        self._present = present

    def _member(self, index: int) -> Member:
        """Returns a member that is about to start. One that returns keeps Adam's moments."""

        async def held_out_loss(anchors: Sequence[Vector]) -> HeldOutScore:
            file = self._cell.files[index]
            return HeldOutScore(self._job.held_out_loss(self._holding(anchors), file))

        def give_own_rows(shell: NodeShell) -> None:
            shell.held_out_loss = held_out_loss
            shell.post(DataCounted(self._job.size_of(self._cell.files[index])))

        trainer = self._trainers[index]
        trainer.steps[:] = trainer.tokens[:] = [0] * len(trainer.fragments)
        speed = self._cell.speeds[index]
        return Member(
            self._names[index],
            trainer,
            step_s=EXAMPLE_S / speed,
            overhead_s=OVERHEAD_S / speed,
            uplink_mbit_s=UPLINK_MBIT_S,
            tamper=give_own_rows,
        )

    def _scores(self, anchors: Sequence[Vector]) -> dict[str, Any]:
        return self._job.scores(self._holding(anchors), self._cell.files)

    def _holding(self, anchors: Sequence[Vector]) -> InnerLoop:
        install(self._evaluator, [each.copy() for each in anchors])
        return self._evaluator
