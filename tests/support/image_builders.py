"""Small folders of images whose class shows in their colour."""

from collections.abc import Sequence
from pathlib import Path

import numpy as np
from PIL import Image

CLASSES = ("blue", "green", "red")


def photo(channel: int, seed: int, size: tuple[int, int] = (24, 16)) -> Image.Image:
    """Noise in which one channel is brighter. `size` is width and height."""
    pixels = np.random.default_rng([channel, seed]).integers(0, 128, (*size[::-1], 3), np.uint8)
    pixels[..., channel % 3] += 100
    return Image.fromarray(pixels)


def write_photos(
    folder: Path, classes: Sequence[str] = CLASSES, count: int = 10, first: int = 0
) -> Path:
    for index, name in enumerate(classes):
        (folder / name).mkdir(parents=True, exist_ok=True)
        for number in range(first, first + count):
            photo(2 - index % 3, 1000 * index + number).save(folder / name / f"{number}.png")
    return folder
