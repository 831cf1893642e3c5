"""A member's workload: what its node does besides training and merging."""

from collections.abc import AsyncIterator, Coroutine
from contextlib import asynccontextmanager
from dataclasses import dataclass

from aiohttp import web

from p2pdiloco_daemon.member.provision.provisioner import Fetch
from p2pdiloco_daemon.system.yielding_thread import YieldingThread
from p2pdiloco_daemon.training.learner.supervision.learner import Learner, LearnerEvent
from p2pdiloco_daemon.training.learner.supervision.local_evaluations import LoadedModel
from p2pdiloco_daemon.training.learner.supervision.report import LearnerReport
from p2pdiloco_daemon.training.reporting.reporter import WorkloadReport
from p2pdiloco_daemon.training.shell.node_shell import NodeShell
from p2pdiloco_daemon.training.shell.pressure import Serves


@dataclass(frozen=True, slots=True, kw_only=True)
class Resources:
    """What a node grants the worker of its workload."""

    threads: int
    """The threads of a worker that has a process of its own."""
    budget_bytes: int
    """The host memory that it shares with the learner."""
    executor: YieldingThread
    """The daemon's thread for merges, which also copies the weights to the worker."""


class Workload(WorkloadReport):
    """The hooks through which a workload takes part in a node's life, in their order."""

    @property
    def num_processes(self) -> int:
        """The number of processes that compute beside the learner, and share the cores with it."""
        return 0

    async def prepare(self, fetch: Fetch) -> None:
        """Fetches the workload's own files, before any others. May raise UserError."""

    @asynccontextmanager
    async def opened(self, shell: NodeShell, report: LearnerReport) -> AsyncIterator[None]:
        """Holds the resources that the routes need. The core is restored, but not running yet."""
        yield

    def add_routes(self, server: web.Application) -> None:
        """Adds routes to the peer API. The node calls this again for each new host."""

    def on_learner(self, event: LearnerEvent) -> None:
        """Handles an event of the learner. The first events may arrive before `running`."""

    @asynccontextmanager
    async def running(
        self, shell: NodeShell, learner: Learner, resources: Resources
    ) -> AsyncIterator[None]:
        """Runs the workload's worker beside the learner."""
        yield

    def background_tasks(self) -> dict[str, Coroutine[None, None, None]]:
        """Returns, by name, the work that runs until the node leaves."""
        return {}

    def evaluator(self, learner: Learner) -> LoadedModel:
        """Returns what evaluates for a bootstrap peer on this machine, once the workload runs."""
        return learner

    def serving_load(self) -> Serves | None:
        """Returns the load of the workload's requests, which pacing must not delay."""
        return None

    async def stop(self) -> None:
        """Asks the workload's worker to end, before the node says goodbye."""
