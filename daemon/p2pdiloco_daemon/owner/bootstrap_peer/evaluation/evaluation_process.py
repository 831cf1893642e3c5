"""The daemon's handle on a process that evaluates without training; see `evaluation_child.py`.

It needs no node, only the run's spec and the directory with its files. Unlike a learner, the
process is not restarted: once it has ended, every request raises the reason.
"""

import logging
from collections.abc import AsyncIterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import get_args

from p2pdiloco.errors import UserError
from p2pdiloco.optim.fragments import fragments_of
from p2pdiloco.optim.merge import Vector
from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.system.processes.child import Child
from p2pdiloco_daemon.system.processes.diagnostics import Death
from p2pdiloco_daemon.system.processes.forkserver import Forkserver
from p2pdiloco_daemon.system.processes.shared_memory import SharedTensors
from p2pdiloco_daemon.system.processes.supervisor import Supervisor, kept_alive
from p2pdiloco_daemon.system.processes.watchdog import Activity
from p2pdiloco_daemon.system.progress import TENSOR, Count
from p2pdiloco_daemon.system.waiting import Changes
from p2pdiloco_daemon.training.learner.handshake import Refused
from p2pdiloco_daemon.training.learner.messages import (
    UNLIMITED,
    Alive,
    Command,
    EvaluateIncoming,
    IncomingEvaluated,
    Message,
    Ready,
    Remarked,
    SampleCounted,
    Start,
    Stop,
)
from p2pdiloco_daemon.training.learner.supervision.delivery import Transfers
from p2pdiloco_daemon.training.learner.supervision.local_evaluations import LocalEvaluations

logger = logging.getLogger(__name__)


class NotEnoughMemory(UserError):
    """This machine does not have enough free memory for an evaluation now."""


class ProcessHung(UserError):
    """The watchdog has given up on the evaluation process."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ProcessOptions:
    """What an evaluation process may use."""

    device: str = "auto"
    threads: int = 1
    limit_bytes: int | None = None
    """The user's limit on the host's memory."""
    forkserver: Forkserver | None = None


@asynccontextmanager
async def running_evaluation_process(
    spec: RunSpec, directory: Path, options: ProcessOptions, evaluations: LocalEvaluations
) -> AsyncIterator[EvaluationProcess]:
    """Runs an evaluation process during the block, and keeps its account in `evaluations`.

    An exception in the block is raised as an ExceptionGroup.
    """
    sizes = [fragment.size for fragment in fragments_of(spec)]
    start = Start(
        spec=spec.model_dump_json(),
        directory=str(directory),
        node_key="",
        device=options.device,
        threads=options.threads,
        budget_bytes=options.limit_bytes or UNLIMITED,
    )

    def make(memory_fd: int) -> EvaluationProcess:
        transfers = Transfers(SharedTensors(memory_fd, sizes), copier)
        return EvaluationProcess(start, transfers, evaluations, memory_fd, options.forkserver)

    with ThreadPoolExecutor(1, "copier") as copier:
        async with kept_alive(make, sizes) as process:
            yield process


class EvaluationProcess(Supervisor[Command, Message | Refused]):
    """A `LoadedModel` that takes no steps. Create it with `running_evaluation_process`."""

    name = "the evaluation process"
    module = "p2pdiloco_daemon.owner.bootstrap_peer.evaluation.evaluation_child"
    messages = (*get_args(Message), Refused)
    goodbye = Stop()
    asked_s = 0.0  # It has nothing to save.

    def __init__(
        self,
        start: Start,
        transfers: Transfers,
        evaluations: LocalEvaluations,
        memory_fd: int,
        forkserver: Forkserver | None,
    ) -> None:
        super().__init__(start.threads, memory_fd, forkserver)
        self.evaluations = evaluations
        self.loading: Count | None = Count("Loading the model to evaluate it", TENSOR)
        """The progress of the load, until the process is ready."""
        self.failure: UserError | None = None
        """Why the process has ended, once it has."""
        self._start = start
        self._transfers = transfers
        self._refusal: str | None = None
        self._changes = Changes()

    @property
    def is_up(self) -> bool:
        return not (self.loading or self.failure)

    @property
    def is_failing(self) -> bool:
        return self.failure is not None

    async def until_up(self) -> None:
        """Waits until the model is loaded. Raises UserError if the process has ended."""
        await self._changes.until(lambda: self.is_up or self.failure)
        if self.failure:
            raise self.failure

    async def evaluate_anchors(
        self, anchors: Sequence[Vector], wants_answers: bool, sample_share: float, answers_s: float
    ) -> IncomingEvaluated:
        """Evaluates as `Learner.evaluate_anchors` does, once the model is loaded."""
        await self.until_up()
        command = EvaluateIncoming(wants_answers, sample_share, answers_s)
        reply = await self._transfers.lend(anchors, command)  # The watchdog bounds this wait.
        if reply is None:
            await self._changes.until(lambda: self.failure)
            assert self.failure
            raise self.failure
        self.evaluations.charge(command, reply)
        if not reply.was_evaluated:
            raise UserError(f"{self.name} gave no {'answers' if wants_answers else 'loss'}")
        return reply

    def _start_command(self) -> Start:
        return self._start

    async def _deliver(self, child: Child[Command], message: Message | Refused) -> None:
        match message:
            case Refused(reason):
                self._refusal = reason
            case Remarked(text):
                logger.warning("%s", text)
            case Ready():
                child.is_ready = True
                self.loading = None
                self._changes.notify()
            case Alive():
                self._watchdog.progress(Activity[message.activity])
                self.evaluations.note_progress(message)
                if self.loading and message.num_total:
                    self.loading = self.loading._replace(
                        done=message.num_done, total=message.num_total
                    )
            case SampleCounted():
                self.evaluations.note_progress(message)
            case IncomingEvaluated():
                self._transfers.finish_evaluation(child, message)

    async def _run_alongside(self, child: Child[Command]) -> None:
        await self._transfers.run(child)

    def _report_crash(self, death: Death, restart_in_s: float) -> None:
        self._stopping.set()
        if self._refusal:
            self.failure = NotEnoughMemory(self._refusal)
        else:
            self.failure = (ProcessHung if self._hung_in else UserError)(death.summary)
        self._changes.notify()

    def _on_exit(self, reason: str) -> None:
        self.evaluations.counts = (0, 0)
        self._transfers.clear()
