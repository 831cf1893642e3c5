"""The data of `demo --task vision`: 1,797 handwritten digits, 8 by 8 pixels.

They are the test set of "Optical Recognition of Handwritten Digits" (E. Alpaydin and C. Kaynak,
1998, UCI Machine Learning Repository), as scikit-learn ships it.
"""

from pathlib import Path

import numpy as np
from PIL import Image

_DARKEST = 16
"""The highest pixel value. Each pixel counts the inked cells in a block of 4 by 4."""


def write_digits(folder: Path) -> None:
    """Writes one folder of PNG files per digit, dark on white."""
    from sklearn.datasets import load_digits  # imported late: it takes a second

    digits = load_digits()
    for number, (ink, label) in enumerate(zip(digits.images, digits.target, strict=True)):
        (folder / str(label)).mkdir(parents=True, exist_ok=True)
        pixels = np.rint(255 * (1 - ink / _DARKEST)).astype(np.uint8)
        Image.fromarray(pixels).save(folder / str(label) / f"{number:04d}.png")
