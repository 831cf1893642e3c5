"""Plays trajectories on an engine: single turns for a dispatcher, or a whole step without one."""

from dataclasses import dataclass, field, replace

from p2pdiloco.errors import PeerError
from p2pdiloco.rollout.backend import Backend
from p2pdiloco.rollout.request import Progress, Token
from p2pdiloco.tasks.rl.assignment import index_of
from p2pdiloco.tasks.rl.checks import RolloutConfig, resume
from p2pdiloco.tasks.rl.conversation import Conversation
from p2pdiloco.tasks.rl.dispatch.turns import TurnId
from p2pdiloco.tasks.rl.environments import EnvironmentFailed
from p2pdiloco.tasks.rl.episodes import Episode, unpack
from p2pdiloco.tasks.rl.scoring import score_conversations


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
    """Plays single turns, each of which extends a trajectory's history by one answer.

    Only the engine's prefix cache outlasts a turn, so any worker can continue any trajectory. A
    history is a packed partial episode (`Conversation.so_far`), and is empty before the first turn.
    """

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


@dataclass(frozen=True, slots=True)
class PlayedTasks:
    """What a rollout has played, apart from its engine. `scoring.py` gives it its rewards."""

    rules: RolloutConfig
    conversations: list[Conversation] = field(default_factory=list)
    """Ordered by trajectory."""
    failures: list[str] = field(default_factory=list)
    """The reason of each trajectory on which the environment has failed, even at its start."""


def play_step(engine: Backend, rules: RolloutConfig) -> list[Episode]:
    """Returns all episodes of a step with their rewards, ordered by trajectory."""
    rollout = LocalRollout(engine, rules)
    rollout.finish()
    groups: dict[int, list[Conversation]] = {}
    for conversation in rollout.played.conversations:
        groups.setdefault(rules.tasks.group_of(conversation.trajectory), []).append(conversation)
    scored = (score_conversations(rules.task, group) for group in groups.values())
    episodes = (episode for each in scored for episode in each.episodes)
    return sorted(episodes, key=lambda episode: episode.trajectory)


class LocalRollout:
    """Plays the trajectories of a step, one pass of the engine at a time.

    Tasks without a usable prompt are left out. The engine's queue must have room for one request
    per trajectory.
    """

    def __init__(self, engine: Backend, rules: RolloutConfig) -> None:
        self.engine = engine
        self.played = PlayedTasks(rules)
        self._playing: dict[str, tuple[Conversation, list[Token]]] = {}
        """Each open conversation with its answer so far, by request id."""
        for trajectory in range(rules.tasks.num_trajectories):
            try:
                self.played.conversations.append(rules.conversation(trajectory))
            except EnvironmentFailed as error:
                self.played.failures.append(str(error))
            except ValueError:
                continue
        for conversation in self.played.conversations:
            self._begin_turn(conversation)

    @property
    def is_done(self) -> bool:
        return not self._playing

    @property
    def num_ended(self) -> int:
        return len(self.played.conversations) - len(self._playing)

    def finish(self) -> None:
        while not self.is_done:
            self.step()

    def step(self) -> None:
        """Runs one pass, and has the environment reply to the answers that it completes."""
        for progress in self.engine.step():
            conversation, answer = self._playing[progress.id]
            answer += progress.tokens
            if progress.finish is None:
                continue
            del self._playing[progress.id]
            conversation.answered(answer)
            if conversation.episode is None:
                self._begin_turn(conversation)
            if conversation.failure:
                self.played.failures.append(conversation.failure)

    def _begin_turn(self, conversation: Conversation) -> None:
        request = conversation.request()
        self.engine.submit(request)
        self._playing[request.id] = conversation, []
