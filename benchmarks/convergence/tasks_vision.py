"""The vision cells of `benchmarks.convergence.tasks`: a ViT on Fashion-MNIST (arXiv 1708.07747).

transformers has no image classifier with experts, so its sparse block replaces the ViT's MLPs here.
"""

import gzip
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any, cast

import numpy as np
import torch
from transformers import Qwen3MoeConfig
from transformers.models.qwen3_moe.modeling_qwen3_moe import (
    Qwen3MoeSparseMoeBlock,
    load_balancing_loss_func,
)

from benchmarks.convergence.tasks_runs import LEARNERS
from p2pdiloco.data.records import ImageExample
from p2pdiloco.learn.image_loop import ImageLoop, loss_and_accuracy
from p2pdiloco.models.image_processing import ImageProcessing
from p2pdiloco.models.vision import new_classifier, new_config, with_classes
from p2pdiloco.optim.fragments import fragments_of
from p2pdiloco.spec import DataSpec, ModelSpec, RunSpec

SIDE, NUM_CLASSES = 28, 10
NUM_HELD_OUT = 5000
VIT = ModelSpec(
    config={
        "model_type": "vit",
        "hidden_size": 64,
        "num_hidden_layers": 2,
        "num_attention_heads": 2,
        "intermediate_size": 192,
        "patch_size": 14,
    }
)
MIXTURE = Qwen3MoeConfig(
    hidden_size=64,
    num_experts=4,
    num_experts_per_tok=2,
    moe_intermediate_size=64,
    norm_topk_prob=True,
    router_aux_loss_coef=0.01,
    experts_implementation="grouped_mm",
)


@dataclass(frozen=True)
class VisionWorkload:
    folder: Path
    has_experts: bool

    def draft(self, seed: int) -> RunSpec:
        data = DataSpec(source="files", paths=(str(self.folder),))
        return RunSpec(name="tasks", seed=seed, task="vision", model=VIT, data=data)

    def model(self, spec: RunSpec) -> torch.nn.Module:
        config = with_classes(new_config(VIT, SIDE), [str(n) for n in range(NUM_CLASSES)])
        model: Any = new_classifier(config, spec.seed)
        generator = torch.Generator().manual_seed(spec.seed)
        for layer in model.vit.layers if self.has_experts else ():
            layer.mlp = Qwen3MoeSparseMoeBlock(MIXTURE)
            for parameter in layer.mlp.parameters():
                torch.nn.init.normal_(parameter, std=config.initializer_range, generator=generator)
        return cast(torch.nn.Module, model)

    def trainer(self, model: torch.nn.Module, spec: RunSpec, names: Sequence[str]) -> ImageLoop:
        stream = _Quarters(_read(self.folder, "train"), spec.seed, names)
        loop = _BalancedLoop if self.has_experts else ImageLoop
        return loop(model, stream, ImageProcessing.square(SIDE), spec.inner, fragments_of(spec))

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


class _BalancedLoop(ImageLoop):
    """Adds the balancing loss, as a user's own script would."""

    def _loss(self, examples: Sequence[ImageExample]) -> torch.Tensor:
        logits: list[torch.Tensor] = []
        with ExitStack() as hooks:
            for layer in self.model.vit.layers:
                hook = layer.mlp.gate.register_forward_hook(lambda *call: logits.append(call[2][0]))
                hooks.enter_context(hook)
            loss = super()._loss(examples)
        sizes = MIXTURE.num_experts, MIXTURE.num_experts_per_tok
        balancing: torch.Tensor = load_balancing_loss_func(tuple(logits), *sizes)
        return loss + float(MIXTURE.router_aux_loss_coef) * balancing


@cache
def _read(folder: Path, split: str) -> list[ImageExample]:
    def values(kind: str, header_bytes: int) -> np.ndarray:
        content = gzip.decompress((folder / f"{split}-{kind}-ubyte.gz").read_bytes())
        return np.frombuffer(content, np.uint8, offset=header_bytes)

    grey = values("images-idx3", 16).reshape(-1, SIDE, SIDE, 1)
    images = np.broadcast_to(grey, (len(grey), SIDE, SIDE, 3))
    return list(map(ImageExample, images, values("labels-idx1", 8).tolist()))
