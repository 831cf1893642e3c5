"""Generates a whole step on one engine, without a dispatcher."""

from dataclasses import dataclass, field

from p2pdiloco.rollout.backend import Backend
from p2pdiloco.rollout.request import Token
from p2pdiloco.tasks.rl.checks import RolloutConfig
from p2pdiloco.tasks.rl.conversation import Conversation
from p2pdiloco.tasks.rl.environments import EnvironmentFailed
from p2pdiloco.tasks.rl.episodes import Episode
from p2pdiloco.tasks.rl.scoring import score_conversations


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
