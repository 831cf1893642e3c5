"""Generates one step's episodes on the workers that `Placement` chooses.

One task owns the placement; each placed turn is a task that ends in an event. A result counts only
if it answers the request, extends its history and has a valid transcript; a random sample is also
replayed. A worker that fails these checks is suspended, and its turns of this step are regenerated.
A turn whose transcript cannot be confirmed here ends its episode as failed.

Unless the run is exact, a turn that is generated twice may differ. The first result counts.
"""

import asyncio
import logging
from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Callable, Coroutine, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, assert_never

from p2pdiloco.display import short_id
from p2pdiloco.errors import PeerError
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.tasks.rl.checks import Verdict
from p2pdiloco.tasks.rl.dispatch.placement import Placement, Rules
from p2pdiloco.tasks.rl.dispatch.reputation import WorkerReputation
from p2pdiloco.tasks.rl.dispatch.trajectories import TrajectoryStage
from p2pdiloco.tasks.rl.dispatch.turns import (
    Action,
    Event,
    GiveUp,
    Held,
    Holding,
    Load,
    LoadReported,
    Place,
    Step,
    TimePassed,
    TrajectoryEnded,
    TurnFailed,
    TurnFinished,
    TurnId,
    TurnReady,
    TurnRevoked,
    Withdraw,
    WorkerInstalling,
    WorkerLost,
)
from p2pdiloco.tasks.rl.episode_buffer import EpisodeBuffer, Grown, OtherHistory, grown
from p2pdiloco.tasks.rl.episodes import Episode, unpack
from p2pdiloco_daemon.peers.client import Refused
from p2pdiloco_daemon.rl.dispatch.checker import Checker
from p2pdiloco_daemon.rl.dispatch.swarm_view import SwarmView
from p2pdiloco_daemon.rl.worker.interface import (
    Played,
    RolloutsBusy,
    TurnRefused,
    Worker,
    WorkerLoad,
)
from p2pdiloco_daemon.shell.interface import Expected

WORKERS_MAX = 64
"""One dispatcher's link and checks can keep up with this many workers."""
ROWS_MAX = 64
"""This caps the rows that a worker claims, and so the turns that can wait on it."""
POLL_S = 0.5
"""The interval between load requests to a worker."""
INSTALL_POLL_S = 0.1
"""The interval while a worker installs the step's weights, since turns are waiting for it."""
LOAD_S = 4.0
"""The timeout of a load request. A silent worker delays the start of a step by so much."""
MISSED_POLLS_MAX = 2
"""A worker is lost after this many unanswered load requests in a row."""
COLLECT_S = 10.0
"""A new dispatcher collects held turns for this long, and regenerates the rest."""
FETCHES_AT_ONCE = 8
CHECKS_AT_ONCE = 16
BUSY_S = 0.5
"""The retry delay for a busy worker. The load requests detect one that is gone."""
_TOO_LATE = "it is another turn's time by now"

logger = logging.getLogger(__name__)


