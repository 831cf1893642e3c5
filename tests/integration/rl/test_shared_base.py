"""A real learner's process hosts the rollout worker, and each outlives the other's troubles."""

import asyncio
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import learner_stage
import psutil
import pytest
from guessing_model import taught_digits
from polling import until

from benchmarks.harness.unsigned_run import made_up_spec
from p2pdiloco.models.run_model import set_weights
from p2pdiloco.spec import DataSpec, RlSpec, RunSpec, SyncSpec
from p2pdiloco.spec.files import RunFiles
from p2pdiloco.tasks import open_task
from p2pdiloco.tasks.rl.dispatch.turns import TurnId
from p2pdiloco_daemon.system.processes import watchdog
from p2pdiloco_daemon.training.learner.messages import Ready
from p2pdiloco_daemon.training.rl.held_out import HELD_OUT_TASKS, play_unseen
from p2pdiloco_daemon.training.rl.worker.interface import RolloutsBusy
from p2pdiloco_daemon.training.rl.worker.report import RolloutReport
from p2pdiloco_daemon.training.rl.worker.worker import (
    Policy,
    RolloutOptions,
    Rollouts,
    running_rollouts,
)
from p2pdiloco_daemon.training.rollout_backends import TORCH

pytestmark = [pytest.mark.loopback, pytest.mark.slow, pytest.mark.timeout(600)]

TURN = TurnId(0, 0, 0)
SPEC = made_up_spec(
    RunSpec(
        name="test",
        sync=SyncSpec(num_fragments=1),
        data=DataSpec(sequence_length=64),
        rl=RlSpec(environment="guess", num_groups=2, group_size=2),
    )
)


@dataclass
class Node:
    stage: learner_stage.Stage
    rollouts: Rollouts
    report: RolloutReport

    async def serves(self, num_restarts: int = 0) -> None:
        await until(lambda: self.report.restarts == num_restarts and self.rollouts.is_ready)


@asynccontextmanager
async def running(directory: Path) -> AsyncIterator[Node]:
    async with learner_stage.open_stage(directory, SPEC, worker=TORCH) as stage:
        stage.install_all(version=0)
        policy = Policy(0, stage.values)
        options = RolloutOptions(
            spec=SPEC,
            fragments=stage.options.fragments,
            newest=lambda: policy,
            host=stage.learner.thread_host,
            directory=str(directory),
        )
        report = RolloutReport()
        with ThreadPoolExecutor(1) as executor:
            async with running_rollouts(options, lambda e: report.take(e, 0), executor) as rollouts:
                node = Node(stage, rollouts, report)
                await node.serves()
                yield node


@pytest.mark.exhaustive
def test_a_worker_that_is_ended_comes_back_in_the_same_learner(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with running(tmp_path) as node:
            pid = node.stage.learner.pid
            before = await node.rollouts.play(TURN, b"")
            node.rollouts.give_up("it is ended")
            await node.serves(num_restarts=1)
            assert node.report.last_error == "it is ended"
            assert node.rollouts.pid == node.stage.learner.pid == pid
            assert (await node.rollouts.play(TURN, b"")).episode == before.episode

    asyncio.run(scenario())


def test_a_killed_learner_fails_the_workers_requests_and_both_come_back(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with running(tmp_path) as node:
            process = psutil.Process(node.stage.learner.pid)
            process.suspend()
            playing = asyncio.create_task(node.rollouts.play(TURN, b""))
            await asyncio.wait({playing}, timeout=0)
            process.kill()
            with pytest.raises(RolloutsBusy, match="killed by SIGKILL"):
                await playing
            await node.serves(num_restarts=1)
            assert await node.rollouts.play(TURN, b"")

    asyncio.run(scenario())


@pytest.mark.exhaustive
def test_a_worker_that_hangs_takes_its_process_with_it_and_says_so(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with running(tmp_path) as node:
            since = len(node.stage.events)
            while not node.report.restarts:
                node.rollouts._watchdog._stalled_s = watchdog.DEADLINE_S * node.rollouts.is_ready
                await asyncio.sleep(0.1)
            died = await node.stage.next(learner_stage.Died, since)
            assert "the rollout worker hung" in died.reason
            await node.stage.next(Ready, since)
            await node.serves(num_restarts=1)

    asyncio.run(scenario())


def test_the_held_out_reward_is_that_of_a_model_alone_and_turns_go_on_meanwhile(
    tmp_path: Path,
) -> None:
    async def scenario() -> None:
        async with running(tmp_path) as node:
            model = open_task(SPEC, files := RunFiles.in_directory(tmp_path)).model()
            weights = [taught_digits(SPEC)]
            set_weights(model, SPEC, weights)
            alone = await node.rollouts.play(TURN, b"")
            evaluating = asyncio.create_task(node.rollouts.evaluate(weights))
            meanwhile = await node.rollouts.play(TURN, b"")
            evaluated = await evaluating
            assert meanwhile.episode == alone.episode
            assert evaluated.reward == play_unseen(SPEC, files, model, HELD_OUT_TASKS).reward > 0
            again = await node.rollouts.evaluate(weights)
            assert (again.reward, again.seconds) == (evaluated.reward, 0.0)

    asyncio.run(scenario())
