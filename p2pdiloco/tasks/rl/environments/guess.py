"""The environment `guess`: find a number from the hints "more" and "less"."""

import random
from dataclasses import dataclass

from p2pdiloco.spec import RlSpec
from p2pdiloco.tasks.rl.environments import Ended, Environment, Observed, Outcome, number_in

_GUESS_REWARD = 0.05
"""An invalid answer ends the episode with this reward per valid guess, so learning can start."""


@dataclass(slots=True)
class _Guessing:
    prompt: str
    secret: int
    numbers: int
    turns_max: int
    turns: int = 0

    def act(self, answer: str) -> Outcome:
        guess = number_in(answer)
        if guess is None or not 0 <= guess < self.numbers:
            return Ended(_GUESS_REWARD * self.turns)
        self.turns += 1
        if guess == self.secret:
            return Ended(1.0 - 0.5 * (self.turns - 1) / self.turns_max)
        if self.turns == self.turns_max:
            return Ended(0.2 * (1 - abs(guess - self.secret) / self.numbers))
        return Observed("more\n" if self.secret > guess else "less\n")


@dataclass(frozen=True, slots=True)
class Guess:
    """The task of guessing a number.

    A correct guess earns 0.5 to 1, and more if it is early. A wrong last guess earns up to 0.2,
    depending on how close it is.
    """

    numbers: int = 10
    turns_max: int = 4

    def begin(self, seed: int) -> Environment:
        secret = random.Random(f"guess {seed}").randrange(self.numbers)
        prompt = f"Guess 0 to {self.numbers - 1}.\n"
        return _Guessing(prompt, secret, self.numbers, self.turns_max)


def create(setting: str, rl: RlSpec) -> Guess:
    return Guess(turns_max=rl.turns_max)