class StepRollout:
    """The rollout of one step. Call `run` once. `buffer` holds the results so far."""

    def __init__(
        self,
        step: Step,
        rules: Rules,
        swarm: SwarmView,
        worker_of: Callable[[PeerId], Worker],
        reputation: WorkerReputation,
        checker: Checker,
    ) -> None:
        self.step = step
        self.buffer = EpisodeBuffer(step)
        self._rules = rules
        self._swarm = swarm
        self._worker_of = worker_of
        self._reputation = reputation
        self._checker = checker
        self._placement: Placement | None = None
        self._inbox: asyncio.Queue[Event] = asyncio.Queue()
        """Bounded by the requests in flight."""
        self._present: set[PeerId] = set()
        self._polling: set[PeerId] = set()
        self._missed_polls: Counter[PeerId] = Counter()
        self._turns: dict[tuple[PeerId, TurnId], asyncio.Task[None]] = {}
        self._verifying: set[tuple[PeerId, TurnId]] = set()
        """Turns whose result has arrived and is being verified."""
        self._answered_at: dict[PeerId, float] = {}
        self._refused: defaultdict[PeerId, set[int]] = defaultdict(set)
        """The trajectories that each worker has refused since its last result."""
        self._children: set[asyncio.Task[None]] = set()
        self._checks = asyncio.Semaphore(CHECKS_AT_ONCE)
        self._given_up: list[GiveUp] = []
        self._unfetched: defaultdict[PeerId, list[str]] = defaultdict(list)
        """For each worker, why trajectories that it claims to hold could not be fetched."""
        self._invalid_held: defaultdict[PeerId, list[str]] = defaultdict(list)
        """For each worker, why its fetched trajectories are invalid."""

    async def run(self) -> None:
        """Returns when every trajectory has ended or been given up."""
        async with asyncio.TaskGroup() as tasks:
            reports = await self._take_over()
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
        if self._given_up:
            self._swarm.note(
                f"step {self.step.number}: {len(self._given_up)} of {self.step.num_trajectories}"
                f" trajectories given up; the last: {self._given_up[-1].reason}"
            )

    def reject_episode(self, data: bytes, verdict: Verdict) -> None:
        """Rejects the worker responsible for a finished episode that proved invalid."""
        episode = unpack(data)
        givers = self.buffer.givers(episode.trajectory)
        if len(givers) == len(episode.answers):  # Otherwise it is revoked already.
            self._reject(_at_fault(episode, givers, verdict), verdict.refusal)

    def stage_counts(self) -> dict[str, int]:
        counts = Counter({TrajectoryStage.WAITING: self.step.num_trajectories})
        if self._placement:
            counts = Counter(trajectory.stage for trajectory in self._placement.trajectories)
        return {stage.value: counts[stage] for stage in TrajectoryStage}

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
                if is_overdue and ((worker, turn) in self._verifying or self._is_at_work(worker)):
                    return
                if pending := self._turns.get((worker, turn)):
                    pending.cancel()
                if is_overdue:
                    self._timed_out(worker, reason)
            case GiveUp():
                self._given_up.append(action)
            case _:
                assert_never(action)

    def _forget(self, key: tuple[PeerId, TurnId], play: asyncio.Task[None]) -> None:
        if self._turns.get(key) is play:
            del self._turns[key]

    def _is_at_work(self, worker: PeerId) -> bool:
        """The owner's code takes one answer at a time, so a late turn may only be in its queue."""
        silent_s = self._now() - self._answered_at.get(worker, float("-inf"))
        return self._checker.arbiter is not None and silent_s < self._rules.turn_s_min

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
            async with asyncio.timeout(LOAD_S):
                status = await self._worker_of(worker).load()
        except PeerError as error:
            self._failed(worker, str(error))
        except (RolloutsBusy, Refused) as error:
            self._lost(worker, str(error))
        except Expected as error:
            self._missed_polls[worker] += 1
            if self._missed_polls[worker] >= MISSED_POLLS_MAX:
                self._lost(worker, _describe(error))
        else:
            self._missed_polls.pop(worker, None)
            self._on_load(worker, status)

    def _on_load(self, worker: PeerId, status: WorkerLoad) -> None:
        if self._is_installing(status) and worker not in self._present:
            return
        if status.version != self.step.number:
            self._lost(worker, f"it has policy {status.version}")
        elif self._reputation.may_ask(worker, self._now()):
            self._present.add(worker)
            self._reputation.reported(worker)
            self._inbox.put_nowait(_reported(worker, status, ()))

    def _is_installing(self, status: WorkerLoad) -> bool:
        """A worker that is further behind than one step is not expected soon."""
        return status.version == self.step.number - 1

    def _lost(self, worker: PeerId, reason: str) -> None:
        """Moves the worker's turns to others, until it reports again."""
        is_expected = self._placement is not None and self._placement.waits_for_install(worker)
        if worker not in self._present and not is_expected:
            return
        self._present.discard(worker)
        for (owner, _turn), play in list(self._turns.items()):
            if owner == worker and play is not asyncio.current_task():
                play.cancel()
        self._inbox.put_nowait(WorkerLost(worker, reason))

    def _failed(self, worker: PeerId, reason: str) -> None:
        pause_s = self._reputation.failed(worker, reason, self._now())
        logger.info("%s is not asked for %.0f s: %s", short_id(worker), pause_s, reason)
        self._lost(worker, reason)

    def _timed_out(self, worker: PeerId, reason: str) -> None:
        pause_s = self._reputation.timed_out(worker, reason, self._now())
        self._swarm.note(
            f"{short_id(worker)} has not given a turn: {reason}; it is not asked for"
            f" {pause_s / 60:.0f} minutes"
        )
        self._lost(worker, reason)

    def _reject(self, worker: PeerId | None, reason: str) -> None:
        """Regenerates the worker's turns and all that follow them. None means those taken over."""
        if worker is None:
            self._swarm.note(f"what was taken over is not true, and is generated again: {reason}")
        else:
            pause_s = self._reputation.lied(worker, reason, self._now())
            self._swarm.note(
                f"{short_id(worker)} gave a turn that is not true: {reason}; it is not asked for"
                f" {pause_s / 60:.0f} minutes, and what it gave is generated again"
            )
            self._lost(worker, reason)
        for turn, num_tokens in self.buffer.revoke(worker):
            self._inbox.put_nowait(TurnRevoked(turn, num_tokens))

    # ---------------------------------------------------------------- turns

    async def _run_turn(self, worker: PeerId, turn: TurnId, history: bytes) -> None:
        try:
            result, num_reused = await self._request_with_retries(worker, turn, history)
        except PeerError as error:
            self._reject(worker, str(error))
        except TurnRefused as error:
            self._on_refusal(worker, turn, str(error))
        except Expected as error:
            self._failed(worker, _describe(error))
        else:
            self._answered_at[worker] = self._now()
            self._refused.pop(worker, None)
            await self._verify(worker, turn, history, result, num_reused)
        finally:
            self._verifying.discard((worker, turn))

    def _on_refusal(self, worker: PeerId, turn: TurnId, reason: str) -> None:
        """One refused trajectory may be at fault itself, and must not cost the worker's others."""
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
        """Returns the result, and its cached tokens. Omits the history at first if the worker
        should still hold it. It may hold another one, from a request that was repeated."""
        if history and self.buffer.holder(turn.trajectory) == worker:
            try:
                return await self._play(worker, turn, history, sent=b"")
            except (TurnRefused, OtherHistory) as error:
                self._verifying.discard((worker, turn))
                logger.debug("%s: %s", short_id(worker), error)
        return await self._play(worker, turn, history, sent=history)

    async def _play(
        self, worker: PeerId, turn: TurnId, history: bytes, sent: bytes
    ) -> tuple[Grown, int]:
        played = await self._worker_of(worker).play(turn, sent)
        self._verifying.add((worker, turn))
        return await asyncio.to_thread(_parse, history, played, turn), played.num_reused

    async def _verify(
        self, worker: PeerId, turn: TurnId, history: bytes, result: Grown, num_reused: int
    ) -> None:
        givers = [*self.buffer.givers(turn.trajectory), worker]
        verdict = Verdict()
        if self.buffer.history(turn) != history:
            self._inbox.put_nowait(TurnFailed(worker, turn, _TOO_LATE))
            return
        if worker != self._swarm.me:
            result, verdict = await self._judge(worker, result)
        if not verdict.refusal and self._reputation.is_convicted_by(worker, verdict.evidence):
            verdict = Verdict("its turns together are further off than rounding explains")
        if verdict.refusal:
            self._inbox.put_nowait(TurnFailed(worker, turn, verdict.refusal))
            if verdict.is_invalid:
                self._reject(_at_fault(result.episode, givers, verdict), verdict.refusal)
        elif self.buffer.history(turn) == history and self.buffer.take(result, worker):
            answer = result.episode.answers[-1]
            new_tokens = answer.end - answer.start
            self._reputation.gave(worker, new_tokens, answer.start, num_reused)
            self._inbox.put_nowait(TurnFinished(worker, turn, answer.end, num_reused))
            self._inbox.put_nowait(_next(turn, result))
        else:
            self._inbox.put_nowait(TurnFailed(worker, turn, _TOO_LATE))

    async def _judge(self, worker: PeerId, result: Grown) -> tuple[Grown, Verdict]:
        """Checks a result. If the environment does not confirm it, checks and returns it as
        failed."""
        checker = self._checker
        step = self.step.number
        replays = self._checker.should_replay()
        async with self._checks:
            verdict = await checker.judge(
                worker, step, result.data, replays=replays, ended=result.is_ended, is_generator=True
            )
            if verdict.is_unchecked:
                result = await asyncio.to_thread(result.as_failed)
                [verdict] = await checker.verdicts(step, [result.data], [0] * replays, ended=True)
        return result, verdict

    # ---------------------------------------------------------------- taking over

    async def _take_over(self) -> list[LoadReported | WorkerInstalling]:
        """Finds the workers, then fetches and verifies what they already hold of the step. Returns
        one report for each worker that has the step's weights or is installing them."""
        loads: dict[PeerId, WorkerLoad] = {}
        kept: dict[PeerId, list[Held]] = {}
        fetches = asyncio.Semaphore(FETCHES_AT_ONCE)
        try:
            async with asyncio.timeout(COLLECT_S):
                async with asyncio.TaskGroup() as tasks:
                    for worker in self._swarm.workers()[:WORKERS_MAX]:
                        if self._reputation.may_ask(worker, self._now()):
                            tasks.create_task(self._first_poll(worker, loads))
                async with asyncio.TaskGroup() as tasks:
                    for trajectory, claims in self._claims(loads).items():
                        tasks.create_task(self._fetch(trajectory, claims, kept, fetches))
        except TimeoutError:
            logger.info("not all that workers hold of step %d could be had", self.step.number)
        self._log_takeover()
        reports: list[LoadReported | WorkerInstalling] = []
        for worker, status in loads.items():
            self._reputation.reported(worker)
            if self._is_installing(status):
                reports.append(WorkerInstalling(worker, status.load, status.rtt_s))
            else:
                self._present.add(worker)
                reports.append(_reported(worker, status, kept.get(worker, ())))
        return reports

    async def _first_poll(self, worker: PeerId, loads: dict[PeerId, WorkerLoad]) -> None:
        try:
            async with asyncio.timeout(LOAD_S):
                status = await self._worker_of(worker).load()
        except Expected as error:
            logger.debug("no load of %s: %s", worker, error)
            return
        if status.version == self.step.number:
            loads[worker] = status
        elif self._is_installing(status):
            loads[worker] = replace(status, load=_checked(status.load, ()))

    def _claims(self, loads: Mapping[PeerId, WorkerLoad]) -> dict[int, list[tuple[PeerId, Held]]]:
        """Lists the workers that claim to hold each trajectory, the furthest first."""
        claims: dict[int, list[tuple[PeerId, Held]]] = {}
        for worker, status in sorted(loads.items()):
            for held in status.load.held:
                turn = held.turn
                if turn.step == self.step.number and turn.trajectory < self.step.num_trajectories:
                    claims.setdefault(turn.trajectory, []).append((worker, held))
        for holders in claims.values():
            holders.sort(key=lambda claim: _num_turns(claim[1]), reverse=True)
        return claims

    async def _fetch(
        self,
        trajectory: int,
        claims: Sequence[tuple[PeerId, Held]],
        kept: dict[PeerId, list[Held]],
        fetches: asyncio.Semaphore,
    ) -> None:
        for worker, held in claims:
            num_turns = _num_turns(held)
            if num_turns < 1:
                return
            last = replace(held.turn, turn=num_turns - 1)
            try:
                async with fetches:
                    played = await self._worker_of(worker).held(self.step.number, trajectory)
                    result = await asyncio.to_thread(_parse, b"", played, last)
                    result, verdict = await self._judge(worker, result)
            except Expected as error:
                self._unfetched[worker].append(_describe(error))
                continue
            if not verdict.refusal:
                self.buffer.found(result, worker)
                kept.setdefault(worker, []).append(_held(last, result))
                return
            if verdict.is_invalid:
                self._invalid_held[worker].append(verdict.refusal)

    def _log_takeover(self) -> None:
        """Logs once per worker, however many trajectories it claims."""
        for worker, reasons in self._unfetched.items():
            logger.info(
                "%s does not show %d of the trajectories that it says to hold; the last: %s",
                *(short_id(worker), len(reasons), reasons[-1]),
            )
        for worker, reasons in self._invalid_held.items():
            # Nobody is blamed: only the previous dispatcher knew who sent which turn.
            self._swarm.note(
                f"what {short_id(worker)} holds of {len(reasons)} trajectories is not true;"
                f" the last: {reasons[-1]}"
            )


