"""A small ViT on Fashion-MNIST (arXiv 1708.07747)."""

import gzip
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path

import numpy as np
import torch

from benchmarks.convergence.workloads import LEARNERS
from p2pdiloco.data.records import ImageExample
from p2pdiloco.learn.image_loop import ImageLoop, loss_and_accuracy
from p2pdiloco.models.classifiers import ImageProcessing, new_classifier, new_config, with_classes
from p2pdiloco.optim.fragments import fragments_of
from p2pdiloco.spec import DataSpec, ModelSpec, RunSpec

FASHION_MNIST = Path("/usr/share/datasets/fashion-mnist")
SIDE, NUM_CLASSES = 28, 10
NUM_HELD_OUT = 5000
VIT = ModelSpec(
    config={
        "model_type": "vit",
        "hidden_size": 64,
        "num_hidden_layers": 2,
        "num_attention_heads": 2,
        "intermediate_size": 192,
        "patch_size": 7,
    }
)


@dataclass(frozen=True)
class VisionWorkload:
    folder: Path

    def draft(self, seed: int) -> RunSpec:
        data = DataSpec(source="files", paths=(str(self.folder),))
        return RunSpec(name="tasks", seed=seed, task="vision", model=VIT, data=data)

    def model(self, spec: RunSpec) -> torch.nn.Module:
        config = with_classes(new_config(VIT, SIDE), [str(n) for n in range(NUM_CLASSES)])
        model: torch.nn.Module = new_classifier(config, spec.seed)
        return model

    def trainer(self, model: torch.nn.Module, spec: RunSpec, names: Sequence[str]) -> ImageLoop:
        stream = _Quarters(_read(self.folder, "train"), spec.seed, names)
        return ImageLoop(
            model, stream, ImageProcessing.square(SIDE), spec.inner, fragments_of(spec)
        )

    def score(self, model: torch.nn.Module) -> dict[str, float]:
        held_out = _read(self.folder, "t10k")[:NUM_HELD_OUT]
        loss, accuracy = loss_and_accuracy(model, ImageProcessing.square(SIDE), held_out)
        return {"loss": loss, "accuracy": accuracy}


class _Quarters:
    """Each learner has a quarter of the shuffled images."""

    def __init__(self, images: Sequence[ImageExample], seed: int, names: Sequence[str]) -> None:
        order = np.random.default_rng(seed).permutation(len(images)).reshape(len(LEARNERS), -1)
        self._images, self._rows = images, order[[LEARNERS.index(name) for name in names]]
        self.cursor = 0

    def next_batch(self, n: int) -> Sequence[ImageExample]:
        columns = range(self.cursor, self.cursor + n // len(self._rows))
        self.cursor = columns.stop
        return [self._images[int(i)] for i in self._rows.take(columns, axis=1, mode="wrap").flat]


@cache
def _read(folder: Path, split: str) -> list[ImageExample]:
    def values(kind: str, header_bytes: int) -> np.ndarray:
        content = gzip.decompress((folder / f"{split}-{kind}-ubyte.gz").read_bytes())
        return np.frombuffer(content, np.uint8, offset=header_bytes)

    grey = values("images-idx3", 16).reshape(-1, SIDE, SIDE, 1)
    images = np.broadcast_to(grey, (len(grey), SIDE, SIDE, 3))
    return list(map(ImageExample, images, values("labels-idx1", 8).tolist(), strict=False))
