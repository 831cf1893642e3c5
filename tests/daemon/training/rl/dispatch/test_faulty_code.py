"""An owner's code that wavers, raises or hangs costs its episodes, and no member or step."""

import asyncio
import random
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, replace
from functools import cache
from itertools import product

import pytest
import rollout_swarm
from cases import exhaustive
from rollout_swarm import ANNA, BERT, CLEO, NUM_TRAJECTORIES, Worker, World, rollout_config, swarm

from benchmarks.harness.virtual_clock import run_virtual
from p2pdiloco.errors import PeerError
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.rollout.request import Token
from p2pdiloco.tasks.rl.assignment import index_of
from p2pdiloco.tasks.rl.checks import (
    Refusal,
    RolloutConfig,
    Verdict,
    check_history,
    check_transcript,
    resume,
)
from p2pdiloco.tasks.rl.dispatch.disputes import DISPUTES_MAX, VOUCHED_S, Disputes, Finding
from p2pdiloco.tasks.rl.dispatch.turns import Held, Holding, Step, TurnId
from p2pdiloco.tasks.rl.environments import (
    Completion,
    Ended,
    EnvironmentFailed,
    Failed,
    Observed,
)
from p2pdiloco.tasks.rl.episodes import Episode, pack, unpack
from p2pdiloco_daemon.training.rl.dispatch.arbiter import Arbiter
from p2pdiloco_daemon.training.rl.dispatch.checker import Checker
from p2pdiloco_daemon.training.rl.worker.interface import Played, TurnRefused

NO_PACKAGE = "ModuleNotFoundError: No module named 'grader'"
FORGED = 7.0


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

    def __init__(self, code: Code, manner: str = "honest", code_s: float = 0.0) -> None:
        super().__init__(manner=manner)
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
        if isinstance(talk, Refusal):
            raise TurnRefused(str(talk))
        talk.answered([Token(ord("a") + index_of(turn.trajectory), -1.0, turn.step)])
        if (ended := talk.episode) is None:
            data = self._histories[turn.trajectory] = pack(talk.so_far())
            return Played(Held(replace(turn, turn=1), Holding.READY, len(talk.tokens)), 0, data)
        ended = replace(ended, reward=FORGED) if self.manner == "invented reward" else ended
        return Played(Held(turn, Holding.ENDED, len(ended.tokens)), 0, pack(ended))

    async def check(
        self, step: int, episodes: Sequence[bytes], replayed: Collection[int], *, ended: bool = True
    ) -> list[Verdict]:
        check = check_transcript if ended else check_history
        return [Verdict.of(check(unpack(data), self.code.rules(step))) for data in episodes]


@dataclass
class Outcome:
    learnt: list[Episode]
    shunned: set[PeerId]
    aside: dict[PeerId, str]

    @property
    def scored(self) -> list[Episode]:
        return [episode for episode in self.learnt if not episode.has_failed]


def play(num_steps: int, worker_of: Callable[[str], Coding], idle_s: float = 0.0) -> Outcome:
    """`worker_of` is asked for each node's name, and for that with a prime: its second process.

    The swarm runs for `idle_s`, and then until it has made the steps.
    """
    outcome = Outcome([], set(), {})

    def arbiter_of(name: PeerId) -> Arbiter:
        def step_aside(reason: str) -> None:
            outcome.aside[name] = reason

        return Arbiter(worker_of(f"{name}'").code.rules, step_aside)

    async def script() -> None:
        async with swarm(World(arbiter_of=arbiter_of)) as world:
            for name, node in world.nodes.items():
                node.worker = worker_of(name)
            await asyncio.sleep(idle_s)
            await world.until_version(num_steps, 3600)
            for node in world.nodes.values():
                workers = node.dispatcher_.status().workers
                outcome.shunned |= {PeerId(worker.peer) for worker in workers if worker.lies}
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
    assert not outcome.shunned and not outcome.aside
    assert 0.6 < len(outcome.scored) / (12 * NUM_TRAJECTORIES) <= 1


@pytest.mark.parametrize("rate", [0.0, 0.04])
def test_forged_rewards_are_never_learnt_from_and_their_sender_is_shunned(rate: float) -> None:
    def worker_of(name: str) -> Coding:
        return Coding(Code(name, "reward", rate), "invented reward" if name == CLEO else "honest")

    with pytest.MonkeyPatch.context() as patch:  # A cheat's own learner is its own business.
        patch.setattr(World, "dispatcher_seen_by", lambda *_: ANNA)
        outcome = play(10, worker_of)
    assert outcome.shunned == {CLEO} and not outcome.aside
    assert FORGED not in [episode.reward for episode in outcome.learnt]


