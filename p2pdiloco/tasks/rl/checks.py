"""Verifies the transcript of an episode that a peer generated.

The transcript has the prompt, the policy's answers, the environment's replies and the reward, but
not how the policy chose its tokens. `rules` are the settings of the step, which all nodes share.

`check_transcript` needs no model and runs on every episode. It feeds the recorded answers to the
environment, and everything else must match: prompt, replies, limits, end and reward. `resume` does
the same for a partial episode.

`replay.py` checks the rest for a random sample: whether the policy really chose these tokens.

An episode that passes both checks is one that this policy could produce for this task. With exact
verification, it is the only such episode. A peer that uses another model or temperature, picks
better-looking samples, or invents text or rewards is caught when its episode is sampled.

The checks do not prove that the peer generated the episode rather than copied it, or that it
withheld no episode (the dispatcher reassigns those). They say nothing about the tokens of unsampled
episodes. The verifier needs the weights of the same version, and trusts its own copy.

An environment may fail on one machine and not on another, for example by a time limit, and nobody
is blamed for that. A claimed failure is believed, since it only withholds an episode. Where the
verifier's own environment fails, the episode is `UNCHECKED` and must not be learnt from. The
owner's code may be nondeterministic, so a refusal that rests on its `result` proves nothing by
itself (dispatch/disputes.py).
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from enum import Enum
from hashlib import blake2b

from p2pdiloco.learn.text import Tokenizer
from p2pdiloco.rollout.request import Request, Token
from p2pdiloco.tasks.rl.assignment import StepTasks, index_of
from p2pdiloco.tasks.rl.conversation import Conversation, Limits, Policy
from p2pdiloco.tasks.rl.environments import EnvironmentFailed, Task
from p2pdiloco.tasks.rl.episodes import Answer, Episode
from p2pdiloco.tasks.rl.formats import Format

REWARD_TOLERANCE = 1e-6
"""Machines may round a reward function's arithmetic differently."""


class Reason(Enum):
    """The reason why an episode is refused."""

    NOT_ASSIGNED = "it is none of the step's trajectories, or none that can be played"
    WRONG_PROMPT = "it does not begin with the prompt of its task"
    WRONG_TRANSCRIPT = "its environment would not have said that"
    WRONG_LENGTH = "an answer ends where the rules do not end it"
    WRONG_END = "it ends before or after its end"
    WRONG_REWARD = "its reward is another"
    UNKNOWN_TOKEN = "it has a token that the tokenizer does not know"
    WRONG_VERSION = "its tokens are of policies that the step does not allow"
    WRONG_TOKEN = "the policy would not have chosen one of its tokens"
    WRONG_LOGPROB = "a log-probability is not that of the policy"
    BEYOND_ROUNDING = "its tokens or log-probabilities are further off than rounding explains"
    FAR_OFF = "its tokens or log-probabilities are far from those of the policy"
    UNCHECKED = "its environment has failed on this machine"


@dataclass(frozen=True, slots=True)
class Refusal:
    """An episode's defect, and its position."""

    reason: Reason
    position: int
    """The index of the first affected token."""
    result: str = field(default="", compare=False)
    """The local environment's result, if the episode disagrees with it: a digest, or the cause of
    its failure."""

    def __str__(self) -> str:
        return f"{self.reason.value} (token {self.position})"


@dataclass(frozen=True, slots=True)
class Verdict:
    """A verifier's finding. An episode with a `refusal` must not be learnt from."""

    refusal: str = ""
    position: int = -1
    """The first affected token, if that is known."""
    is_unchecked: bool = False
    """Whether the refusal is nobody's fault."""
    is_borderline: bool = False
    """Whether a verifier that rounds differently might accept the episode."""
    evidence: float = 0.0
    """The evidence against the worker of the last turn, from a tolerant replay (tolerance.py)."""
    result: str = field(default="", compare=False)
    """The `result` of the `Refusal`."""

    @classmethod
    def of(cls, refusal: Refusal | None, evidence: float = 0.0) -> Verdict:
        if refusal is None:
            return cls(evidence=evidence)
        is_unchecked = refusal.reason is Reason.UNCHECKED
        is_borderline = refusal.reason is Reason.BEYOND_ROUNDING
        return cls(
            str(refusal), refusal.position, is_unchecked, is_borderline, evidence, refusal.result
        )

    def excused(self) -> Verdict:
        """Returns the verdict without blame if it rests on an environment's result.

        Use this for an environment that may be nondeterministic.
        """
        return replace(self, is_unchecked=True) if self.result else self

    @property
    def is_invalid(self) -> bool:
        """Whether this verifier finds a worker at fault."""
        return bool(self.refusal) and not self.is_unchecked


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
    is_tolerant: bool = False
    """Whether workers may round as they like (`rl.verification`)."""

    def conversation(self, trajectory: int) -> Conversation:
        return Conversation(
            self.tasks, trajectory, self.task, self.tokenizer, self.policy, self.limits, self.format
        )


def check_transcript(episode: Episode, rules: RolloutConfig) -> Refusal | None:
    """Checks everything but the policy's choices. Returns None if the episode is valid."""
    try:
        played = _played(episode, rules)
    except EnvironmentFailed as error:
        return Refusal(Reason.UNCHECKED, 0, str(error))
    return played if isinstance(played, Refusal) else _end_refusal(episode, played)


