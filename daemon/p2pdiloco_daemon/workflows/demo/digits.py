"""The data of `demo --task vision`: digits of 8 by 8 pixels, drawn in Pillow's own font.

Each has a random weight, slant and place.
"""

import random
from pathlib import Path

from PIL import Image, ImageDraw, ImageFont

NUM_IMAGES = 1800
SIDE = 8
_DRAWN_SIDE = 32
"""A digit is drawn at this size, and then scaled down."""


def write_digits(folder: Path) -> None:
    """Writes one folder of PNG files per digit, dark on white."""
    rng = random.Random(0)
    for number in range(NUM_IMAGES):
        digit = str(number % 10)
        (folder / digit).mkdir(parents=True, exist_ok=True)
        _draw(digit, rng).save(folder / digit / f"{number:04d}.png")


def _draw(digit: str, rng: random.Random) -> Image.Image:
    image = Image.new("L", (_DRAWN_SIDE, _DRAWN_SIDE), "white")
    font = ImageFont.load_default(size=rng.randint(30, 38))
    x = _DRAWN_SIDE / 2 + rng.uniform(-2, 2)
    y = _DRAWN_SIDE / 2 + rng.uniform(-2, 2)
    weight = rng.uniform(0.5, 1.5)
    ImageDraw.Draw(image).text((x, y), digit, "black", font, anchor="mm", stroke_width=weight)
    slanted = image.rotate(rng.uniform(-15, 15), Image.Resampling.BILINEAR, fillcolor="white")
    return slanted.reduce(_DRAWN_SIDE // SIDE)
