"""Generates one step's episodes on the workers that `Placement` chooses.

A *trajectory* is one attempt at a task, and the attempts at the same task form a *group*. Each
*turn* adds one answer to a trajectory, and an *episode* is the record of its tokens.

This runs on the step's dispatcher. `Placement` does no I/O: it takes events, and says which worker
gets which turn. This module sends those requests, and polls the workers.

The step begins by collecting any results that the workers have kept from an earlier dispatcher
(`takeover.py`). One task then owns the placement, and each placed turn runs as a task that ends by
posting an event.

A peer's result counts only if it answers the request, extends `history` (the packed episode so far)
and keeps to the run's limits. A worker whose result does not is suspended.

Rounding may change a turn that is generated twice. The first result counts.
"""

import asyncio
import logging
from collections import Counter, defaultdict
from collections.abc import Callable, Coroutine, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, assert_never

from p2pdiloco.display import short_id
from p2pdiloco.errors import PeerError
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.tasks.rl.dispatch.placement import Placement, Rules
from p2pdiloco.tasks.rl.dispatch.reputation import WorkerReputation
from p2pdiloco.tasks.rl.dispatch.trajectories import TrajectoryStage
from p2pdiloco.tasks.rl.dispatch.turns import (
    Action,
    Event,
    GiveUp,
    LoadReported,
    Place,
    Step,
    TimePassed,
    TrajectoryEnded,
    TurnFailed,
    TurnFinished,
    TurnId,
    TurnReady,
    Withdraw,
    WorkerLost,
)
from p2pdiloco.tasks.rl.episode_buffer import EpisodeBuffer, Grown, OtherHistory
from p2pdiloco_daemon.network.client import Refused
from p2pdiloco_daemon.system.private_text import private
from p2pdiloco_daemon.training.rl.dispatch.intake import Intake
from p2pdiloco_daemon.training.rl.dispatch.swarm_view import SwarmView
from p2pdiloco_daemon.training.rl.dispatch.takeover import FirstReport, Takeover
from p2pdiloco_daemon.training.rl.dispatch.worker_replies import (
    checked_load,
    describe_error,
    is_installing,
    parse_result,
    request_load,
)
from p2pdiloco_daemon.training.rl.worker.interface import (
    RolloutsBusy,
    TurnRefused,
    Worker,
    WorkerLoad,
)
from p2pdiloco_daemon.training.shell.interface import Expected

WORKERS_MAX = 64
"""One dispatcher's link can keep up with this many workers."""
POLL_S = 0.5
"""The interval between load requests to a worker."""
INSTALL_POLL_S = 0.1
"""The interval while a worker installs the step's weights, since turns are waiting for it."""
MISSED_POLLS_MAX = 2
"""A worker is lost after this many unanswered load requests in a row."""
BUSY_S = 0.5
"""The retry delay for a busy worker. The load requests detect one that is gone."""
_TOO_LATE = "the trajectory has moved on to another turn"

logger = logging.getLogger(__name__)


