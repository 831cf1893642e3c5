"""A task of several turns, which makes up its own prompts.

p2pdiloco train --model HuggingFaceTB/SmolLM2-135M-Instruct --code examples/guessing.py
"""

import random
import re


class Guessing:
    def reset(self):
        self.secret = random.randint(1, 15)  # `random` is seeded alike on every node
        return "I think of a number from 1 to 15. Guess it, and answer with the number alone."

    def step(self, answer):
        """Returns (observation, reward, done). The rewards of all turns are added."""
        number = re.search(r"[0-9]{1,3}", answer)
        if number is None:
            return "Answer with a number.", -0.1, False
        guess = int(number[0])
        if guess == self.secret:
            return None, 1.0, True
        return f"It is {'above' if self.secret > guess else 'below'} {guess}.", 0.0, False
