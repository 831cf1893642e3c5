"""Steps whose turns have no single valid outcome, and rewards that cannot be checked."""

import asyncio
import random
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field, replace

import pytest
from rollout_swarm import ANNA, BERT, CLEO, NUM_TRAJECTORIES, Worker, World, rollout_config, swarm

from benchmarks.harness.virtual_clock import run_virtual
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.rollout.request import Token
from p2pdiloco.tasks.rl import tolerance
from p2pdiloco.tasks.rl.checks import (
    Reason,
    Refusal,
    Verdict,
    check_history,
    check_transcript,
    resume,
)
from p2pdiloco.tasks.rl.conversation import Conversation
from p2pdiloco.tasks.rl.dispatch.turns import Held, Holding, TurnId
from p2pdiloco.tasks.rl.episodes import Episode, pack, unpack
from p2pdiloco_daemon.training.rl.worker.interface import Played

FORGED_REWARD = 7.0


@dataclass
class Rounding(Worker):
    """Never answers the same twice. A token's log-probability stands for minus its shortfall."""

    shortfall: float = 0.0
    verifier_error: float = 0.0
    """Its replays find this much more in every token that falls short."""
    has_environment: bool = True
    """Whether it can check the last answer of an episode."""
    rng: random.Random = field(default_factory=lambda: random.Random(0))
    histories: dict[int, bytes] = field(default_factory=dict)

    async def play(self, turn: TurnId, history: bytes, *, dispatched: bool = True) -> Played:
        await asyncio.sleep(self.turn_s)
        if turn.turn and not history:
            history = self.histories[turn.trajectory]
        played = self._answer(turn, history)
        kept = self._answer(turn, history) if self.manner == "asked twice" else played
        is_ready = kept.held.holding is Holding.READY
        self.histories[turn.trajectory] = kept.episode if is_ready else played.episode
        self.played[turn] += 1
        return played

    def _answer(self, turn: TurnId, history: bytes) -> Played:
        rules = rollout_config(turn.step)
        talk = resume(unpack(history), rules) if history else rules.conversation(turn.trajectory)
        assert isinstance(talk, Conversation)
        talk.answered([Token(self.rng.choice(b"0123456789"), -self.shortfall, turn.step)])
        if (ended := talk.episode) is None:
            held = Held(replace(turn, turn=turn.turn + 1), Holding.READY, len(talk.tokens))
            return Played(held, 0, pack(talk.so_far()))
        if self.manner == "invented reward":
            ended = replace(ended, reward=FORGED_REWARD)
        return Played(Held(turn, Holding.ENDED, len(ended.tokens)), 0, pack(ended))

    async def check(
        self, step: int, episodes: Sequence[bytes], replayed: Collection[int], *, ended: bool = True
    ) -> list[Verdict]:
        await asyncio.sleep(self.check_s)
        return [self._verdict(unpack(e), i in replayed, ended) for i, e in enumerate(episodes)]

    def _verdict(self, episode: Episode, is_replayed: bool, ended: bool) -> Verdict:
        if ended and not (self.has_environment or episode.has_failed):
            return Verdict.of(Refusal(Reason.UNCHECKED, 0))
        check = check_transcript if ended else check_history
        if (refusal := check(episode, rollout_config(episode.step))) or not is_replayed:
            return Verdict.of(refusal)
        found = {p: claim and self.verifier_error - claim for p, claim, _ in episode.chosen()}
        for reason, factor in (Reason.FAR_OFF, tolerance.BEYOND_DOUBT), (Reason.BEYOND_ROUNDING, 1):
            for position, shortfall in found.items():
                if tolerance.first_excess([shortfall], factor) is not None:
                    return Verdict.of(Refusal(reason, position))
        return Verdict(evidence=tolerance.evidence([found[max(found)]]))


def first_step(
    monkeypatch: pytest.MonkeyPatch, world: World, workers: dict[PeerId, Rounding]
) -> list[Episode]:
    """Runs step 0, which Anna dispatches, and returns what reached the learners."""
    learnt: list[Episode] = []

    def spy_on(name: PeerId) -> None:
        learn = world.nodes[name].learn

        def spy(step: int, episodes: Sequence[bytes]) -> bool:
            learnt.extend(map(unpack, episodes))
            return learn(step, episodes)

        monkeypatch.setattr(world.nodes[name], "learn", spy)

    async def script() -> None:
        async with swarm(world):
            for name, node in world.nodes.items():
                node.worker = workers.get(name, Rounding())
                spy_on(name)
            await world.until_version(1)

    run_virtual(script())
    assert not [node.blamed for node in world.nodes.values() if node.blamed]
    return learnt


def liars(world: World) -> list[PeerId]:
    return [PeerId(w.peer) for w in world.nodes[ANNA].dispatcher_.status().workers if w.lies]


def has_cheated(episode: Episode) -> bool:
    return any(claim for _, claim, _ in episode.chosen())


def test_a_worker_that_holds_another_history_is_sent_the_right_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world, cleo = World(replayed_share=1.0), Rounding(manner="asked twice")
    learnt = first_step(monkeypatch, world, {CLEO: cleo})
    assert max(cleo.played.values()) == 2
    assert len(learnt) == NUM_TRAJECTORIES and not liars(world)


def test_turns_that_each_pass_convict_their_worker_together(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world = World(replayed_share=1.0)
    learnt = first_step(monkeypatch, world, {CLEO: Rounding(shortfall=0.5)})
    assert liars(world) == [CLEO]
    assert "its turns together" in world.nodes[ANNA].notes[0]
    assert len(learnt) == NUM_TRAJECTORIES and not any(map(has_cheated, learnt))


def test_a_turn_at_the_limit_does_not_get_the_dispatcher_blamed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world = World(replayed_shares={BERT: 1.0})
    cleo = Rounding(shortfall=tolerance.SHORTFALL_MAX - 0.1, turn_s=0.2)
    learnt = first_step(monkeypatch, world, {CLEO: cleo, BERT: Rounding(verifier_error=0.2)})
    assert "are not learnt from" in world.nodes[BERT].notes[0]
    assert sum(not episode.has_failed for episode in learnt) < NUM_TRAJECTORIES and not liars(world)


def test_a_turn_far_off_that_a_member_finds_is_pinned_on_its_worker(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world = World(replayed_shares={BERT: 1.0})
    first_step(monkeypatch, world, {CLEO: Rounding(shortfall=7.0, turn_s=0.2)})
    assert liars(world) == [CLEO]


def test_a_reward_that_the_dispatcher_cannot_check_is_learnt_from_nowhere(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world, cleo = World(), Rounding(manner="invented reward")
    learnt = first_step(monkeypatch, world, {ANNA: Rounding(has_environment=False), CLEO: cleo})
    assert len(learnt) == NUM_TRAJECTORIES and not liars(world)
    assert any(episode.has_failed for episode in learnt)
    assert FORGED_REWARD not in [episode.reward for episode in learnt]


def test_a_member_does_not_learn_from_a_reward_that_it_cannot_check(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world = World()
    first_step(monkeypatch, world, {BERT: Rounding(has_environment=False)})
    assert {episode.has_failed for episode in world.nodes[BERT].episodes} == {True}
    assert "its environment has failed on this machine" in world.nodes[BERT].notes[0]
