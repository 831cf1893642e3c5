"""The rules of a step, and the checks of an episode that a peer has generated.

`check_shape` makes sure that an episode cannot harm the learner: it belongs to the step, and keeps
to the run's vocabulary and limits. Nothing checks that the policy chose its tokens, or that its
reward was earned. Every worker is also a learner whose updates nobody can check, so that would stop
no cheat.

`resume` rebuilds the conversation of a partial episode, so that any worker can play its next turn.
"""

from dataclasses import dataclass

from p2pdiloco.errors import PeerError
from p2pdiloco.learn.text import Tokenizer
from p2pdiloco.rollout.request import Token
from p2pdiloco.tasks.rl.assignment import StepTasks, index_of
from p2pdiloco.tasks.rl.conversation import Conversation, Limits, Policy
from p2pdiloco.tasks.rl.environments import EnvironmentFailed, Task
from p2pdiloco.tasks.rl.episodes import Episode
from p2pdiloco.tasks.rl.formats import Format


@dataclass(frozen=True, slots=True, kw_only=True)
class RolloutConfig:
    """The rules of a step, on which all nodes of a run agree."""

    tasks: StepTasks
    task: Task
    tokenizer: Tokenizer
    policy: Policy
    limits: Limits
    versions: frozenset[int]
    """The policy versions that may have chosen tokens."""
    format: Format | None = None
    """The format of prompts and replies. With None, the tokenizer encodes each text by itself."""
    num_logits: int = 0
    """The model's vocabulary, which may be padded beyond the tokenizer's."""

    def conversation(self, trajectory: int) -> Conversation:
        return Conversation(
            self.tasks, trajectory, self.task, self.tokenizer, self.policy, self.limits, self.format
        )


def check_shape(episode: Episode, rules: RolloutConfig) -> None:
    """Raises PeerError for an episode of another step, policy or vocabulary, or beyond a limit."""
    if defect := _defect(episode, rules):
        raise PeerError(f"the episode of trajectory {episode.trajectory} {defect}")


def resume(episode: Episode, rules: RolloutConfig) -> Conversation:
    """Returns the conversation that continues a partial episode. Raises as `replay` does."""
    check_shape(episode, rules)
    conversation = replay(episode, rules)
    if conversation.episode is not None or conversation.so_far() != episode:
        raise _differs(episode)
    return conversation


def replay(episode: Episode, rules: RolloutConfig) -> Conversation:
    """Gives the recorded answers to a new environment, which restores its state.

    Raises PeerError if it then replies otherwise, and ValueError if it fails.
    """
    conversation = rules.conversation(episode.trajectory)
    for answer in episode.answers:
        if conversation.episode is not None:
            raise _differs(episode)
        chosen = episode.tokens[answer.start : answer.end]
        tokens = zip(chosen, answer.logprobs, answer.versions, strict=True)
        conversation.answered([Token(*token) for token in tokens])
        if conversation.failure:
            raise EnvironmentFailed(conversation.failure)
    if tuple(conversation.tokens) != episode.tokens:
        raise _differs(episode)
    return conversation


def _differs(episode: Episode) -> PeerError:
    return PeerError(
        f"the environment replies otherwise here than in trajectory {episode.trajectory}"
    )


def _defect(episode: Episode, rules: RolloutConfig) -> str | None:
    tasks = rules.tasks
    limits = rules.limits
    if episode.step != tasks.step or index_of(episode.trajectory) >= tasks.num_trajectories_max:
        return f"is not of step {tasks.step}"
    if not all(rules.versions.issuperset(answer.versions) for answer in episode.answers):
        return "has tokens of another policy"
    if max(episode.tokens) >= (rules.num_logits or rules.tokenizer.vocabulary_size):
        return "has a token that the model does not know"
    if len(episode.tokens) > limits.tokens_max:
        return f"has more than {limits.tokens_max} tokens"
    if len(episode.answers) > limits.turns_max:
        return f"has more than {limits.turns_max} turns"
    if any(len(answer.logprobs) > limits.answer_tokens_max for answer in episode.answers):
        return f"has an answer of more than {limits.answer_tokens_max} tokens"
    return None
