"""The workload of a member of an RL run."""

import asyncio
from collections.abc import AsyncIterator, Coroutine
from contextlib import asynccontextmanager
from dataclasses import replace

from aiohttp import web

from p2pdiloco.spec.files import RunFiles
from p2pdiloco.spec.genesis import CODE_FILE
from p2pdiloco.spec.signed import SignedSpec
from p2pdiloco_daemon.member.node_options import NodeOptions
from p2pdiloco_daemon.member.parts import NodeParts
from p2pdiloco_daemon.member.provision.provisioner import Fetch
from p2pdiloco_daemon.member.workloads.interface import Resources
from p2pdiloco_daemon.member.workloads.serving import ServingWorkload
from p2pdiloco_daemon.status import view
from p2pdiloco_daemon.status.facts import Facts
from p2pdiloco_daemon.status.findings import Cause
from p2pdiloco_daemon.training.learner.supervision.learner import Learner, LearnerEvent
from p2pdiloco_daemon.training.learner.supervision.local_evaluations import LoadedModel
from p2pdiloco_daemon.training.learner.supervision.report import LearnerReport, ShareReport
from p2pdiloco_daemon.training.rl.dispatch.service import RlService
from p2pdiloco_daemon.training.rl.results import Results, add_results, with_results
from p2pdiloco_daemon.training.rl.user_code.consent import require_consent
from p2pdiloco_daemon.training.rl.user_code.contents import reward_names
from p2pdiloco_daemon.training.rl.user_code.task import code_of, open_rl_task, require_loadable
from p2pdiloco_daemon.training.rl.worker.evaluator import WorkerEvaluator
from p2pdiloco_daemon.training.rl.worker.messages import Installed
from p2pdiloco_daemon.training.rl.worker.report import RolloutReport
from p2pdiloco_daemon.training.rl.worker.worker import RolloutEvent
from p2pdiloco_daemon.training.shell.node_shell import NodeShell

NEEDS_CONSENT = "This run has code of its own: answer the question in the node's terminal."


class RlWorkload(ServingWorkload):
    """The workload of an RL member.

    It generates turns with the rollout worker, dispatches them while this node is elected, and
    gives the learner its share of each step's episodes.
    """

    _service: RlService
    _shares: ShareReport
    """`opened` sets both."""

    def __init__(self, parts: NodeParts, options: NodeOptions, signed: SignedSpec) -> None:
        super().__init__(parts, options, signed)
        self._evaluator: WorkerEvaluator | None = None

    async def prepare(self, fetch: Fetch) -> None:
        """Fetches the owner's code, if the run has any, and starts it once the member agrees."""
        spec = self._signed.spec
        if spec.code_digest is None:
            return
        options = self._options
        files = RunFiles.in_directory(options.directory)
        await fetch(CODE_FILE)
        with self._parts.status.provision.in_stage(Cause.NEEDS_CONSENT, NEEDS_CONSENT):
            await require_consent(
                options.directory, files.code, spec.code_digest, options.flags.allow_code
            )
        await asyncio.to_thread(require_loadable, code_of(spec, files))
        await fetch("task/")

    @asynccontextmanager
    async def opened(self, shell: NodeShell, report: LearnerReport) -> AsyncIterator[None]:
        signed = self._signed
        files = RunFiles.in_directory(self._parts.node_dir.directory)
        with open_rl_task(signed.spec, files) as task:
            self._service = RlService(signed, shell, self._parts.traffic, files, task)
            self._shares = report.shares
            self._shares.names = await asyncio.to_thread(reward_names, files.task)
            yield

    def add_routes(self, server: web.Application) -> None:
        super().add_routes(server)
        self._service.add_to(server)
        add_results(server, self.results, self._parts.traffic)

    def results(self, step: int, count: int) -> Results:
        """Returns this node's shares from `step` on, and `count` of its newest episodes."""
        return Results(
            shares=[share for share in self._shares.recent if share.step >= step],
            episodes=list(self._service.episodes.newest_first)[:count],
            outage=self._service.watch.outage,
        )

    def on_learner(self, event: LearnerEvent) -> None:
        self._service.on_learner(event)

    @asynccontextmanager
    async def running(
        self, shell: NodeShell, learner: Learner, resources: Resources
    ) -> AsyncIterator[None]:
        shell.tell("this run learns from rollouts: this node generates, too")
        async with super().running(shell, learner, resources):
            self._service.learner = learner
            self._service.rollouts = self._rollouts
            try:
                yield
            finally:
                self._service.learner = None
                self._service.rollouts = None

    def evaluator(self, learner: Learner) -> LoadedModel:
        assert self._rollouts
        self._evaluator = WorkerEvaluator(learner, self._rollouts)
        return self._evaluator

    def background_tasks(self) -> dict[str, Coroutine[None, None, None]]:
        parts = self._parts
        return {"dispatching": self._service.dispatch(parts.exchange, parts.network.session)}

    def add_sections(self, status: view.Status, now: float) -> view.Status:
        status = replace(super().add_sections(status, now), dispatching=self._service.status())
        return with_results(status, self._shares, tuple(self._service.episodes.newest_first))

    def add_facts(self, facts: Facts) -> Facts:
        outage = self._service.watch.outage
        return replace(super().add_facts(facts), reward_failure=outage.reason if outage else None)

    def _on_worker(self, report: RolloutReport, event: RolloutEvent) -> None:
        super()._on_worker(report, event)
        if isinstance(event, Installed):
            self._service.episodes.on_version(event.version)
        self._service.watch.on_worker(event)
        if self._evaluator:
            self._evaluator.on_worker(event)