class StepRollout:
    """The rollout of one step. Call `run` once. `finished` gets each group as it ends."""

    def __init__(
        self,
        step: Step,
        rules: Rules,
        swarm: SwarmView,
        worker_of: Callable[[PeerId], Worker],
        reputation: WorkerReputation,
        intake: Intake,
    ) -> None:
        self.step = step
        self.buffer = EpisodeBuffer(step)
        self.finished: asyncio.Queue[tuple[int, list[bytes]]] = asyncio.Queue()
        """Each group's number and packed episodes, once. It is shut down after the last."""
        self.is_over = False
        self._queued_groups: set[int] = set()
        self._rules = rules
        self._swarm = swarm
        self._worker_of = worker_of
        self._reputation = reputation
        self._intake = intake
        self._placement: Placement | None = None
        self._inbox: asyncio.Queue[Event] = asyncio.Queue()
        """The placement's events, whose number is bounded by the requests in flight."""
        self._present: set[PeerId] = set()
        """The workers that have the step's weights, and may be given turns."""
        self._polling: set[PeerId] = set()
        self._missed_polls: Counter[PeerId] = Counter()
        self._turns: dict[tuple[PeerId, TurnId], asyncio.Task[None]] = {}
        self._answered_at: dict[PeerId, float] = {}
        self._refused: defaultdict[PeerId, set[int]] = defaultdict(set)
        """The trajectories that each worker has refused since its last result."""
        self._children: set[asyncio.Task[None]] = set()
        self._given_up: list[GiveUp] = []

    async def run(self, loads: Mapping[PeerId, WorkerLoad]) -> None:
        """Returns when every trajectory has ended or been given up.

        The step begins with the workers that have just reported these `loads`.
        """
        async with asyncio.TaskGroup() as tasks:
            reports = await self._take_over(loads)
            self._queue_finished_groups()
            workers = [report.worker for report in reports]
            self._placement = Placement(self.step, self._rules, self._now(), ask=workers)
            for report in reports:
                self._inbox.put_nowait(report)
            self._start(tasks, self._watch(tasks, self._placement), "watch workers")
            try:
                await self._event_loop(tasks, self._placement)
            finally:
                for child in self._children:
                    child.cancel()
        self.is_over = True
        self._queue_finished_groups()
        self.finished.shutdown()
        if self._given_up:
            self._swarm.note(
                f"step {self.step.number}: {len(self._given_up)} of {self.step.num_trajectories}"
                f" trajectories given up; the last: {private(self._given_up[-1].reason)}"
            )

    def stage_counts(self) -> dict[str, int]:
        """Returns the number of trajectories in each stage, for the status page."""
        counts = Counter({TrajectoryStage.WAITING: self.step.num_trajectories})
        if self._placement:
            counts = Counter(trajectory.stage for trajectory in self._placement.trajectories)
        return {stage.value: counts[stage] for stage in TrajectoryStage}

    def _queue_finished_groups(self) -> None:
        """Queues the groups that are complete, and at the end also those that lack episodes."""
        for group, episodes in self.buffer.ended().items():
            is_finished = self.is_over or len(episodes) == self.step.group_size
            if is_finished and group not in self._queued_groups:
                self._queued_groups.add(group)
                self.finished.put_nowait((group, episodes))

    async def _take_over(self, loads: Mapping[PeerId, WorkerLoad]) -> list[FirstReport]:
        """Fills the buffer with the turns that the workers already hold."""
        reports = await Takeover(self.step, loads, self.buffer, self._worker_of, self._intake).run()
        for report in reports:
            self._reputation.reported(report.worker)
            if isinstance(report, LoadReported):
                self._present.add(report.worker)
        return reports

    # ---------------------------------------------------------------- event loop

    async def _event_loop(self, tasks: asyncio.TaskGroup, placement: Placement) -> None:
        while (deadline := placement.deadline) is not None:
            event: Event = TimePassed()
            with suppress(TimeoutError):
                async with asyncio.timeout_at(deadline):
                    event = await self._inbox.get()
            for action in placement.handle(event, self._now()):
                self._execute(tasks, action)
            await asyncio.sleep(0)  # a full inbox must not keep the loop from other work

    def _execute(self, tasks: asyncio.TaskGroup, action: Action) -> None:
        match action:
            case Place(worker, turn):
                pending = self._turns.get((worker, turn))
                if pending and not (pending.done() or pending.cancelling()):
                    return  # The earlier request is still under way, and will answer this.
                history = self.buffer.history(turn)
                if history is None or worker not in self._present:
                    self._inbox.put_nowait(TurnFailed(worker, turn, "it is no longer wanted there"))
                    return
                play = self._start(
                    tasks, self._run_turn(worker, turn, history), f"{turn} at {worker}"
                )
                self._turns[worker, turn] = play
                play.add_done_callback(partial(self._forget, (worker, turn)))
            case Withdraw(worker, turn, reason, is_overdue):
                if is_overdue and self._is_at_work(worker):
                    return  # The request goes on, and its result counts if it comes first.
                if pending := self._turns.get((worker, turn)):
                    pending.cancel()
                if is_overdue:
                    self._suspend(worker, "timed out on a turn", reason)
            case GiveUp():
                self._given_up.append(action)
            case _:
                assert_never(action)

    def _forget(self, key: tuple[PeerId, TurnId], play: asyncio.Task[None]) -> None:
        if self._turns.get(key) is play:
            del self._turns[key]

    def _is_at_work(self, worker: PeerId) -> bool:
        """Returns whether the worker has answered recently.

        Its environment takes one answer at a time, so an overdue turn may merely be waiting for it.
        """
        silent_s = self._now() - self._answered_at.get(worker, float("-inf"))
        return silent_s < self._rules.turn_s_min

    def _start(
        self, tasks: asyncio.TaskGroup, work: Coroutine[Any, Any, None], name: str
    ) -> asyncio.Task[None]:
        child = tasks.create_task(work, name=name)
        self._children.add(child)
        child.add_done_callback(self._children.discard)
        return child

    @staticmethod
    def _now() -> float:
        return asyncio.get_running_loop().time()

    # ---------------------------------------------------------------- worker liveness

    async def _watch(self, tasks: asyncio.TaskGroup, placement: Placement) -> None:
        """Polls the live workers for their load, and reports those that have left as lost."""
        while True:
            workers = self._swarm.workers()[:WORKERS_MAX]
            for worker in sorted(self._present.difference(workers)):
                self._lost(worker, "it has left, or is silent")
            for worker in workers:
                if worker not in self._polling and self._reputation.may_ask(worker, self._now()):
                    self._polling.add(worker)
                    self._start(tasks, self._follow(worker, placement), f"load of {worker}")
            await asyncio.sleep(POLL_S)

    async def _follow(self, worker: PeerId, placement: Placement) -> None:
        """Polls a worker once, or repeatedly while the placement waits for its install."""
        try:
            await self._poll(worker)
            while placement.waits_for_install(worker) and worker not in self._present:
                await asyncio.sleep(INSTALL_POLL_S)
                await self._poll(worker)
        finally:
            self._polling.discard(worker)

    async def _poll(self, worker: PeerId) -> None:
        try:
            status = await request_load(self._worker_of(worker))
        except PeerError as error:
            self._failed(worker, str(error))
        except (RolloutsBusy, Refused) as error:
            self._lost(worker, str(error))
        except Expected as error:
            self._missed_polls[worker] += 1
            if self._missed_polls[worker] >= MISSED_POLLS_MAX:
                self._lost(worker, describe_error(error))
        else:
            self._missed_polls.pop(worker, None)
            self._on_load(worker, status)

    def _on_load(self, worker: PeerId, status: WorkerLoad) -> None:
        """Makes a worker available if it has the step's weights, whose version is the step."""
        if is_installing(status, self.step) and worker not in self._present:
            return
        if status.version != self.step.number:
            self._lost(worker, f"it has policy {status.version}")
        elif self._reputation.may_ask(worker, self._now()):
            self._present.add(worker)
            self._reputation.reported(worker)
            self._inbox.put_nowait(LoadReported(worker, checked_load(status.load), status.rtt_s))

    def _lost(self, worker: PeerId, reason: str) -> None:
        """Moves the worker's turns to others, until it reports again."""
        is_expected = self._placement is not None and self._placement.waits_for_install(worker)
        if worker not in self._present and not is_expected:
            return
        self._present.discard(worker)
        for (owner, _turn), play in list(self._turns.items()):
            # A turn's own task may be the caller, and must run to its end.
            if owner == worker and play is not asyncio.current_task():
                play.cancel()
        self._inbox.put_nowait(WorkerLost(worker, reason))

    def _failed(self, worker: PeerId, reason: str) -> None:
        """Backs off from a worker whose request has failed, and moves its turns to others."""
        pause_s = self._reputation.failed(worker, reason, self._now())
        logger.info("%s gets no turns for %.0f s: %s", short_id(worker), pause_s, reason)
        self._lost(worker, reason)

    def _suspend(self, worker: PeerId, fault: str, reason: str) -> None:
        """Gives a worker no turns for long, and moves those that it has to others."""
        pause_s = self._reputation.suspend(worker, reason, self._now())
        self._swarm.note(
            f"{short_id(worker)} {fault}: {reason}; it gets no turns for {pause_s / 60:.0f} minutes"
        )
        self._lost(worker, reason)

    # ---------------------------------------------------------------- turns

    async def _run_turn(self, worker: PeerId, turn: TurnId, history: bytes) -> None:
        """Requests one turn. The outcome reaches the placement as events."""
        try:
            result, num_reused = await self._request_with_retries(worker, turn, history)
        except PeerError as error:  # The reply breaks the protocol.
            self._suspend(worker, "sent a malformed turn", str(error))
        except TurnRefused as error:
            self._on_refusal(worker, turn, str(error))
        except Expected as error:  # The request has failed, as on a lost connection.
            self._failed(worker, describe_error(error))
        else:
            self._answered_at[worker] = self._now()
            self._refused.pop(worker, None)
            self._store(worker, turn, history, result, num_reused)

    def _on_refusal(self, worker: PeerId, turn: TurnId, reason: str) -> None:
        """Fails a refused turn, and backs off from a worker that refuses a second trajectory.

        A single refusal may be the trajectory's fault, and must not cancel the worker's other
        turns.
        """
        self._refused[worker].add(turn.trajectory)
        if len(self._refused[worker]) > 1:
            self._failed(worker, reason)
        else:
            self._inbox.put_nowait(TurnFailed(worker, turn, reason))

    async def _request_with_retries(
        self, worker: PeerId, turn: TurnId, history: bytes
    ) -> tuple[Grown, int]:
        while True:
            try:
                return await self._request(worker, turn, history)
            except RolloutsBusy as error:
                logger.debug("%s: %s", short_id(worker), error)
            await asyncio.sleep(BUSY_S)

    async def _request(self, worker: PeerId, turn: TurnId, history: bytes) -> tuple[Grown, int]:
        """Requests a turn. Returns the result, and how many prompt tokens came from the cache.

        The history is omitted at first if the worker should still hold it. It is sent after all if
        the worker has none, or has another one from a repeated request.
        """
        if history and self.buffer.holder(turn.trajectory) == worker:
            try:
                return await self._play(worker, turn, history, sent=b"")
            except (TurnRefused, OtherHistory) as error:
                logger.debug("%s: %s", short_id(worker), error)
        return await self._play(worker, turn, history, sent=history)

    async def _play(
        self, worker: PeerId, turn: TurnId, history: bytes, sent: bytes
    ) -> tuple[Grown, int]:
        """Sends one request with the history `sent`, and checks its result against `history`."""
        played = await self._worker_of(worker).play(turn, sent)
        result = await asyncio.to_thread(parse_result, history, played, turn)
        if worker != self._swarm.me:
            await self._intake.take(turn.step, [result.data], are_ended=result.is_ended)
        return result, played.num_reused

    def _store(
        self, worker: PeerId, turn: TurnId, history: bytes, result: Grown, num_reused: int
    ) -> None:
        """Stores a turn's result unless another came first, and tells the placement."""
        if self.buffer.history(turn) != history:
            self._inbox.put_nowait(TurnFailed(worker, turn, _TOO_LATE))
            return
        self.buffer.take(result, worker)
        if result.is_ended:
            self._queue_finished_groups()
        answer = result.episode.answers[-1]
        self._reputation.gave(worker, answer.end - answer.start, answer.start, num_reused)
        self._inbox.put_nowait(TurnFinished(worker, turn, answer.end, num_reused))
        self._inbox.put_nowait(_next(turn, result))


def _next(turn: TurnId, result: Grown) -> Event:
    """Returns the event that follows a finished turn."""
    if result.is_ended:
        return TrajectoryEnded(turn)
    return TurnReady(replace(turn, turn=turn.turn + 1), result.num_tokens)
