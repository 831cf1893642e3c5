"""What the rollout process answers to turns, with a small engine and no socket."""

from dataclasses import replace

from rl_builders import RULES, TASKS, generated
from rollout_builders import small_engine, small_model

from p2pdiloco.rollout.suffix import SuffixDrafter
from p2pdiloco.tasks.rl.checks import RolloutConfig
from p2pdiloco.tasks.rl.episodes import Episode, pack, unpack
from p2pdiloco_daemon.training.rl.worker.messages import (
    Message,
    Play,
    RequestRefused,
    TurnPlayed,
)
from p2pdiloco_daemon.training.rl.worker.turns import Turns

STEP = TASKS.step


def rollout_config(step: int) -> RolloutConfig:
    return replace(RULES, tasks=replace(TASKS, step=step), versions=frozenset({step}))


def made(trajectory: int = 1) -> Episode:
    """What the policy of the step makes."""
    episode = generated(small_model(), rollout_config(STEP), trajectory)
    answers = tuple(replace(a, versions=(STEP,) * len(a.versions)) for a in episode.answers)
    return replace(episode, answers=answers)


class Worker:
    """`told` is what it said."""

    def __init__(self, version: int | None = STEP) -> None:
        self.told: list[Message] = []
        self.model = small_model()
        self.engine = small_engine(small_model(), drafter=SuffixDrafter(), version=-1)
        self.turns = Turns(self.engine, rollout_config, self.told.append)
        if version is not None:
            self.install(version)

    def install(self, version: int) -> None:
        weights = {name: p.detach() for name, p in self.model.named_parameters()}
        self.engine.swap(weights, version)
        self.turns.policy_changed()

    def work(self) -> list[Message]:
        while self.engine.has_work:
            for progress in self.engine.step():
                self.turns.take(progress)
        return self.told


def play(number: int = 1, step: int = STEP, turn: int = 0, history: bytes = b"") -> Play:
    return Play(number, step, trajectory=1, turn=turn, history=history)


def test_a_trajectory_is_played_to_its_end() -> None:
    worker, history = Worker(), b""
    for turn in range(3):
        worker.turns.submit(play(turn, turn=turn, history=history))
        played = worker.work()[-1]
        assert isinstance(played, TurnPlayed) and played.id == turn
        history = played.episode
        assert played.num_tokens == len(unpack(history).tokens)
        assert (played.turn, played.has_ended) == [(1, False), (2, False), (2, True)][turn]
    assert unpack(history).tokens == made().tokens


def test_a_turn_of_a_later_step_is_for_later_and_of_an_older_one_for_nobody() -> None:
    worker = Worker()
    worker.turns.submit(play(1, step=STEP + 1))
    worker.turns.submit(play(2, step=STEP - 1))
    later, older = worker.told
    assert isinstance(later, RequestRefused) and later.is_busy
    assert isinstance(older, RequestRefused) and not older.is_busy
    assert "is none of step 5" in older.reason


def test_without_a_policy_nothing_is_played() -> None:
    worker = Worker(version=None)
    worker.turns.submit(play())
    assert all(isinstance(told, RequestRefused) and told.is_busy for told in worker.told)
    assert len(worker.told) == 1


def test_a_new_policy_voids_what_is_being_generated() -> None:
    worker = Worker()
    worker.turns.submit(play())
    worker.engine.step()
    worker.install(STEP + 1)
    [refused] = worker.work()
    assert isinstance(refused, RequestRefused) and not refused.is_busy
    assert "is that of step 6 now" in refused.reason
    worker.turns.submit(play(2, step=STEP + 1))
    assert isinstance(worker.work()[-1], TurnPlayed)


def test_a_withdrawn_turn_is_not_answered() -> None:
    worker = Worker()
    worker.turns.submit(play(1))
    worker.turns.cancel(1)
    assert worker.work() == []


def test_drafts_are_made_from_the_episodes_of_others() -> None:
    """Ten answers like the one that comes now: who has seen them guesses it."""
    held = []
    for num_seen in (0, 10):
        worker = Worker()
        for _ in range(num_seen):
            worker.turns.draft_from(pack(made()))
        worker.turns.submit(play())
        worker.work()
        held.append(worker.engine.num_held)
    assert held[0] < held[1]
