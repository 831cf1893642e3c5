"""Supervises the rollout worker, updates its policy, and relays its completions.

The worker (`loop.py`) generates text with the merged model, which is copied to it through shared
memory whenever there is a newer one. It normally runs as a thread of the learner's process.

The worker is restarted when it fails or hangs, or when its process dies. Pending requests then
fail, and are not retried. The work of RL runs is in `trajectories.py`.
"""

import asyncio
import json
import logging
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Executor
from contextlib import AbstractAsyncContextManager, contextmanager
from dataclasses import dataclass, field, replace
from typing import get_args

from p2pdiloco.export.decoding import Decoding
from p2pdiloco.models.memory.fit import Preferences
from p2pdiloco.optim.fragments import Fragment
from p2pdiloco.optim.paging import pieces
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.rl import ROWS_MAX
from p2pdiloco_daemon.system.processes.child import Child
from p2pdiloco_daemon.system.processes.child_thread import ThreadHost
from p2pdiloco_daemon.system.processes.diagnostics import CRASH_LOOP_DEATHS, Death
from p2pdiloco_daemon.system.processes.forkserver import Forkserver
from p2pdiloco_daemon.system.processes.shared_memory import SharedTensors, Vector, fill
from p2pdiloco_daemon.system.processes.supervisor import Supervisor, kept_alive
from p2pdiloco_daemon.system.processes.watchdog import Activity
from p2pdiloco_daemon.training.learner.messages import UNLIMITED
from p2pdiloco_daemon.training.rl.worker.interface import RolloutsBusy, RolloutsFull
from p2pdiloco_daemon.training.rl.worker.messages import (
    Cancel,
    Command,
    Echoed,
    Evaluated,
    Finished,
    Installed,
    InstallWeights,
    Message,
    Noted,
    Progressed,
    Ready,
    RequestRefused,
    Start,
    Stop,
    Submit,
)
from p2pdiloco_daemon.training.rl.worker.trajectories import TURNS_MAX, LocalWorker
from p2pdiloco_daemon.training.rollout_backends import TORCH, VLLM

ANSWERS_MAX = 256
"""Completions that may run or wait. Evaluation programs send several batches of prompts at once."""
QUESTIONS_BYTES_MAX = 1 << 24
"""The limit on the total size of their prompts, which is about four million tokens."""

REFRESH_S = 5.0
"""The shortest time between policy updates, each of which drops the cached prefixes."""
REFRESH_SHARE_MAX = 0.05
"""The largest fraction of time that updates of all weights may take.

It does not apply to adapters, whose updates are slow only when the machine stalls.
"""
POLL_S = 0.5
"""The interval between checks for a newer policy."""
RL_POLL_S = 0.1
"""An RL run generates nothing until the newest policy is installed, so it checks more often."""

VLLM_DEATHS_MAX = 3
"""After this many crashes or hangs of a worker with vLLM, the built-in engine takes over."""

STOP_ASKED_S = 1.0
"""The time that a stopping worker gets to finish its current step."""

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Policy:
    """A whole model, as one immutable float32 vector per fragment."""

    version: int
    """The sum of the fragments' versions."""
    values: Sequence[Vector]

    def is_same(self, other: Policy) -> bool:
        """Returns whether both hold the same weights.

        Vectors are never changed, so identity decides.
        """
        return all(a is b for a, b in zip(self.values, other.values, strict=True))


@dataclass(frozen=True, slots=True)
class Died:
    """The worker has ended unexpectedly, and all pending requests failed."""

    reason: str
    restart_in_s: float
    death: Death | None = field(default=None, kw_only=True, compare=False)
    """The parts of `reason`, if a supervisor has seen the process end."""


@dataclass(frozen=True, slots=True)
class Asked:
    """A completion was sent to the worker."""

    id: int


Question = Submit
"""A completion request; `Rollouts.answering` assigns its id."""
AnswerEvent = Echoed | Progressed | Finished | RequestRefused | Died
Answer = asyncio.Queue[AnswerEvent]
"""The events of one completion. The queue needs no limit, since its tokens are limited."""

RolloutEvent = Message | Died | Asked
OnEvent = Callable[[RolloutEvent], None]


