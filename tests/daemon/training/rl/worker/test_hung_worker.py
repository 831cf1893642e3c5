"""A rollout worker that hangs is started again; one that is slow or idle keeps running."""

import asyncio
from array import array
from collections.abc import Awaitable, Callable
from contextlib import ExitStack, suppress
from types import SimpleNamespace
from typing import cast

import numpy as np
import pytest

from benchmarks.harness.virtual_clock import VirtualExecutor, run_virtual
from p2pdiloco.optim.fragments import plan_fragments
from p2pdiloco.spec import RlSpec, RunSpec, SyncSpec
from p2pdiloco.tasks.rl.dispatch.turns import TurnId
from p2pdiloco_daemon.system.processes import supervisor
from p2pdiloco_daemon.system.processes.channel import pack
from p2pdiloco_daemon.system.processes.child import Child
from p2pdiloco_daemon.system.processes.watchdog import DEADLINE_S as HUNG_S
from p2pdiloco_daemon.system.processes.watchdog import POLL_S
from p2pdiloco_daemon.training.rl.worker.interface import RolloutsBusy, RolloutsFull
from p2pdiloco_daemon.training.rl.worker.messages import (
    Command,
    Installed,
    InstallWeights,
    Message,
    Ready,
    Speeds,
    Start,
    Stop,
)
from p2pdiloco_daemon.training.rl.worker.report import RolloutReport
from p2pdiloco_daemon.training.rl.worker.worker import (
    ANSWERS_MAX,
    Policy,
    Question,
    RolloutEvent,
    RolloutOptions,
    Rollouts,
    running_rollouts,
)

FRAGMENTS = plan_fragments({"weight": (4,)}, 1, ())
SPEC = RunSpec(name="hanging", seed=0, rl=RlSpec(), sync=SyncSpec(num_fragments=1))
TURN = TurnId(3, 0, 0)
NO_PID = 1 << 30
SPEEDS = Speeds(1, 64, 1.0, array("i", [1]).tobytes(), array("f", [1.0]).tobytes())


class Process(Child[Command]):
    """None: it takes policies, and never comes back from a turn."""

    def __init__(self) -> None:
        self.ended = asyncio.Event()
        process = SimpleNamespace(pid=NO_PID, returncode=0, wait=self.ended.wait)
        super().__init__(
            "the rollout worker",
            cast(asyncio.subprocess.Process, process),
            reader=asyncio.StreamReader(),
            writer=cast(asyncio.StreamWriter, SimpleNamespace(close=lambda: None)),
        )

    @property
    def num_unsent(self) -> int:
        return 0

    def says(self, *messages: Message) -> None:
        self.reader.feed_data(b"".join(pack(message) for message in messages))

    def send(self, command: Command) -> None:
        match command:
            case Start():
                self.says(Ready("cpu"))
            case InstallWeights(version):
                self.says(SPEEDS, Installed(version, 0.0))
            case Stop():
                self.kill()
            case _:
                pass

    def kill(self) -> None:
        if not self.ended.is_set():
            self.reader.feed_eof()
            self.ended.set()

    async def read_stderr(self) -> None:
        """It has none."""


class Harness:
    """Workers that follow each other, and what the page says of them."""

    def __init__(self) -> None:
        self.processes: list[Process] = []
        self.report = RolloutReport()
        self._serves = asyncio.Event()

    @property
    def num_restarts(self) -> int:
        return self.report.status(0.0).restarts

    async def start(self, *_: object) -> Process:
        self.processes.append(Process())
        return self.processes[-1]

    def hear(self, event: RolloutEvent) -> None:
        self.report.take(event, asyncio.get_running_loop().time())
        if isinstance(event, Installed):
            self._serves.set()

    async def serves(self) -> None:
        """The next worker."""
        await self._serves.wait()
        self._serves.clear()


Scenario = Callable[[Harness, Rollouts], Awaitable[None]]
Run = Callable[[Scenario], None]


