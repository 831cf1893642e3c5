"""Inner steps and evaluation of an image classifier. Each image counts as one token."""

from collections.abc import Sequence
from typing import Protocol

import numpy as np
import torch
from torch import Tensor
from torch.nn.functional import cross_entropy
from torch.nn.modules.batchnorm import _BatchNorm

from p2pdiloco.data.records import ImageExample
from p2pdiloco.data.sharding.stream import DealtStream
from p2pdiloco.learn.evaluate import in_pieces
from p2pdiloco.learn.inner_loop import MicroBatchLoop
from p2pdiloco.learn.paired_losses import ExampleLoss, mean_loss
from p2pdiloco.learn.pass_context import eval_mode
from p2pdiloco.models.classifiers import ImageProcessing
from p2pdiloco.models.memory.fit import Fit
from p2pdiloco.optim.fragments import Fragment
from p2pdiloco.spec import Augmentation, InnerSpec

EVALUATION_PIXELS = 1 << 18
"""The most pixels that are evaluated at once: 5 images of 224 x 224, or 64 images of 64 x 64."""

SHIFT_SHARE = 1 / 8
"""The largest shift as a share of an image's side, as in the usual recipe for CIFAR."""


class ImageBatches(Protocol):
    """A source of images, such as `data.classification.shards.ImageStream`."""

    cursor: int

    def next_batch(self, n: int) -> Sequence[ImageExample]: ...


class ImageLoop(MicroBatchLoop[ImageExample]):
    """The inner loop of an image classifier.

    The stream's cursor seeds the augmentation, so a restarted node does not repeat earlier draws.
    """

    def __init__(
        self,
        model: torch.nn.Module,
        stream: ImageBatches,
        processing: ImageProcessing,
        spec: InnerSpec,
        fragments: Sequence[Fragment],
        device: torch.device | str = "cpu",
        *,
        fit: Fit | None = None,
        augment: Augmentation = "none",
    ) -> None:
        super().__init__(model, spec, fragments, device, fit or Fit("float32", spec.batch_size))
        self._stream = stream
        self._processing = processing
        self._augment = augment
        self._dealt = stream if isinstance(stream, DealtStream) else None

    @property
    def cursor(self) -> int:
        return self._stream.cursor

    @cursor.setter
    def cursor(self, value: int) -> None:
        self._stream.cursor = value

    def _next_examples(self, batch_size: int) -> Sequence[ImageExample]:
        examples = self._stream.next_batch(batch_size)
        if self._augment == "none":
            return examples
        rng = np.random.default_rng(self.cursor)
        return [augmented(example, self._augment, rng) for example in examples]

    def _loss(self, examples: Sequence[ImageExample]) -> Tensor:
        # One image has no batch statistics, so the running ones stand in for them.
        layers = self.model.modules() if len(examples) == 1 else ()
        batch_norms = [layer for layer in layers if isinstance(layer, _BatchNorm)]
        with eval_mode(*batch_norms):
            logits, labels = _logits_and_labels(self.model, self._processing, examples)
            return cross_entropy(logits, labels)

    def _num_targets(self, examples: Sequence[ImageExample]) -> int:
        return len(examples)


def augmented(example: ImageExample, how: Augmentation, rng: np.random.Generator) -> ImageExample:
    """Shifts the image, repeating its edge, and perhaps mirrors it."""
    height, width = example.pixels.shape[:2]
    rows = _shifted(height, rng)
    columns = _shifted(width, rng)
    if how == "shift-and-flip" and rng.random() < 0.5:
        columns = columns[::-1]
    return ImageExample(example.pixels.take(rows, 0).take(columns, 1), example.label)


def loss_and_accuracy(
    model: torch.nn.Module, processing: ImageProcessing, examples: Sequence[ImageExample]
) -> tuple[float, float]:
    """Evaluates the examples, and returns the nats per image and the share classified correctly."""
    losses, are_right = zip(
        *graded_images(model, processing, examples, range(len(examples))), strict=True
    )
    return mean_loss(losses), sum(are_right) / len(examples)


def graded_images(
    model: torch.nn.Module,
    processing: ImageProcessing,
    examples: Sequence[ImageExample],
    indices: Sequence[int],
) -> list[tuple[ExampleLoss, bool]]:
    """Returns the loss of each indexed image, and whether it is classified correctly."""

    def evaluate(piece: slice) -> list[tuple[ExampleLoss, bool]]:
        images = [examples[index] for index in indices[piece]]
        logits, labels = _logits_and_labels(model, processing, images)
        nats = cross_entropy(logits, labels, reduction="none").tolist()
        are_right = (logits.argmax(1) == labels).tolist()
        return list(zip(map(ExampleLoss, nats), are_right, strict=True))

    size = max(1, EVALUATION_PIXELS // (processing.size[0] * processing.size[1]))
    return [each for piece in in_pieces(model, evaluate, len(indices), size) for each in piece]


def _logits_and_labels(
    model: torch.nn.Module, processing: ImageProcessing, examples: Sequence[ImageExample]
) -> tuple[Tensor, Tensor]:
    """Returns the logits as float32 [images, classes], and the labels as int64 [images]."""
    parameter = next(model.parameters())
    pixels = processing.normalize([example.pixels for example in examples], parameter.device)
    labels = torch.tensor([example.label for example in examples], device=parameter.device)
    return model(pixel_values=pixels.to(parameter.dtype)).logits.float(), labels


def _shifted(side: int, rng: np.random.Generator) -> np.ndarray:
    """Returns the indices along one side of an image after a random shift that repeats the edge."""
    reach = round(side * SHIFT_SHARE)
    shift = int(rng.integers(-reach, reach + 1))
    return (np.arange(side) + shift).clip(0, side - 1)
