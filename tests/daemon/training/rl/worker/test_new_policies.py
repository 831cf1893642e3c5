"""Policies follow each other in a mock worker: when it gets them, and what is held of turns."""

import asyncio
import os
from array import array
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import Executor, ThreadPoolExecutor
from contextlib import asynccontextmanager
from types import SimpleNamespace
from typing import cast

import numpy as np
import pytest

from benchmarks.harness.virtual_clock import VirtualExecutor, run_virtual
from p2pdiloco.optim.fragments import plan_fragments
from p2pdiloco.spec import AdapterSpec, ModelSpec, RlSpec, RunSpec, SyncSpec
from p2pdiloco.tasks.rl.dispatch.turns import TurnId
from p2pdiloco_daemon.system.processes.child import Child
from p2pdiloco_daemon.system.processes.diagnostics import Death
from p2pdiloco_daemon.system.processes.shared_memory import memory_bytes, open_memory_file
from p2pdiloco_daemon.training.rl.worker.interface import RolloutsBusy
from p2pdiloco_daemon.training.rl.worker.messages import (
    Command,
    Installed,
    InstallWeights,
    Message,
    Play,
    Speeds,
    TurnPlayed,
)
from p2pdiloco_daemon.training.rl.worker.worker import REFRESH_S, Policy, RolloutOptions, Rollouts

FRAGMENTS = plan_fragments({"weight": (4,)}, 1, ())
SPEC = RunSpec(name="policies", seed=0, rl=RlSpec(), sync=SyncSpec(num_fragments=1))
TURN = TurnId(3, 0, 0)


class Worker:
    """`newest` is what it is to be given."""

    def __init__(self, executor: Executor, memory: int, spec: RunSpec = SPEC) -> None:
        self.newest = policy(TURN.step)
        self.swap_s = self.calibration_s = 0.0
        self.installed: list[int] = []
        options = RolloutOptions(spec=spec, fragments=FRAGMENTS, newest=lambda: self.newest)
        self.rollouts = Rollouts(options, lambda _: None, executor, memory)
        child = SimpleNamespace(is_ready=True, num_unsent=0, send=self._send)
        self._child = cast("Child[Command]", child)
        self._more = asyncio.Event()
        self._answers: set[asyncio.Task[None]] = set()

    @asynccontextmanager
    async def living(self) -> AsyncIterator[None]:
        """One life of its process."""
        self.rollouts._child = self._child
        ones = array("i", [1]).tobytes(), array("f", [1.0]).tobytes()
        await self.rollouts._deliver(self._child, Speeds(1, 64, 1.0, *ones))
        life = asyncio.create_task(self.rollouts._run_alongside(self._child))
        try:
            await self.installs()
            yield
        finally:
            life.cancel()
            await asyncio.wait((life,))
            self.rollouts._on_exit("it was left")

    async def installs(self) -> None:
        """The next policy."""
        self._more.clear()
        await self._more.wait()

    def _send(self, command: Command) -> None:
        match command:
            case InstallWeights(version):
                self._answer(Installed(version, self.swap_s))
            case Play(number, _, _, turn, _):
                self._answer(TurnPlayed(number, turn + 1, False, 9, 0, b"episode"))

    def _answer(self, message: Message) -> None:
        async def answer() -> None:
            if isinstance(message, Installed):
                await asyncio.sleep(self.swap_s + (0 if self.installed else self.calibration_s))
                self.installed.append(message.version)
            await self.rollouts._deliver(self._child, message)
            if isinstance(message, Installed):
                self._more.set()

        task = asyncio.create_task(answer())
        self._answers.add(task)
        task.add_done_callback(self._answers.discard)


def policy(version: int) -> Policy:
    return Policy(version, [np.zeros(4, np.float32)])


@pytest.fixture
def memory() -> Iterator[int]:
    fd = open_memory_file(memory_bytes([4]))
    yield fd
    os.close(fd)


def test_turns_are_held_as_long_as_their_policy_and_not_its_version(memory: int) -> None:
    async def scenario(worker: Worker) -> None:
        async with worker.living():
            await worker.rollouts.play(TURN, b"")
            assert await worker.rollouts.held(TURN.step, 0)
        async with worker.living():
            assert await worker.rollouts.held(TURN.step, 0)
            worker.newest = policy(TURN.step)
            await worker.installs()
            with pytest.raises(RolloutsBusy):
                await worker.rollouts.held(TURN.step, 0)
            load = (await worker.rollouts.load()).load
            assert not load.held

    async def main() -> None:
        with ThreadPoolExecutor(1) as executor:
            async with asyncio.timeout(300):
                await scenario(Worker(executor, memory))

    asyncio.run(main())


def serving_gaps(memory: int, adapter: AdapterSpec | None, calibration_s: float) -> list[float]:
    """The virtual seconds between installs that take 2 s, with a merge always waiting."""
    spec = RunSpec(name="served", model=ModelSpec(checkpoint="base"), adapter=adapter)

    async def main() -> list[float]:
        loop, times = asyncio.get_running_loop(), []
        worker = Worker(VirtualExecutor(loop), memory, spec)
        worker.swap_s, worker.calibration_s = 2.0, calibration_s
        async with worker.living():
            for version in range(4, 7):
                times.append(loop.time())
                worker.newest = policy(version)
                await worker.installs()
        assert worker.installed == [3, 4, 5, 6]
        return list(np.diff([*times, loop.time()]))

    return run_virtual(main())


def test_a_slow_install_delays_the_next_only_if_it_is_of_all_weights(memory: int) -> None:
    assert serving_gaps(memory, AdapterSpec(), 0) == pytest.approx([REFRESH_S] * 3)
    assert serving_gaps(memory, None, 0) == pytest.approx([40] * 3)


def test_what_was_merged_during_the_calibration_is_installed_at_once(memory: int) -> None:
    assert serving_gaps(memory, AdapterSpec(), 60) == pytest.approx([2, REFRESH_S, REFRESH_S])


def test_the_built_in_engine_takes_over_from_a_vllm_that_keeps_failing(
    memory: int, caplog: pytest.LogCaptureFixture
) -> None:
    options = RolloutOptions(spec=SPEC, fragments=FRAGMENTS, newest=lambda: None, backend="vllm")
    with ThreadPoolExecutor(1) as executor:
        rollouts, backends = Rollouts(options, lambda _: None, executor, memory), []
        for _ in range(4):
            rollouts._report_crash(Death("it ended"), 1.0)
            backends.append(rollouts._start_command().backend)
    assert backends == ["vllm", "vllm", "torch", "torch"]
    assert caplog.text.count("no longer tries vLLM") == 1
