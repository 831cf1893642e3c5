"""The interfaces of an RL environment: text in, text out, a final reward.

An `Environment` exchanges text. A `Dialogue` also has messages and tools, and may fail.

An environment depends only on its seed and the answers, never on a clock or the network. So any
node can continue a trajectory. Answers are untrusted text: they are parsed, never evaluated.

`sums.py` is the plainest environment. `calculator.py` adds a tool to it.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol, runtime_checkable

from pydantic import JsonValue

from p2pdiloco.data.records import Message

REWARD_MAX = 1e9
"""The largest magnitude of a reward."""
SCORES_MAX = 16
"""The most reward functions whose individual scores are reported."""
NO_HELD_OUT_REWARD = "held-out tasks got no reward"
"""The words in the error of an evaluation on which the environment has failed."""


@dataclass(frozen=True, slots=True)
class Observed:
    """The trajectory continues with this text."""

    text: str


@dataclass(frozen=True, slots=True)
class Ended:
    """The trajectory is over."""

    reward: float
    scores: tuple[float | None, ...] = field(default=(), compare=False)
    """The score from each reward function, before weighting."""


@dataclass(frozen=True, slots=True)
class Replied:
    """The trajectory continues with these messages, such as the results of tools."""

    messages: Sequence[Message]


@dataclass(frozen=True, slots=True)
class Failed:
    """The environment gave no result, so the trajectory has no reward and is not learnt from."""

    reason: str


class EnvironmentFailed(ValueError):
    """The environment has failed on this machine, at a point where it cannot return `Failed`."""


@dataclass(frozen=True, slots=True)
class Completion:
    """One answer of the policy."""

    text: str
    message: Message
    """The answer as the assistant's message, with the tool calls that were found in it."""
    tokens: tuple[int, ...]
    """The generated tokens, with the end token if there was one."""
    is_cut: bool = False
    """Whether the trajectory's token limit has stopped it."""


type Outcome = Observed | Ended


@runtime_checkable
class Environment(Protocol):
    """One episode's environment, which exchanges plain text with the policy."""

    @property
    def prompt(self) -> str:
        """The text that the policy reads first."""

    def act(self, answer: str) -> Outcome:
        """Processes one turn of the policy. It is not called again after `Ended`."""


class Dialogue(Protocol):
    """One episode's environment, which may also exchange messages and offer tools.

    No method is called after one has returned `Ended` or `Failed`.
    """

    @property
    def prompt(self) -> str | Sequence[Message]: ...

    @property
    def tools(self) -> Sequence[JsonValue]:
        """The JSON schemas of the functions that the policy may call, as templates take them."""

    def step(self, completion: Completion) -> Outcome | Replied | Failed: ...

    def truncate(self) -> Ended | Failed:
        """Scores a trajectory that has reached a limit before the environment ended it."""


class Task(Protocol):
    """A family of environments, one per seed."""

    def begin(self, seed: int) -> Environment | Dialogue:
        """Returns the environment for this seed. May raise `EnvironmentFailed`."""


class Finished(NamedTuple):
    """A trajectory that has ended, and awaits its reward."""

    dialogue: Dialogue
    completion_ids: tuple[int, ...]
    """All its tokens after the prompt."""


@runtime_checkable
class GroupScoredTask(Task, Protocol):
    """A task whose rewards come from one call for a whole group. Its dialogues end with 0."""

    def score(self, group: Sequence[Finished]) -> Sequence[Ended | Failed]:
        """Returns the outcome of each trajectory. This may take minutes, and may be random."""


class TextTask(Task, Protocol):
    """A task whose environments exchange plain text."""

    def begin(self, seed: int) -> Environment: ...


def dialogue_of(environment: Environment | Dialogue) -> Dialogue:
    return _TextDialogue(environment) if isinstance(environment, Environment) else environment


@dataclass(frozen=True, slots=True)
class _TextDialogue:
    """Adapts an `Environment`. A trajectory that reaches a limit has the reward 0."""

    environment: Environment
    tools: Sequence[JsonValue] = ()

    @property
    def prompt(self) -> str:
        return self.environment.prompt

    def step(self, completion: Completion) -> Outcome:
        return Observed("") if completion.is_cut else self.environment.act(completion.text)

    def truncate(self) -> Ended:
        return Ended(0.0)


def number_in(answer: str) -> int | None:
    """Parses an answer that is only an integer of up to nine digits. Returns None otherwise.

    A minus sign and surrounding white space are allowed.
    """
    text = answer.strip()
    digits = text.removeprefix("-")
    if not (digits.isascii() and digits.isdecimal() and len(digits) <= 9):
        return None
    return int(text)
