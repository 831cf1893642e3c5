"""Plays turns inside the rollout worker.

A policy change aborts the turns in progress, whose tokens would otherwise mix two policies.
"""

from collections.abc import Callable

from p2pdiloco.errors import P2PDilocoError
from p2pdiloco.rollout.backend import Backend
from p2pdiloco.rollout.request import Progress, QueueFull
from p2pdiloco.tasks.rl.checks import RolloutConfig
from p2pdiloco.tasks.rl.dispatch.turns import TurnId
from p2pdiloco.tasks.rl.episodes import pack, unpack
from p2pdiloco.tasks.rl.playing import Player, Turned
from p2pdiloco_daemon.training.rl.worker.messages import (
    Message,
    Play,
    RequestRefused,
    TurnPlayed,
)


class Turns:
    """Answers `Play`. `rollout_config` gives the rules of a step."""

    def __init__(
        self,
        engine: Backend,
        rollout_config: Callable[[int], RolloutConfig],
        post: Callable[[Message], None],
    ) -> None:
        self._engine = engine
        self._rulebook = rollout_config
        self._post = post
        self._player: Player | None = None
        """None before the first policy."""

    def submit(self, command: Play) -> None:
        """Starts a turn."""
        if self._player is None or command.step > self._engine.version:
            self._post(RequestRefused(command.id, _not_yet(command.step), is_busy=True))
            return
        turn = TurnId(command.step, command.trajectory, command.turn)
        try:
            self._player.begin(command.id, turn, command.history)
        except (QueueFull, P2PDilocoError, ValueError) as error:
            self._post(RequestRefused(command.id, str(error), is_busy=isinstance(error, QueueFull)))

    def cancel(self, number: int) -> None:
        """Cancels a request. Unknown numbers are ignored."""
        if self._player is not None:
            self._player.withdraw(number)

    def policy_changed(self) -> None:
        """Refuses the turns in progress, and adopts the rules of the new version's step."""
        version = self._engine.version
        if self._player is not None:
            for number in self._player.withdraw_all():
                reason = f"the policy has changed, it is that of step {version} now"
                self._post(RequestRefused(number, reason, is_busy=False))
        self._player = Player(self._engine, self._rulebook(version))

    def take(self, progress: Progress) -> None:
        """Records the engine's progress on a request, if that is a turn."""
        completed = self._player.take(progress) if self._player else None
        if completed is not None:
            self._post(_played(completed))

    def draft_from(self, data: bytes) -> None:
        """Offers the answers of a packed episode to the engine's drafter."""
        episode = unpack(data)
        for answer in episode.answers:
            self._engine.learn(episode.tokens[answer.start : answer.end])


def _not_yet(step: int) -> str:
    return f"the worker has no policy of step {step} yet; ask again in some seconds"


def _played(completed: Turned) -> TurnPlayed:
    conversation = completed.conversation
    ended = conversation.episode
    return TurnPlayed(
        id=completed.number,
        turn=conversation.turn if ended is None else conversation.turn - 1,
        has_ended=ended is not None,
        num_tokens=len(conversation.tokens),
        num_reused=completed.num_reused,
        episode=pack(conversation.so_far() if ended is None else ended),
        failure=conversation.failure or "",
    )
