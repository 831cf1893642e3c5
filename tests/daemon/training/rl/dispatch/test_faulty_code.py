"""An owner's code that wavers, raises or hangs costs its episodes, and no member or step."""

import asyncio
import random
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import cache

import pytest
import rollout_swarm
from cases import exhaustive
from rollout_swarm import NUM_TRAJECTORIES, Worker, World, rollout_config, swarm

from benchmarks.harness.virtual_clock import run_virtual
from p2pdiloco.errors import PeerError
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.rollout.request import Token
from p2pdiloco.tasks.rl.assignment import index_of
from p2pdiloco.tasks.rl.checks import RolloutConfig, resume
from p2pdiloco.tasks.rl.dispatch.turns import Held, Holding, Step, TurnId
from p2pdiloco.tasks.rl.environments import (
    Completion,
    Ended,
    EnvironmentFailed,
    Failed,
    Observed,
)
from p2pdiloco.tasks.rl.episodes import Episode, pack, unpack
from p2pdiloco_daemon.training.rl.worker.interface import Played, TurnRefused

NO_PACKAGE = "ModuleNotFoundError: No module named 'grader'"


class Code:
    """One process of a task of two turns, which remembers its results as `ReplyCache` does. In a
    share `rate` of its calls for `part`, it gives something else or `fails`."""

    def __init__(self, seed: str, part: str = "", rate: float = 0.0, fails: bool = False) -> None:
        rng = random.Random(seed)

        @cache
        def result(of: str, *_history: object) -> int:
            is_odd = of == part and rng.random() < rate
            if is_odd and fails:
                raise EnvironmentFailed(NO_PACKAGE)
            return int(is_odd)

        self.result = result

    def begin(self, seed: int) -> Talk:
        return Talk(self, (seed,), f"task {self.result('prompt', seed)}:")

    def rules(self, step: int) -> RolloutConfig:
        return replace(rollout_config(step), task=self)


@dataclass
class Talk:
    code: Code
    history: tuple[object, ...]
    prompt: str
    tools: tuple[()] = ()

    def step(self, completion: Completion) -> Observed | Ended | Failed:
        self.history += (completion.text,)
        try:
            if len(self.history) == 2:
                return Observed(f" reply {self.code.result('reply', self.history)}:")
            return Ended(self.code.result("reward", self.history))
        except EnvironmentFailed as error:
            return Failed(str(error))

    def truncate(self) -> Ended:
        raise AssertionError


class Coding(Worker):
    """Runs its code on one answer at a time, for `code_s` each."""

    def __init__(self, code: Code, code_s: float = 0.0) -> None:
        super().__init__()
        self.code, self._code_s, self._queue = code, code_s, asyncio.Lock()
        self._histories: dict[int, bytes] = {}

    async def play(self, turn: TurnId, history: bytes, *, dispatched: bool = True) -> Played:
        await asyncio.sleep(self.turn_s)
        async with self._queue:
            await asyncio.sleep(self._code_s)
        rules, history = (
            self.code.rules(turn.step),
            history or self._histories.get(turn.trajectory, b""),
        )
        try:
            talk = (
                resume(unpack(history), rules) if turn.turn else rules.conversation(turn.trajectory)
            )
        except (EnvironmentFailed, PeerError) as error:
            raise TurnRefused(str(error)) from error
        talk.answered([Token(ord("a") + index_of(turn.trajectory), -1.0, turn.step)])
        if (ended := talk.episode) is None:
            data = self._histories[turn.trajectory] = pack(talk.so_far())
            return Played(Held(replace(turn, turn=1), Holding.READY, len(talk.tokens)), 0, data)
        return Played(Held(turn, Holding.ENDED, len(ended.tokens)), 0, pack(ended))


@dataclass
class Outcome:
    learnt: list[Episode]
    shunned: set[PeerId]

    @property
    def scored(self) -> list[Episode]:
        return [episode for episode in self.learnt if not episode.has_failed]


def play(num_steps: int, worker_of: Callable[[str], Coding], idle_s: float = 0.0) -> Outcome:
    """Runs the swarm for `idle_s`, and then until it has made the steps."""
    outcome = Outcome([], set())

    async def script() -> None:
        async with swarm(World()) as world:
            for name, node in world.nodes.items():
                node.worker = worker_of(name)
            await asyncio.sleep(idle_s)
            await world.until_version(num_steps, 3600)
            for node in world.nodes.values():
                outcome.shunned |= {peer for peer, _ in node.blamed}
                late = (note.split()[0] for note in node.notes if "timed out on a turn" in note)
                outcome.shunned |= set(map(PeerId, late))
                outcome.learnt += node.episodes

    run_virtual(script())
    return outcome


@pytest.fixture(autouse=True)
def short_prompts(monkeypatch: pytest.MonkeyPatch) -> None:
    step_of = rollout_swarm.step_of
    monkeypatch.setattr(
        rollout_swarm, "step_of", lambda *at: replace(step_of(*at), prompt_tokens=(7,) * 4)
    )


@pytest.mark.parametrize("fails", [False, exhaustive(True)], ids=["differs", "raises"])
@pytest.mark.parametrize("part", [exhaustive("prompt"), exhaustive("reply"), "reward"])
def test_code_that_wavers_costs_its_episodes_and_no_member(part: str, fails: bool) -> None:
    outcome = play(12, lambda name: Coding(Code(name, part, 0.1, fails)))
    assert not outcome.shunned
    assert 0.6 < len(outcome.scored) / (12 * NUM_TRAJECTORIES) <= 1


def test_code_that_runs_into_its_time_limit_on_every_answer_suspends_nobody() -> None:
    outcome = play(0, lambda name: Coding(Code(name, "reply", 1.0, fails=True), code_s=62.0), 900)
    assert not (outcome.shunned or outcome.learnt)


def test_nothing_is_learnt_while_no_worker_can_begin_a_task() -> None:
    outcome = play(0, lambda name: Coding(Code(name, "prompt", 1.0, fails=True)), 60)
    assert not (outcome.shunned or outcome.learnt)


@pytest.mark.parametrize("fault", ["too long", "no reward"])
def test_a_step_whose_tasks_give_no_reward_is_rolled_out_again_with_others(
    fault: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    step_of = rollout_swarm.step_of
    firsts = range(0, NUM_TRAJECTORIES, rollout_swarm.GROUP_SIZE)
    bad_seeds = {rollout_config(1).tasks.environment_seed(first) for first in firsts}
    step = Talk.step

    def with_long_prompts(number: int, draw: int, _growth: int) -> Step:
        length = rollout_swarm.LIMITS.tokens_max if (number, draw) == (1, 0) else 7
        return replace(step_of(number, draw), prompt_tokens=(length,) * 4)

    def with_bad_rows(talk: Talk, completion: Completion) -> Observed | Ended | Failed:
        return Failed("a bad row") if talk.history[0] in bad_seeds else step(talk, completion)

    if fault == "too long":
        monkeypatch.setattr(rollout_swarm, "step_of", with_long_prompts)
    else:
        monkeypatch.setattr(Talk, "step", with_bad_rows)
    outcome = play(3, lambda name: Coding(Code(name)))
    assert not (outcome.shunned) and outcome.scored == outcome.learnt
    indexes = [index_of(episode.trajectory) for episode in outcome.learnt if episode.step == 1]
    assert sorted(indexes) == list(range(NUM_TRAJECTORIES))
