"""Generates the data of the demo's tasks that learn from examples.

`--task chat` gets word problems with answers. `--task vision` gets digits of 8 by 8 pixels in
Pillow's own font, each with a random weight, slant and place.
"""

import json
import random
from pathlib import Path

from PIL import Image, ImageDraw, ImageFont

SAMPLE_QUESTION = "A baker has 14 plums and sells 6. How many plums are left?"
"""The question that the trained model is asked. No generated problem is about plums."""

_PEOPLE = ("baker", "farmer", "teacher", "sailor", "painter", "gardener")
_THINGS = ("apples", "pencils", "stamps", "eggs", "books", "candles", "marbles")

NUM_IMAGES = 1800
SIDE = 8
_DRAWN_SIDE = 32
"""A digit is drawn at this size, and then scaled down."""


def write_word_problems(path: Path, count: int = 600) -> None:
    """Writes the same problems every time, as JSON Lines with the columns question and answer."""
    rng = random.Random(0)
    path.write_text("".join(json.dumps(_problem(rng)) + "\n" for _ in range(count)))


def write_digits(folder: Path) -> None:
    """Writes one folder of PNG files per digit, dark on white."""
    rng = random.Random(0)
    for number in range(NUM_IMAGES):
        digit = str(number % 10)
        (folder / digit).mkdir(parents=True, exist_ok=True)
        _draw(digit, rng).save(folder / digit / f"{number:04d}.png")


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


def _draw(digit: str, rng: random.Random) -> Image.Image:
    image = Image.new("L", (_DRAWN_SIDE, _DRAWN_SIDE), "white")
    font = ImageFont.load_default(size=rng.randint(30, 38))
    x = _DRAWN_SIDE / 2 + rng.uniform(-2, 2)
    y = _DRAWN_SIDE / 2 + rng.uniform(-2, 2)
    weight = rng.uniform(0.5, 1.5)
    ImageDraw.Draw(image).text((x, y), digit, "black", font, anchor="mm", stroke_width=weight)
    slanted = image.rotate(rng.uniform(-15, 15), Image.Resampling.BILINEAR, fillcolor="white")
    return slanted.reduce(_DRAWN_SIDE // SIDE)