def _parse(history: bytes, played: Played, turn: TurnId) -> Grown:
    holding = played.held.holding
    if holding not in (Holding.READY, Holding.ENDED):
        raise PeerError(f"asked for {turn}, got one that is {holding.value} still")
    return grown(history, played.episode, turn, is_ended=holding is Holding.ENDED)


def _at_fault(episode: Episode, givers: Sequence[PeerId | None], verdict: Verdict) -> PeerId | None:
    """Returns the sender of the turn with the defect. That is None for a turn that was taken over,
    because its holder may have received it from another worker."""
    if verdict.position < 0:
        return givers[-1]
    return givers[bisect_right([answer.start for answer in episode.answers[1:]], verdict.position)]


def _next(turn: TurnId, result: Grown) -> Event:
    if result.is_ended:
        return TrajectoryEnded(turn)
    return TurnReady(replace(turn, turn=turn.turn + 1), result.num_tokens)


def _held(last: TurnId, result: Grown) -> Held:
    """Describes what a worker sent, which may differ from what it claimed."""
    if result.is_ended:
        return Held(last, Holding.ENDED, result.num_tokens)
    return Held(replace(last, turn=last.turn + 1), Holding.READY, result.num_tokens)


def _num_turns(held: Held) -> int:
    """Counts the completed turns."""
    return held.turn.turn + (held.holding is Holding.ENDED)


def _reported(worker: PeerId, status: WorkerLoad, held: Sequence[Held]) -> LoadReported:
    return LoadReported(worker, _checked(status.load, held), status.rtt_s)


def _checked(load: Load, held: Sequence[Held]) -> Load:
    """Caps the rows that a worker claims, and replaces its held turns by the verified ones."""
    return replace(load, num_rows=min(load.num_rows, ROWS_MAX), held=tuple(held))


def _describe(error: BaseException) -> str:
    return str(error) or type(error).__name__
