"""Gives the episodes of a finished group their rewards, in one call as TRL does.

A group's answers may come from several workers, so they first meet at the dispatcher. It replays
each episode, which restores the messages and the environment that the reward functions get.

Only a `GroupScoredTask` needs this. The episodes of any other task have their rewards already.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from p2pdiloco.errors import PeerError
from p2pdiloco.tasks.rl.checks import RolloutConfig, replay
from p2pdiloco.tasks.rl.conversation import Conversation
from p2pdiloco.tasks.rl.environments import Ended, Failed, Finished, GroupScoredTask, Task
from p2pdiloco.tasks.rl.episodes import Episode


@dataclass(slots=True)
class Scored:
    """Episodes with their final rewards."""

    episodes: list[Episode] = field(default_factory=list)
    failures: list[str] = field(default_factory=list)
    """The reason of each episode that has failed in the scoring."""

    @property
    def has_reward(self) -> bool:
        return not all(episode.has_failed for episode in self.episodes)

    def add(self, episode: Episode, outcome: Ended | Failed) -> None:
        if isinstance(outcome, Ended):
            self.episodes.append(replace(episode, reward=outcome.reward, scores=outcome.scores))
        else:
            self.episodes.append(replace(episode, reward=0.0, scores=(), has_failed=True))
            self.failures.append(outcome.reason)


def score_conversations(task: Task, conversations: Sequence[Conversation]) -> Scored:
    """Scores conversations that have ended. Failed ones are not passed to the task."""
    ended = [(each.episode, each.dialogue) for each in conversations if each.episode]
    if not isinstance(task, GroupScoredTask):
        return Scored([episode for episode, _ in ended])
    scored = Scored([episode for episode, _ in ended if episode.has_failed])
    whole = [(episode, dialogue) for episode, dialogue in ended if not episode.has_failed]
    group = [Finished(dialogue, each.tokens[each.answers[0].start :]) for each, dialogue in whole]
    for (episode, _), outcome in zip(whole, task.score(group) if group else (), strict=True):
        scored.add(episode, outcome)
    return scored


def score_episodes(rules: RolloutConfig, group: Sequence[Episode]) -> Scored:
    """Scores a group of ended episodes, wherever they were played."""
    if not isinstance(rules.task, GroupScoredTask):
        return Scored(list(group))
    lost = Scored([episode for episode in group if episode.has_failed])
    conversations = []
    for episode in (each for each in group if not each.has_failed):
        try:
            conversation = replay(episode, rules)
        except (PeerError, ValueError) as error:
            lost.add(episode, Failed(str(error)))
            continue
        if conversation.episode:
            conversations.append(conversation)
        else:
            lost.add(episode, Failed("the environment goes on here, and has ended at its worker"))
    scored = score_conversations(rules.task, conversations)
    return Scored(scored.episodes + lost.episodes, scored.failures + lost.failures)