@pytest.mark.parametrize(
    "broken", [pytest.param([CLEO], marks=pytest.mark.exhaustive), [BERT, CLEO]], ids=str
)
@pytest.mark.parametrize("part", [pytest.param("prompt", marks=pytest.mark.exhaustive), "reward"])
def test_a_member_whose_code_cannot_run_says_why_and_steps_aside(
    part: str, broken: list[PeerId]
) -> None:
    outcome = play(24, lambda name: Coding(Code(name, part, name[:4] in broken, fails=True)))
    assert sorted(outcome.aside) == broken and ANNA not in outcome.shunned
    assert all(NO_PACKAGE in reason for reason in outcome.aside.values())


@pytest.mark.parametrize(("rate", "steps_aside"), [(1.0, True), (0.5, False)])
def test_a_dispatcher_whose_worker_is_still_starting_steps_aside_if_its_code_never_runs(
    rate: float, steps_aside: bool
) -> None:
    """It would otherwise hand out a whole step of others' episodes as failed."""
    code, sound, reasons = Code(CLEO, "reward", rate, fails=True), Coding(Code(ANNA)), []
    checker = Checker(
        own=lambda: None,
        rulebook_of=code.rules,
        replayed_share=0.0,
        rng=random.Random(0),
        arbiter=Arbiter(code.rules, reasons.append),
    )

    async def script() -> None:
        for step, trajectory in product(range(16), range(NUM_TRAJECTORIES)):
            await sound.play(TurnId(step, trajectory, 0), b"")
            data = (await sound.play(TurnId(step, trajectory, 1), b"")).episode
            await checker.judge(ANNA, step, data, replays=False, ended=True, is_generator=True)

    run_virtual(script())
    assert bool(reasons) == steps_aside and all(NO_PACKAGE in reason for reason in reasons)


def test_a_worker_that_reports_failures_which_others_do_not_have_is_not_asked() -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(World, "dispatcher_seen_by", lambda *_: ANNA)
        outcome = play(10, lambda name: Coding(Code(name, "reward", name == CLEO, fails=True)))
    assert outcome.shunned == {CLEO}


def test_code_that_runs_into_its_time_limit_on_every_answer_suspends_nobody() -> None:
    outcome = play(0, lambda name: Coding(Code(name, "reply", 1.0, fails=True), code_s=62.0), 900)
    assert not (outcome.shunned or outcome.aside or outcome.learnt)


def test_nothing_is_learnt_while_no_worker_can_begin_a_task() -> None:
    outcome = play(0, lambda name: Coding(Code(name, "prompt", 1.0, fails=True)), 60)
    assert not (outcome.shunned or outcome.aside or outcome.learnt)


@pytest.mark.parametrize("fault", ["too long", "no reward"])
def test_a_step_whose_tasks_give_no_reward_is_rolled_out_again_with_others(
    fault: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    step_of = rollout_swarm.step_of
    firsts = range(0, NUM_TRAJECTORIES, rollout_swarm.GROUP_SIZE)
    bad_seeds = {rollout_config(1).tasks.environment_seed(first) for first in firsts}
    step = Talk.step

    def with_long_prompts(number: int, draw: int) -> Step:
        length = rollout_swarm.LIMITS.tokens_max if (number, draw) == (1, 0) else 7
        return replace(step_of(number, draw), prompt_tokens=(length,) * 4)

    def with_bad_rows(talk: Talk, completion: Completion) -> Observed | Ended | Failed:
        return Failed("a bad row") if talk.history[0] in bad_seeds else step(talk, completion)

    if fault == "too long":
        monkeypatch.setattr(rollout_swarm, "step_of", with_long_prompts)
    else:
        monkeypatch.setattr(Talk, "step", with_bad_rows)
    outcome = play(3, lambda name: Coding(Code(name)))
    assert not (outcome.shunned or outcome.aside) and outcome.scored == outcome.learnt
    indexes = [index_of(episode.trajectory) for episode in outcome.learnt if episode.step == 1]
    assert sorted(indexes) == list(range(NUM_TRAJECTORIES))


def test_a_dispute_that_a_group_repeats_counts_once() -> None:
    disputes = Disputes()
    assert not any(disputes.convicts(BERT, Finding.PEER_DIFFERS, "same", 0.0) for _ in range(64))


def test_one_peer_cannot_put_a_node_aside_for_which_another_vouches() -> None:
    disputes, limit = Disputes(), int(DISPUTES_MAX)
    disputes.convicts(BERT, Finding.AGREES, None, 0.0)
    assert not any(disputes.convicts(CLEO, Finding.FAILS_HERE, n, 1.0) for n in range(4 * limit))
    assert disputes.convicts(CLEO, Finding.FAILS_HERE, "later", VOUCHED_S + 1)
