"""Real rollout workers play the turns of a small step: the same tokens wherever they are played."""

import asyncio
import os
import signal
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from itertools import cycle

import pytest
from guessing_model import taught_digits

from benchmarks.harness.launchers import shared_forkserver
from benchmarks.harness.unsigned_run import made_up_spec
from p2pdiloco.optim.fragments import fragments_of
from p2pdiloco.spec import DataSpec, RlSpec, RunSpec, SyncSpec
from p2pdiloco.spec.rl import ROWS_MAX
from p2pdiloco.tasks.rl.checks import check_shape
from p2pdiloco.tasks.rl.dispatch.turns import Holding, TurnId
from p2pdiloco.tasks.rl.episodes import unpack
from p2pdiloco.tasks.rl.rules import rulebook_of, task_key
from p2pdiloco_daemon.training.rl.worker.interface import Played, RolloutsBusy, TurnRefused
from p2pdiloco_daemon.training.rl.worker.messages import Installed, Speeds
from p2pdiloco_daemon.training.rl.worker.worker import (
    Policy,
    RolloutEvent,
    RolloutOptions,
    Rollouts,
    running_rollouts,
)

pytestmark = [
    pytest.mark.exhaustive,
    pytest.mark.loopback,
    pytest.mark.slow,
    pytest.mark.timeout(1800),
]

PATIENCE_S = 1500.0
STEP = 3
SPEC = made_up_spec(
    RunSpec(
        name="test",
        sync=SyncSpec(num_fragments=1),
        data=DataSpec(sequence_length=64),
        rl=RlSpec(environment="guess", num_groups=2, group_size=2),
    )
)
[FRAGMENT] = fragments_of(SPEC)
RULES = rulebook_of(SPEC, task_key(SPEC), STEP)


@dataclass
class Worker:
    """A rollout worker whose policy a test sets."""

    newest: Policy | None = None
    rollouts: Rollouts = field(init=False)
    news: asyncio.Event = field(default_factory=asyncio.Event)

    def hear(self, event: RolloutEvent) -> None:
        if isinstance(event, Installed | Speeds):
            self.news.set()

    async def serve(self, policy: Policy) -> None:
        """Waits until it is the worker's, measured."""
        self.newest = policy
        while self.rollouts.version != policy.version or not self.rollouts.is_ready:
            self.news.clear()
            await self.news.wait()


@asynccontextmanager
async def working() -> AsyncIterator[Worker]:
    worker = Worker()
    options = RolloutOptions(
        spec=SPEC,
        fragments=(FRAGMENT,),
        newest=lambda: worker.newest,
        forkserver=shared_forkserver(),
    )
    async with AsyncExitStack() as stack:
        await stack.enter_async_context(asyncio.timeout(PATIENCE_S))
        executor = stack.enter_context(ThreadPoolExecutor(1))
        worker.rollouts = await stack.enter_async_context(
            running_rollouts(options, worker.hear, executor)
        )
        yield worker


async def trajectory(number: int, *workers: Worker) -> list[Played]:
    """Its turns, of which each of the workers plays every so many."""
    history, turns = b"", list[Played]()
    for turn, worker in zip(range(4), cycle(workers)):
        turns.append(await worker.rollouts.play(TurnId(STEP, number, turn), history))
        history = turns[-1].episode
        if turns[-1].held.holding is Holding.ENDED:
            break
    return turns


def test_a_trajectory_is_the_same_at_one_worker_and_at_two() -> None:
    async def run() -> None:
        newest = Policy(STEP, [taught_digits(SPEC)])
        async with working() as one, working() as two:
            await asyncio.gather(one.serve(newest), two.serve(newest))
            alone = [await trajectory(number, one) for number in range(4)]
            moved = [await trajectory(number, two, one) for number in range(4)]
            assert max(map(len, alone)) > 1
            for ours, theirs in zip(alone, moved, strict=True):
                assert [turn.held for turn in ours] == [turn.held for turn in theirs]
                episode, other = unpack(ours[-1].episode), unpack(theirs[-1].episode)
                assert (episode.tokens, episode.reward) == (other.tokens, other.reward)
                check_shape(episode, RULES)
                two.rollouts.draft_from(ours[-1].episode)
            await move_on(one)

    asyncio.run(run())


async def move_on(worker: Worker) -> None:
    """What a worker says of itself, and what a new policy does to what it holds."""
    rollouts = worker.rollouts
    load = (await rollouts.load()).load
    assert load.num_rows == ROWS_MAX
    assert {held.turn.trajectory for held in load.held} == {0, 1, 2, 3}
    assert [number for number, _seconds in load.token_s] == [1, 2, 4, 8, 16, 32, 64, ROWS_MAX]
    assert all(seconds > 0 for _number, seconds in load.token_s)
    assert load.prefill_tokens_per_s > 0
    await worker.serve(Policy(STEP + 1, [taught_digits(SPEC)]))
    with pytest.raises(RolloutsBusy):
        await rollouts.held(STEP, 0)
    with pytest.raises(TurnRefused, match="is none of step 4"):
        await rollouts.play(TurnId(STEP, 0, 0), b"")
    with pytest.raises(RolloutsBusy, match="no policy of step 5 yet"):
        await rollouts.play(TurnId(STEP + 2, 0, 0), b"")


def test_who_waits_for_a_killed_worker_is_told_so_and_it_comes_back() -> None:
    async def run() -> None:
        async with working() as worker:
            await worker.serve(Policy(STEP, [taught_digits(SPEC)]))
            pid = worker.rollouts.pid
            assert pid is not None
            os.kill(pid, signal.SIGSTOP)
            playing = asyncio.create_task(worker.rollouts.play(TurnId(STEP, 0, 0), b""))
            await asyncio.wait({playing}, timeout=0)
            os.kill(pid, signal.SIGKILL)
            with pytest.raises(RolloutsBusy):
                await playing
            assert not worker.rollouts.is_ready
            await worker.serve(worker.newest or Policy(STEP, []))
            assert (await trajectory(0, worker))[0].held.turn.trajectory == 0

    asyncio.run(run())
