"""A trajectory in progress, which alternates between the policy and its environment.

The policy's tokens are never decoded and encoded again, so the learner sees exactly what was
generated. `request` returns the engine's request for the next turn. `answered` takes the engine's
answer, and lets the environment act on it.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace

from p2pdiloco.learn.text import Tokenizer
from p2pdiloco.rollout.request import Request, Token
from p2pdiloco.rollout.sampling import Sampling
from p2pdiloco.tasks.rl.assignment import StepTasks
from p2pdiloco.tasks.rl.environments import (
    Completion,
    Ended,
    Failed,
    Observed,
    Replied,
    Task,
    dialogue_of,
)
from p2pdiloco.tasks.rl.episodes import Answer, Episode
from p2pdiloco.tasks.rl.formats import BareFormat, Format


@dataclass(frozen=True, slots=True, kw_only=True)
class Limits:
    """The limits at which a trajectory is truncated."""

    turns_max: int
    answer_tokens_max: int
    tokens_max: int
    """The limit for the whole trajectory."""
    marks_answers: bool = False
    """Whether an episode also counts as cut if its last answer has no stop token."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Policy:
    """The sampling parameters and stop tokens, which are the same for all nodes of a run."""

    temperature: float = 1.0
    top_k: int | None = None
    top_p: float = 1.0
    stop_tokens: frozenset[int]
    """The tokens that end a turn. Such a token is part of the answer."""

    def sampling(self, tasks: StepTasks) -> Sampling:
        return Sampling(
            seed=tasks.noise_seed(),
            temperature=self.temperature,
            top_k=self.top_k,
            top_p=self.top_p,
        )


class Conversation:
    """One trajectory in progress. `episode` is None until the trajectory has ended.

    Raises ValueError if the task has no usable prompt.
    """

    def __init__(
        self,
        tasks: StepTasks,
        trajectory: int,
        task: Task,
        tokenizer: Tokenizer,
        policy: Policy,
        limits: Limits,
        text_format: Format | None = None,
    ) -> None:
        self.episode: Episode | None = None
        self.failure: str | None = None
        """Why the episode has failed."""
        self._tasks = tasks
        self.trajectory = trajectory
        self.dialogue = dialogue_of(task.begin(tasks.environment_seed(trajectory)))
        self._format = text_format or BareFormat(tokenizer)
        self._policy = policy
        self._limits = limits
        self._answers: list[Answer] = []
        self.tokens = self._format.opening(self.dialogue)
        if not self.tokens:
            raise ValueError("the prompt is empty")
        if self._num_left < 1:
            raise ValueError(
                f"a prompt of {len(self.tokens)} tokens leaves no room for an answer within"
                f" {limits.tokens_max}; raise the limit or choose a shorter task"
            )

    @property
    def turn(self) -> int:
        """The number of the next turn, from 0."""
        return len(self._answers)

    def request(self) -> Request:
        """Returns the engine request for the next turn."""
        assert self.episode is None, "the trajectory has ended"
        name = self._tasks.noise_name(self.trajectory)
        return Request(
            id=f"{name}/{self.turn}",
            trajectory=name,
            prompt=tuple(self.tokens),
            num_tokens_max=min(self._limits.answer_tokens_max, self._num_left),
            sampling=self._policy.sampling(self._tasks),
            stop_tokens=self._policy.stop_tokens,
        )

    def answered(self, answer: Sequence[Token]) -> None:
        """Appends a non-empty answer, with its stop token if any, and runs the environment.

        A reply that no answer can follow is not recorded.
        """
        chosen = self._append(answer)
        is_whole = chosen[-1] in self._policy.stop_tokens
        is_cut = not is_whole and len(chosen) < self._limits.answer_tokens_max
        completion = Completion(*self._format.completion(self.dialogue, chosen), chosen, is_cut)
        outcome = self.dialogue.step(completion)
        if isinstance(outcome, Ended | Failed):
            self._end(outcome, is_cut=self._limits.marks_answers and not is_whole)
        else:
            self._go_on(completion, outcome)

    def so_far(self) -> Episode:
        """Returns the partial episode for `checks.resume`: one or more answers, with replies."""
        assert self.episode is None, "the trajectory has ended"
        return self._episode(0.0, is_cut=False)

    @property
    def _num_left(self) -> int:
        return self._limits.tokens_max - len(self.tokens)

    def _append(self, answer: Sequence[Token]) -> tuple[int, ...]:
        chosen = tuple(token.token for token in answer)
        logprobs = tuple(token.logprob for token in answer)
        versions = tuple(token.version for token in answer)
        self._answers.append(Answer(len(self.tokens), logprobs, versions))
        self.tokens += chosen
        return chosen

    def _go_on(self, completion: Completion, reply: Observed | Replied) -> None:
        try:
            words = self._format.reply(self.dialogue, completion, reply)
        except ValueError as error:
            self._end(Failed(str(error)), is_cut=False)
            return
        if self.turn == self._limits.turns_max or len(words) >= self._num_left:
            self._end(self.dialogue.truncate(), is_cut=True)
        else:
            self.tokens += words

    def _end(self, outcome: Ended | Failed, *, is_cut: bool) -> None:
        if isinstance(outcome, Ended):
            episode = self._episode(outcome.reward, is_cut=is_cut)
            self.episode = replace(episode, scores=outcome.scores)
        else:
            self.failure = outcome.reason
            self.episode = replace(self._episode(0.0, is_cut=False), has_failed=True)

    def _episode(self, reward: float, *, is_cut: bool) -> Episode:
        return Episode(
            step=self._tasks.step,
            trajectory=self.trajectory,
            tokens=tuple(self.tokens),
            answers=tuple(self._answers),
            reward=reward,
            is_cut=is_cut,
        )
