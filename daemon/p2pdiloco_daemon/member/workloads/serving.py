"""The workload of a node that generates text with the model in training."""

import asyncio
from collections.abc import AsyncIterator, Coroutine
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial

from aiohttp import web

from p2pdiloco.spec.signed import SignedSpec
from p2pdiloco_daemon.member.node_options import NodeOptions
from p2pdiloco_daemon.member.parts import NodeParts
from p2pdiloco_daemon.member.workloads.interface import Resources, Workload
from p2pdiloco_daemon.status import view
from p2pdiloco_daemon.status.api_routes import add_api
from p2pdiloco_daemon.status.facts import Facts
from p2pdiloco_daemon.storage.node_storage import NodeStorage
from p2pdiloco_daemon.system.sensors import usable_cores
from p2pdiloco_daemon.training.learner.supervision.learner import Learner
from p2pdiloco_daemon.training.rl.worker.report import RolloutReport
from p2pdiloco_daemon.training.rl.worker.worker import (
    Policy,
    RolloutEvent,
    RolloutOptions,
    Rollouts,
    running_rollouts,
)
from p2pdiloco_daemon.training.rl.yielding import Yielding, are_cores_scarce
from p2pdiloco_daemon.training.shell.node_shell import NodeShell
from p2pdiloco_daemon.training.shell.pressure import Serves


class ServingWorkload(Workload):
    """Runs a rollout worker, which answers the node's requests for completions."""

    def __init__(self, parts: NodeParts, options: NodeOptions, signed: SignedSpec) -> None:
        self.worker_report: RolloutReport | None = None
        """None unless the worker runs."""
        self._parts = parts
        self._options = options
        self._signed = signed
        self._completions = parts.requests.completions
        self._rollouts: Rollouts | None = None
        self._yielding: Yielding | None = None

    @property
    def num_processes(self) -> int:
        return 0 if self._shares_learners_process else 1

    @property
    def _shares_learners_process(self) -> bool:
        compute = self._options.compute
        return not (compute.attach or compute.shard)

    def add_routes(self, server: web.Application) -> None:
        if self._options.compute.serve:
            add_api(server.router, self._completions.handle)

    @asynccontextmanager
    async def running(
        self, shell: NodeShell, learner: Learner, resources: Resources
    ) -> AsyncIterator[None]:
        report = RolloutReport()
        options = self._worker_options(shell.storage, learner, resources)
        on_event = partial(self._on_worker, report)
        should_yield = await self._should_merges_yield(resources.threads)
        async with running_rollouts(options, on_event, resources.executor) as rollouts:
            self.worker_report = report
            self._rollouts = rollouts
            if should_yield:
                allowance = shell.node.read.pause_allowance
                self._yielding = Yielding(resources.executor, rollouts.is_answering, allowance)
            self._completions.model = self._signed.spec.name
            self._completions.rollouts = rollouts
            try:
                yield
            finally:
                self._completions.rollouts = None
                self._rollouts = None
                self.worker_report = None

    def background_tasks(self) -> dict[str, Coroutine[None, None, None]]:
        return {"yielding": self._yielding.run()} if self._yielding else {}

    def serving_load(self) -> Serves | None:
        return self.worker_report

    async def stop(self) -> None:
        if self._rollouts:
            await self._rollouts.stop()

    def add_sections(self, status: view.Status, now: float) -> view.Status:
        if self.worker_report is None:
            return status
        rollouts = self.worker_report.status(now)
        if self._yielding:
            rollouts = self._yielding.add_to(rollouts)
        return replace(status, rollouts=rollouts)

    def add_facts(self, facts: Facts) -> Facts:
        report = self.worker_report
        return replace(facts, rollouts_death=report.death) if report else facts

    async def _should_merges_yield(self, threads: int) -> bool:
        if self._signed.spec.traits.rolls_out:  # The whole swarm waits for each merge.
            return False
        compute = self._options.compute
        num_learners = 1 + len(compute.more_devices)
        num_processes = num_learners + self.num_processes
        num_cores = await asyncio.to_thread(usable_cores)
        return are_cores_scarce(compute.device, threads, num_processes, num_cores)

    def _on_worker(self, report: RolloutReport, event: RolloutEvent) -> None:
        report.take(event, asyncio.get_running_loop().time())

    def _worker_options(
        self, storage: NodeStorage, learner: Learner, resources: Resources
    ) -> RolloutOptions:
        signed = self._signed
        options = self._options
        return RolloutOptions(
            spec=signed.spec,
            fragments=storage.replica.fragments,
            newest=partial(_newest_policy, storage),
            device=options.compute.device,
            threads=resources.threads,
            backend=options.compute.rollout_backend,
            preferences=options.compute.preferences,
            budget_bytes=resources.budget_bytes,
            directory=str(self._parts.node_dir.directory),
            host=learner.thread_host if self._shares_learners_process else None,
            forkserver=options.forkserver,
        )


def _newest_policy(storage: NodeStorage) -> Policy | None:
    """Returns the anchors as a policy, once all are held."""
    held = [storage.replica.state(p) for p in range(len(storage.replica.fragments))]
    states = [state for state in held if state]
    if len(states) < len(held):
        return None
    return Policy(sum(state.version for state in states), [state.anchor for state in states])
