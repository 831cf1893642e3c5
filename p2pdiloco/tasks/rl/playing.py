"""Plays single turns on an engine: each extends a trajectory's history by one answer.

Only the engine's prefix cache outlasts a turn, so any worker can continue any trajectory. A history
is a packed partial episode (`Conversation.so_far`), empty before the first turn. The worker
resumes the conversation from it (checks.py).
"""

from dataclasses import dataclass, field, replace

from p2pdiloco.errors import PeerError
from p2pdiloco.rollout.backend import Backend
from p2pdiloco.rollout.request import Progress, Token
from p2pdiloco.tasks.rl.assignment import index_of
from p2pdiloco.tasks.rl.checks import RolloutConfig, resume
from p2pdiloco.tasks.rl.conversation import Conversation
from p2pdiloco.tasks.rl.dispatch.turns import TurnId
from p2pdiloco.tasks.rl.episodes import unpack


@dataclass(slots=True)
class _Playing:
    """A turn that the engine is generating."""

    number: int
    conversation: Conversation
    answer: list[Token] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class Turned:
    """A turn that has been generated, and on which the environment has acted."""

    number: int
    conversation: Conversation
    num_reused: int
    """Prompt tokens that came from the cache."""


class Player:
    """Submits turns to the engine, and collects their tokens."""

    def __init__(self, engine: Backend, rules: RolloutConfig) -> None:
        self.rules = rules
        self._engine = engine
        self._playing: dict[str, _Playing] = {}
        """Keyed by request id."""

    def begin(self, number: int, turn: TurnId, history: bytes) -> None:
        """Starts a turn under the request id `number`, which must never be reused. Raises PeerError
        or ValueError for an invalid turn, and `QueueFull` if the engine is busy."""
        conversation = self._conversation(turn, history)
        if conversation.turn != turn.turn:
            raise PeerError(f"the history of {turn} has {conversation.turn} turns")
        request = replace(conversation.request(), id=str(number))
        self._engine.submit(request)
        self._playing[request.id] = _Playing(number, conversation)

    def withdraw(self, number: int) -> None:
        """Cancels a turn, unless it has ended."""
        if self._playing.pop(str(number), None):
            self._engine.cancel(str(number))

    def withdraw_all(self) -> list[int]:
        """Cancels all turns, and returns their numbers."""
        numbers = [playing.number for playing in self._playing.values()]
        for number in numbers:
            self.withdraw(number)
        return numbers

    def take(self, progress: Progress) -> Turned | None:
        """Records the progress of any request, and returns the turn that it completes."""
        playing = self._playing.get(progress.id)
        if playing is None:
            return None
        playing.answer += progress.tokens
        if progress.finish is None:
            return None
        del self._playing[progress.id]
        playing.conversation.answered(playing.answer)
        return Turned(playing.number, playing.conversation, progress.num_reused)

    def _conversation(self, turn: TurnId, history: bytes) -> Conversation:
        tasks = self.rules.tasks
        if turn.step != tasks.step or index_of(turn.trajectory) >= tasks.num_trajectories_max:
            raise PeerError(
                f"{turn} is none of step {tasks.step}, which has {tasks.num_trajectories_max}"
                " trajectories"
            )
        if not history:
            return self.rules.conversation(turn.trajectory)
        episode = unpack(history)
        if episode.trajectory != turn.trajectory:
            raise PeerError(f"the history of {turn} is of trajectory {episode.trajectory}")
        return resume(episode, self.rules)