def check_history(episode: Episode, rules: RolloutConfig) -> Refusal | None:
    """Checks a partial episode, as `check_transcript` checks a complete one."""
    try:
        resumed = resume(episode, rules)
    except EnvironmentFailed as error:
        return Refusal(Reason.UNCHECKED, 0, str(error))
    return resumed if isinstance(resumed, Refusal) else None


def placeholder(step: int, trajectory: int) -> Episode:
    """Returns a failed episode that stands in for a lost one."""
    answers = (Answer(1, (0.0,), (step,)),)
    return Episode(
        step=step,
        trajectory=trajectory,
        tokens=(0, 0),
        answers=answers,
        reward=0.0,
        has_failed=True,
    )


def resume(episode: Episode, rules: RolloutConfig) -> Conversation | Refusal:
    """Checks a partial episode's transcript, and returns the conversation that continues it.

    Returns a refusal if the transcript is invalid. Raises `EnvironmentFailed` if the environment
    fails on this machine.
    """
    played = _played(episode, rules)
    if isinstance(played, Refusal):
        return played
    # `played.episode` is set once the conversation has ended, which is too early here.
    if played.episode is not None or episode.is_cut:
        return _differs(Reason.WRONG_END, len(played.tokens), played)
    if episode.tokens != tuple(played.tokens):
        difference = _first_difference(episode.tokens, played.tokens)
        return _differs(Reason.WRONG_TRANSCRIPT, difference, played)
    if episode.reward:
        return Refusal(Reason.WRONG_REWARD, len(played.tokens))
    return played


def _played(episode: Episode, rules: RolloutConfig) -> Conversation | Refusal:
    """Feeds the answers to a new conversation, checking the transcript up to the last one.

    Raises `EnvironmentFailed` if the environment fails on this machine.
    """
    if refusal := _foreign(episode, rules):
        return refusal
    try:
        conversation = rules.conversation(episode.trajectory)
    except EnvironmentFailed:  # It is a ValueError too, which the next clause must not catch.
        raise
    except ValueError:  # The prompt leaves no room for an answer, so nobody plays this task.
        return Refusal(Reason.NOT_ASSIGNED, 0)
    for answer in episode.answers:
        written = tuple(conversation.tokens)
        if conversation.episode is not None:
            return _differs(Reason.WRONG_END, len(written), conversation)
        if episode.tokens[: answer.start] != written:
            reason = Reason.WRONG_TRANSCRIPT if conversation.turn else Reason.WRONG_PROMPT
            return _differs(reason, _first_difference(episode.tokens, written), conversation)
        chosen = episode.tokens[answer.start : answer.end]
        if not _has_valid_end(chosen, conversation.request()):
            return Refusal(Reason.WRONG_LENGTH, answer.end - 1)
        tokens = zip(chosen, answer.logprobs, answer.versions, strict=True)
        # A reported failure is believed, so the environment does not see that last answer.
        is_failure = episode.has_failed and answer is episode.answers[-1]
        take = conversation.failed if is_failure else conversation.answered
        take([Token(*token) for token in tokens])
        if conversation.failure and not is_failure:
            raise EnvironmentFailed(conversation.failure)
    return conversation


def _foreign(episode: Episode, rules: RolloutConfig) -> Refusal | None:
    """Refuses an episode of another step, policy or vocabulary."""
    tasks = rules.tasks
    if episode.step != tasks.step or index_of(episode.trajectory) >= tasks.num_trajectories:
        return Refusal(Reason.NOT_ASSIGNED, 0)
    old = next((p for p, _, version in episode.chosen() if version not in rules.versions), None)
    if old is not None:
        return Refusal(Reason.WRONG_VERSION, old)
    size = rules.num_logits or rules.tokenizer.vocabulary_size
    unknown = next((i for i, token in enumerate(episode.tokens) if token >= size), None)
    if unknown is not None:
        return Refusal(Reason.UNKNOWN_TOKEN, unknown)
    return None


def _has_valid_end(chosen: Sequence[int], request: Request) -> bool:
    """Returns whether an answer ends at its first stop token, or at its length limit."""
    if not request.stop_tokens.isdisjoint(chosen[:-1]) or len(chosen) > request.num_tokens_max:
        return False
    return chosen[-1] in request.stop_tokens or len(chosen) == request.num_tokens_max


def _end_refusal(episode: Episode, conversation: Conversation) -> Refusal | None:
    """Refuses an episode whose tokens, end or reward differ from the replayed conversation's."""
    end = len(conversation.tokens)
    if episode.tokens != tuple(conversation.tokens):
        difference = _first_difference(episode.tokens, conversation.tokens)
        return _differs(Reason.WRONG_TRANSCRIPT, difference, conversation)
    expected = conversation.episode
    if expected is None or expected.is_cut != episode.is_cut:
        return _differs(Reason.WRONG_END, end, conversation)
    if not math.isclose(expected.reward, episode.reward, rel_tol=REWARD_TOLERANCE, abs_tol=1e-12):
        return _differs(Reason.WRONG_REWARD, end, conversation)
    return None


def _differs(reason: Reason, position: int, ours: Conversation) -> Refusal:
    """Returns a refusal that carries a digest of the local tokens and reward."""
    result = repr((ours.tokens, ours.episode and ours.episode.reward)).encode()
    return Refusal(reason, position, blake2b(result, digest_size=8).hexdigest())


def _first_difference(tokens: Sequence[int], others: Sequence[int]) -> int:
    pairs = zip(tokens, others, strict=False)
    shorter = min(len(tokens), len(others))
    return next((i for i, (one, other) in enumerate(pairs) if one != other), shorter)
