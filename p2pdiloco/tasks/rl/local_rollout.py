"""Generates a whole step on one engine, without a dispatcher."""

from contextlib import suppress

from p2pdiloco.rollout.backend import Backend
from p2pdiloco.rollout.request import Token
from p2pdiloco.tasks.rl.checks import RolloutConfig
from p2pdiloco.tasks.rl.conversation import Conversation
from p2pdiloco.tasks.rl.episodes import Episode


def play_step(engine: Backend, rules: RolloutConfig) -> list[Episode]:
    """Returns all episodes of a step, ordered by trajectory.

    Tasks without a usable prompt are left out. The engine's queue must have room for one request
    per trajectory.
    """
    open_ones = []
    for trajectory in range(rules.tasks.num_trajectories):
        with suppress(ValueError):
            open_ones.append(rules.conversation(trajectory))
    episodes: list[Episode] = []
    while open_ones:
        _play_turn(engine, open_ones)
        episodes += [c.episode for c in open_ones if c.episode is not None]
        open_ones = [c for c in open_ones if c.episode is None]
    return sorted(episodes, key=lambda episode: episode.trajectory)


def _play_turn(engine: Backend, conversations: list[Conversation]) -> None:
    by_id = {conversation.request().id: conversation for conversation in conversations}
    answers: dict[str, list[Token]] = {name: [] for name in by_id}
    for conversation in conversations:
        engine.submit(conversation.request())
    while engine.has_work:
        for progress in engine.step():
            answers[progress.id] += progress.tokens
    for name, conversation in by_id.items():
        conversation.answered(answers[name])
