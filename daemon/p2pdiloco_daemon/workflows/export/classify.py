"""Classifies images with an exported checkpoint of the vision task."""

import warnings
from pathlib import Path

import torch
from transformers import AutoModelForImageClassification

from p2pdiloco.data.classification.decoding import decode_image
from p2pdiloco.data.limits import RowError
from p2pdiloco.data.paths import shown
from p2pdiloco.errors import UserError
from p2pdiloco.models.checkpoint import load_weights
from p2pdiloco.models.classifiers import ImageProcessing, checkpoint_config, classes_of

CLASSES_SHOWN = 3


class Classifier:
    """An exported image classifier.

    It reads images exactly as training did, so transparent and 16-bit images are handled alike.
    """

    def __init__(self, directory: Path) -> None:
        if (directory / "adapter_config.json").exists():
            raise UserError(f"{directory} is an adapter alone; export again without --adapter")
        source = str(directory.absolute())
        config = checkpoint_config(source)
        kind = AutoModelForImageClassification
        self._model = load_weights(kind, source, config, "float32", "cpu", lambda _: None).eval()
        self._processing = ImageProcessing.load(source)
        self.classes = classes_of(config)

    @torch.no_grad()
    def probabilities(self, path: Path) -> dict[str, float]:
        """Returns each class's probability, the likeliest first."""
        try:
            with warnings.catch_warnings(action="ignore"):
                image = decode_image(path, path.name).image
        except RowError as error:
            raise UserError(f"{shown(path)} is {error}") from error
        pixels = self._processing.normalize([self._processing.resize(image)])
        shares = self._model(pixel_values=pixels).logits[0].softmax(0).tolist()
        return dict(sorted(zip(self.classes, shares, strict=True), key=lambda item: -item[1]))

    def describe(self, path: Path) -> str:
        """Returns a line such as "1.jpg: cat (93.1%), dog (6.9%)"."""
        likeliest = list(self.probabilities(path).items())[:CLASSES_SHOWN]
        listing = ", ".join(f"{shown(name)} ({share:.1%})" for name, share in likeliest)
        return f"{shown(path)}: {listing}"