@pytest.fixture
def run(monkeypatch: pytest.MonkeyPatch) -> Run:
    """Has a scenario happen, from the first policy on."""

    async def happen(scenario: Scenario) -> None:
        harness, policy = Harness(), Policy(TURN.step, [np.zeros(4, np.float32)])
        monkeypatch.setattr(supervisor, "start_child", harness.start)
        options = RolloutOptions(spec=SPEC, fragments=FRAGMENTS, newest=lambda: policy)
        with VirtualExecutor(asyncio.get_running_loop()) as executor:
            async with running_rollouts(options, harness.hear, executor) as rollouts:
                await harness.serves()
                await scenario(harness, rollouts)

    return lambda scenario: run_virtual(happen(scenario))


def test_a_worker_that_hangs_in_a_turn_is_started_again_and_the_page_says_why(run: Run) -> None:
    async def scenario(harness: Harness, rollouts: Rollouts) -> None:
        began = asyncio.get_running_loop().time()
        with pytest.raises(RolloutsBusy, match="hung: it had work and said nothing for 300 s"):
            await rollouts.play(TURN, b"")
        assert HUNG_S - POLL_S <= asyncio.get_running_loop().time() - began < 1.1 * HUNG_S
        await harness.serves()
        assert len(harness.processes) == 2
        assert harness.num_restarts == 1
        assert "the rollout worker hung" in str(harness.report.status(0.0).last_error)

    run(scenario)


def test_who_is_sooner_out_of_patience_does_not_save_a_worker_that_hangs(run: Run) -> None:
    async def scenario(harness: Harness, rollouts: Rollouts) -> None:
        for trajectory in range(10):
            with suppress(TimeoutError, RolloutsBusy):
                async with asyncio.timeout(HUNG_S / 5):
                    await rollouts.play(TurnId(TURN.step, trajectory, 0), b"")
        assert harness.num_restarts == 1

    run(scenario)


def test_a_question_without_an_answer_shows_that_a_worker_hangs(run: Run) -> None:
    async def scenario(harness: Harness, rollouts: Rollouts) -> None:
        with rollouts.answering(Question(prompt="In")) as answer:
            await answer.get()
        await harness.serves()
        assert harness.num_restarts == 1

    run(scenario)


@pytest.mark.parametrize(("size", "num_taken"), [(1, ANSWERS_MAX), (900_000, 18)])
def test_questions_are_bounded_in_number_and_in_size(run: Run, size: int, num_taken: int) -> None:
    async def scenario(_harness: Harness, rollouts: Rollouts) -> None:
        question = Question(prompt="a" * size)
        with ExitStack() as stack:
            for _ in range(num_taken):
                stack.enter_context(rollouts.answering(question))
            with pytest.raises(RolloutsFull):
                stack.enter_context(rollouts.answering(question))
        with rollouts.answering(question):
            pass

    run(scenario)


def test_an_idle_worker_may_be_silent_for_an_hour(run: Run) -> None:
    async def scenario(harness: Harness, rollouts: Rollouts) -> None:
        await asyncio.sleep(12 * HUNG_S)
        assert not harness.num_restarts

    run(scenario)


def test_a_worker_that_is_slow_but_speaks_keeps_running(run: Run) -> None:
    async def scenario(harness: Harness, rollouts: Rollouts) -> None:
        [process] = harness.processes
        playing = asyncio.create_task(rollouts.play(TURN, b""))
        for _ in range(10):
            await asyncio.sleep(0.9 * HUNG_S)
            process.says(SPEEDS)
        assert not harness.num_restarts
        playing.cancel()
        await asyncio.wait((playing,))

    run(scenario)


def test_a_worker_that_cannot_be_killed_is_replaced(run: Run) -> None:
    async def scenario(harness: Harness, rollouts: Rollouts) -> None:
        harness.processes[0].kill = lambda: None
        with pytest.raises(RolloutsBusy, match="stuck in a driver"):
            await rollouts.play(TURN, b"")
        await harness.serves()

    run(scenario)


def test_a_worker_that_hangs_while_it_loads_is_restarted(run: Run) -> None:
    async def scenario(harness: Harness, rollouts: Rollouts) -> None:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(Process, "send", lambda *_: None)
            harness.processes[0].kill()
            await asyncio.sleep(HUNG_S)
        await harness.serves()
        assert "while loading" in str(harness.report.status(0.0).last_error)

    run(scenario)
