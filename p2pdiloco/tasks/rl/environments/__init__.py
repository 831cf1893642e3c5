"""The interface of an rl environment: text in, text out, and a reward at the end.

An environment depends only on its seed and the answers, never on a clock or the network. So any
node can rerun a lost trajectory or recompute a peer's reward. Answers are untrusted text: they are
parsed, never evaluated.
"""

from dataclasses import dataclass
from typing import Protocol, TypeAlias


@dataclass(frozen=True, slots=True)
class Observed:
    """The trajectory goes on with this text."""

    text: str


@dataclass(frozen=True, slots=True)
class Ended:
    """The trajectory is over. Rewards are between 0 and 1."""

    reward: float


Outcome: TypeAlias = Observed | Ended


class Environment(Protocol):
    """The state of one episode."""

    @property
    def prompt(self) -> str:
        """What the policy reads first."""

    def act(self, answer: str) -> Outcome:
        """Processes one turn of the policy. It is not called again after `Ended`."""


class Task(Protocol):
    """A family of environments, one per seed."""

    def begin(self, seed: int) -> Environment:
        """The environment of this seed."""


def number_in(answer: str) -> int | None:
    """The answer as a number, if it is nothing else: up to nine digits, a sign, spaces around."""
    text = answer.strip()
    digits = text.removeprefix("-")
    if not (digits.isascii() and digits.isdecimal() and len(digits) <= 9):
        return None
    return int(text)
