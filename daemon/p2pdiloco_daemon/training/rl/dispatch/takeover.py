"""Begins a step: collects the turns that its workers already hold.

A dispatcher keeps no state for its successor. Instead, each worker holds its last result for each
trajectory, and a new dispatcher fetches those results. Every step begins this way. Unless a
previous dispatcher has left in mid-step, the workers hold nothing.
"""

import asyncio
import logging
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace

from p2pdiloco.display import short_id
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.tasks.rl.dispatch.turns import (
    Held,
    Holding,
    LoadReported,
    Step,
    TurnId,
    WorkerInstalling,
)
from p2pdiloco.tasks.rl.episode_buffer import EpisodeBuffer, Grown
from p2pdiloco_daemon.training.rl.dispatch.intake import Intake
from p2pdiloco_daemon.training.rl.dispatch.worker_replies import (
    checked_load,
    describe_error,
    is_installing,
    parse_result,
)
from p2pdiloco_daemon.training.rl.worker.interface import Worker, WorkerLoad
from p2pdiloco_daemon.training.shell.interface import Expected

COLLECT_S = 10.0
"""A new dispatcher collects held turns for this long, and regenerates the rest."""
FETCHES_AT_ONCE = 8
"""The most held trajectories that are fetched concurrently."""

FirstReport = LoadReported | WorkerInstalling
"""The event that introduces a worker to the step's placement."""
_Claim = tuple[PeerId, Held]

logger = logging.getLogger(__name__)


class Takeover:
    """The takeover of one step, which adds the held turns to `buffer`. Call `run` once."""

    def __init__(
        self,
        step: Step,
        loads: Mapping[PeerId, WorkerLoad],
        buffer: EpisodeBuffer,
        worker_of: Callable[[PeerId], Worker],
        intake: Intake,
    ) -> None:
        self._step = step
        self._buffer = buffer
        self._worker_of = worker_of
        self._intake = intake
        self._fetches = asyncio.Semaphore(FETCHES_AT_ONCE)
        self._loads = {
            worker: status
            for worker, status in loads.items()
            if status.version == step.number or is_installing(status, step)
        }
        """The load of each worker that has the step's weights, or is installing them."""
        self._fetched: defaultdict[PeerId, list[Held]] = defaultdict(list)
        """For each worker, the held turns that were added to the buffer."""
        self._unfetched: defaultdict[PeerId, list[str]] = defaultdict(list)
        """For each worker, why trajectories that it claims to hold could not be fetched."""

    async def run(self) -> list[FirstReport]:
        """Fetches what the workers hold of the step.

        Returns one report for each worker that has the step's weights, or is installing them.
        """
        try:
            async with asyncio.timeout(COLLECT_S), asyncio.TaskGroup() as tasks:
                for trajectory, claims in self._claims().items():
                    tasks.create_task(self._fetch(trajectory, claims))
        except TimeoutError:
            logger.info("step %d: not all held turns could be fetched in time", self._step.number)
        self._log_problems()
        return [self._report(worker, status) for worker, status in self._loads.items()]

    def _claims(self) -> dict[int, list[_Claim]]:
        """Lists the workers that claim to hold each trajectory, the furthest first."""
        claims: dict[int, list[_Claim]] = {}
        for worker, status in sorted(self._loads.items()):
            for held in status.load.held:
                if status.version == self._step.number and self._step.has(held.turn):
                    claims.setdefault(held.turn.trajectory, []).append((worker, held))
        for holders in claims.values():
            holders.sort(key=lambda claim: _num_completed_turns(claim[1]), reverse=True)
        return claims

    async def _fetch(self, trajectory: int, claims: Sequence[_Claim]) -> None:
        """Tries the claims in order, and keeps the first result that arrives whole."""
        for worker, held in claims:
            num_turns = _num_completed_turns(held)
            if num_turns < 1:
                return
            last = replace(held.turn, turn=num_turns - 1)
            try:
                async with self._fetches:
                    played = await self._worker_of(worker).held(self._step.number, trajectory)
                    result = await asyncio.to_thread(parse_result, b"", played, last)
                    await self._intake.take(last.step, [result.data], are_ended=result.is_ended)
            except Expected as error:
                self._unfetched[worker].append(describe_error(error))
                continue
            self._buffer.take(result, worker)
            self._fetched[worker].append(_held(last, result))
            return

    def _report(self, worker: PeerId, status: WorkerLoad) -> FirstReport:
        if is_installing(status, self._step):
            return WorkerInstalling(worker, checked_load(status.load), status.rtt_s)
        return LoadReported(worker, checked_load(status.load, self._fetched[worker]), status.rtt_s)

    def _log_problems(self) -> None:
        """Logs failed fetches once per worker, however many trajectories they affect."""
        for worker, reasons in self._unfetched.items():
            logger.info(
                "%s did not send %d of the trajectories that it claims to hold; the last: %s",
                short_id(worker),
                len(reasons),
                reasons[-1],
            )


def _held(last: TurnId, result: Grown) -> Held:
    """Describes what a worker sent, which may differ from what it claimed."""
    if result.is_ended:
        return Held(last, Holding.ENDED, result.num_tokens)
    return Held(replace(last, turn=last.turn + 1), Holding.READY, result.num_tokens)


def _num_completed_turns(held: Held) -> int:
    """Turns count from 0, and the reported turn is itself complete only if it was the last."""
    return held.turn.turn + 1 if held.holding is Holding.ENDED else held.turn.turn
