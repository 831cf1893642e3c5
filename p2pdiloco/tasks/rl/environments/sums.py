"""The environment `sums`: add two numbers in a single turn."""

import random
from dataclasses import dataclass

from p2pdiloco.spec import RlSpec
from p2pdiloco.tasks.rl.environments import Ended, Environment, Outcome, number_in

_MALFORMED_REWARD = 0.02
"""The reward for an answer that starts with a digit, but is not a well-formed number.

A number with leading zeros is not well-formed. Otherwise the policy gets stuck on answers such as
"0000", which run to the length limit, and never learns to end an answer with a line break.
"""


@dataclass(frozen=True, slots=True)
class _Question:
    """One sum, and its solution."""

    prompt: str
    solution: int

    def act(self, answer: str) -> Outcome:
        number = number_in(answer)
        if number is None or str(number) != answer.strip():
            starts_with_digit = number_in(answer[:1]) is not None
            return Ended(_MALFORMED_REWARD if starts_with_digit else 0.0)
        if number == self.solution:
            return Ended(1.0)
        return Ended(0.1 if len(str(number)) == len(str(self.solution)) else 0.05)


@dataclass(frozen=True, slots=True)
class Sums:
    """The task of adding two numbers from 0 to `largest`.

    Wrong answers earn a little, so that there is a learning signal before the first correct answer.
    """

    largest: int = 99

    def begin(self, seed: int) -> Environment:
        rng = random.Random(f"sums {seed}")
        a = rng.randint(0, self.largest)
        b = rng.randint(0, self.largest)
        return _Question(f"{a}+{b}=", a + b)


def create(setting: str, rl: RlSpec) -> Sums:
    return Sums(int(setting)) if setting else Sums()
