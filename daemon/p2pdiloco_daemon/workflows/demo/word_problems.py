"""The data of `demo --task chat`: generated word problems with answers."""

import json
import random
from pathlib import Path

SAMPLE_QUESTION = "A baker has 14 plums and sells 6. How many plums are left?"
"""The question that the trained model is asked. No generated problem is about plums."""

_PEOPLE = ("baker", "farmer", "teacher", "sailor", "painter", "gardener")
_THINGS = ("apples", "pencils", "stamps", "eggs", "books", "candles", "marbles")


def write_word_problems(path: Path, count: int = 600) -> None:
    """Writes the same problems every time, as JSON Lines with the columns question and answer."""
    rng = random.Random(0)
    path.write_text("".join(json.dumps(_problem(rng)) + "\n" for _ in range(count)))


def _problem(rng: random.Random) -> dict[str, str]:
    things = rng.choice(_THINGS)
    a = rng.randint(10, 30)
    b = rng.randint(2, 9)
    problem, sign, result = rng.choice(
        [
            (f"{a} {things} and buys {b} more. How many {things} are there now?", "+", a + b),
            (f"{a} {things} and sells {b}. How many {things} are left?", "-", a - b),
            (f"{a} boxes of {b} {things}. How many {things} is that?", "*", a * b),
        ]
    )
    return {
        "question": f"A {rng.choice(_PEOPLE)} has {problem}",
        "answer": f"Work: {a} {sign} {b} = {result}\nAnswer: {result} {things}",
    }