@dataclass(frozen=True, slots=True, kw_only=True)
class RolloutOptions:
    """Settings of the rollout worker. `newest` gives the policy to serve, or None while there is
    none."""

    spec: RunSpec
    fragments: tuple[Fragment, ...]
    newest: Callable[[], Policy | None]
    device: str = "cpu"
    threads: int = 1
    backend: str = TORCH
    preferences: Preferences = field(default_factory=Preferences)
    budget_bytes: int = UNLIMITED
    host: ThreadHost | None = None
    """The learner's process. Without it, the worker is a process of its own."""
    forkserver: Forkserver | None = None
    directory: str = ""
    """The node's directory, which holds the run's files."""


def running_rollouts(
    options: RolloutOptions, on_event: OnEvent, executor: Executor
) -> AbstractAsyncContextManager[Rollouts]:
    """Runs a worker for the duration of the block. `executor` copies the weights."""
    return kept_alive(
        lambda memory_fd: Rollouts(options, on_event, executor, memory_fd),
        [fragment.size for fragment in options.fragments],
    )


class Rollouts(Supervisor[Command, Message], LocalWorker):
    """The supervised rollout worker; made by `running_rollouts`."""

    name = "the rollout worker"
    module = "p2pdiloco_daemon.training.rl.worker.process"
    thread_module = "p2pdiloco_daemon.training.rl.worker.assembly"
    messages = get_args(Message)
    goodbye = Stop()
    asked_s = STOP_ASKED_S

    def __init__(
        self, options: RolloutOptions, on_event: OnEvent, executor: Executor, memory_fd: int
    ) -> None:
        Supervisor.__init__(self, options.threads, memory_fd, options.forkserver)
        LocalWorker.__init__(self)
        self.chats: bool | None = None
        """Whether the model has a chat template; None until the worker is ready."""
        self.length_max = 0
        """The most tokens of a prompt and its answer, once the worker is ready."""
        self.decoding: Decoding | None = None
        """The decoding that the run's export asks for, if any, once the worker is ready."""
        self._options = options
        self._on_event = on_event
        self._executor = executor
        self._memory = SharedTensors(memory_fd, [f.size for f in options.fragments])
        self._answers: dict[int, Answer] = {}
        self._questions_bytes = 0
        self._policy: Policy | None = None
        """The last installed policy, kept across restarts."""
        self._installed: asyncio.Queue[Installed] = asyncio.Queue()
        self._is_installing = False
        self._num_crashes = 0
        self._evaluating = asyncio.Lock()
        self._is_in_crash_loop = False

    @property
    def is_failing(self) -> bool:
        """Whether the worker keeps ending before it serves."""
        return self._is_in_crash_loop

    async def evaluate(self, anchors: Sequence[Vector]) -> Evaluated:
        """Returns the held-out reward of these weights. Raises RolloutsBusy or TurnRefused."""
        async with self._evaluating:
            loop = asyncio.get_running_loop()
            await loop.run_in_executor(self._executor, _copy, anchors, self._memory.outgoing)
            return await self._evaluate()

    def is_answering(self) -> bool:
        """Returns whether any completion is unfinished. Any thread may call it."""
        return bool(self._answers)

    @contextmanager
    def answering(self, question: Question) -> Iterator[Answer]:
        """Streams a completion, or raises RolloutsBusy. Leaving the block cancels it."""
        child = self._serving_child()
        num_bytes = question.num_bytes
        is_too_large = self._questions_bytes + num_bytes > QUESTIONS_BYTES_MAX
        if len(self._answers) >= ANSWERS_MAX or is_too_large:
            raise RolloutsFull(f"{len(self._answers)} answers are in work; ask again later")
        number = next(self._ids)
        answer = Answer()
        self._answers[number] = answer
        child.send(replace(question, id=number))
        self._on_event(Asked(number))
        self._questions_bytes += num_bytes
        try:
            yield answer
        finally:
            self._questions_bytes -= num_bytes
            if self._answers.pop(number, None) is not None:
                child.send(Cancel(number))

    def _serving_child(self) -> Child[Command]:
        if self._child is None or self.version is None:
            raise RolloutsBusy("the rollout worker is starting; ask again in some seconds")
        return self._child

    async def _start_child(self) -> Child[Command]:
        host = self._options.host
        if host is None:
            return await super()._start_child()
        return await host.start(self.name, self.thread_module, self._memory_fd)

    def _on_hang(self, reason: str) -> None:
        if self._options.host:  # A thread cannot be killed without its process.
            self._options.host.give_up(reason)

    def _report_crash(self, death: Death, restart_in_s: float) -> None:
        logger.warning("%s; started again in %.0f s", death.reason, restart_in_s)
        self._on_event(Died(death.reason, restart_in_s, death=death))
        self._is_in_crash_loop = death.num_in_a_row >= CRASH_LOOP_DEATHS
        # The worker is not at fault if this node has killed it, or the learner has died.
        if self._kill_reason is None and death.subject in ("", self.name):
            self._num_crashes += 1
        if self._options.backend == VLLM and self._num_crashes >= VLLM_DEATHS_MAX:
            logger.warning("the rollout worker keeps failing, so it no longer tries vLLM")
            self._options = replace(self._options, backend=TORCH)

    def _start_command(self) -> Start:
        return Start(
            spec=self._options.spec.model_dump_json(),
            device=self._options.device,
            threads=self._options.threads,
            rows_max=ROWS_MAX,
            waiting_max=ANSWERS_MAX + TURNS_MAX,
            backend=self._options.backend,
            directory=self._options.directory,
            preferences=self._options.preferences.model_dump_json(),
            budget_bytes=self._options.budget_bytes,
        )

    def _on_exit(self, reason: str) -> None:
        self._fail_pending(reason)
        for answer in self._answers.values():
            answer.put_nowait(Died(reason, 0.0))
        self._answers.clear()

    async def _deliver(self, child: Child[Command], message: Message) -> None:
        match message:
            case Echoed() | Progressed():
                if answer := self._answers.get(message.id):
                    answer.put_nowait(message)
            case Finished() | RequestRefused():
                if answer := self._answers.pop(message.id, None):
                    answer.put_nowait(message)
            case Installed():
                self._is_in_crash_loop = False
                self._watchdog.progress(Activity.GENERATING)
                self._installed.put_nowait(message)
            case Noted() if message.text:
                logger.warning("%s", message.text)
            case Ready():
                child.is_ready = True
                self.chats = message.chats
                self.length_max = message.length_max
                fields = json.loads(message.decoding)
                self.decoding = fields and Decoding(**fields)
                logger.info("%s generates on %s, %s", self.name, message.device, message.plan)
            case _:
                pass
        # `LocalWorker` takes what concerns turns and the policy version.
        self._on_message(message)
        self._on_event(message)

    def _has_work(self) -> bool:
        is_loading = self._child and not self._child.is_ready
        return bool(is_loading or self._answers or self._waiting or self._is_installing)

    async def _run_alongside(self, child: Child[Command]) -> None:
        """Keeps installing the newest policy in the worker, until that ends.

        An RL run gets a new policy at once. Other runs pause between installs, as `REFRESH_S` and
        `REFRESH_SHARE_MAX` say.
        """
        self._installed = asyncio.Queue()
        self._is_installing = False
        served: Policy | None = None
        spec = self._options.spec
        loop = asyncio.get_running_loop()
        while True:
            policy = self._options.newest() if child.is_ready else None
            started = loop.time()
            pause_s = RL_POLL_S if spec.rl else POLL_S
            if policy is not None and (served is None or not policy.is_same(served)):
                self._invalidate_on_fork(policy)
                incoming = self._memory.incoming
                await loop.run_in_executor(self._executor, _copy, policy.values, incoming)
                child.send(InstallWeights(policy.version))
                self._is_installing = True
                installed = await self._installed.get()
                self._is_installing = False
                served = policy
                self._policy = policy
                if not spec.rl:
                    interval_s = 0.0 if spec.adapter else installed.seconds / REFRESH_SHARE_MAX
                    pause_s = started + max(REFRESH_S, interval_s) - loop.time()
            await asyncio.sleep(pause_s)

    def _invalidate_on_fork(self, policy: Policy) -> None:
        """Drops the stored results of RL turns if the weights have changed but the version has not.

        That happens when the node changes to another lineage, that is, another chain of merges. The
        turns were then generated by a model that this node has given up.
        """
        before = self._policy
        if before and before.version == policy.version and not policy.is_same(before):
            self._invalidate()


def _copy(sources: Sequence[Vector], targets: Sequence[Vector]) -> None:
    for source, target in zip(sources, targets, strict=True):
        fill(target, pieces(source))
