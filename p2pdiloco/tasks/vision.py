"""The task `vision`: classify images (docs/how-to/vision.md)."""

import math
from collections import Counter
from collections.abc import Sequence
from functools import cached_property, partial
from pathlib import Path

from torch import Tensor
from transformers import PreTrainedModel

from p2pdiloco.data.classification.shards import ImageShard, ImageStream
from p2pdiloco.data.records import ImageExample
from p2pdiloco.data.sharding.stream import DealtStream
from p2pdiloco.export.origin import Origin
from p2pdiloco.export.settings import editing, set_classes
from p2pdiloco.export.weights import INDEX_FILE, dtype_of, set_dtype, write_model, write_run_adapter
from p2pdiloco.learn.image_loop import ImageBatches, ImageLoop, graded_images
from p2pdiloco.learn.paired_losses import ExampleLoss, mean_loss
from p2pdiloco.models.classifiers import ImageProcessing, rebuild_classifier
from p2pdiloco.models.memory.fit import Fit, Precision
from p2pdiloco.models.probes import probe_image_logits
from p2pdiloco.models.run_model import set_weights
from p2pdiloco.optim.fragments import fragments_of
from p2pdiloco.optim.merge import Vector
from p2pdiloco.planning.evaluation import HeldOutSize
from p2pdiloco.spec.files import HELD_OUT_SHARD, deck_of, shards_in, training_shards
from p2pdiloco.tasks.base import Score, Task

SAMPLE_BATCHES = 8
"""The number of batches in the standard sample. They cost about as much as three steps."""


class VisionTask(Task):
    """The task `vision`, which learns from the run's shards of images or from the member's own."""

    _stream: ImageStream | None = None
    _dealt: DealtStream[ImageExample] | None = None

    def model(self, precision: Precision = "float32", device: str = "cpu") -> PreTrainedModel:
        return rebuild_classifier(self.spec, self.files, precision, device).model

    def batches(self, node_key: str) -> ImageBatches:
        """Returns this node's endless stream of images."""
        num_shards = len(training_shards(self.spec) or shards_in(self.files.data))
        self._stream = ImageStream(self.files.data, num_shards, self.spec.seed, node_key)
        self._dealt = DealtStream(self._stream) if deck_of(self.spec, node_key) else None
        return self._dealt or self._stream

    def trainer(self, model: PreTrainedModel, node_key: str, device: str, fit: Fit) -> ImageLoop:
        return ImageLoop(
            model,
            self.batches(node_key),
            self.processing,
            self.spec.inner,
            fragments_of(self.spec),
            device,
            fit=fit,
            augment=self.spec.data.augment,
        )

    @property
    def shard(self) -> int | None:
        turns = self._dealt.turns if self._dealt else ()
        return self._stream.wanted_shard(turns) if self._stream else None

    def score(self, model: PreTrainedModel, *, thorough: bool = False) -> Score:
        count = len(self.held_out) if thorough else self.num_to_score()
        grade = partial(graded_images, model, self.processing, self.held_out)
        graded = self.evaluation_cache.complete(range(count), grade, tuple[ExampleLoss, bool])
        losses = [loss for loss, _ in graded]
        accuracy = sum(is_right for _, is_right in graded) / count
        return Score(mean_loss(losses), math.nan, accuracy, len(losses), losses)

    def held_out_size(self) -> HeldOutSize:
        return HeldOutSize(self.num_sample_tokens(), len(self.held_out))

    def num_sample_tokens(self) -> int:
        return min(len(self.held_out), SAMPLE_BATCHES * self.spec.inner.batch_size)

    def chance(self) -> float:
        """Returns the held-out accuracy of always predicting the largest class."""
        return max(Counter(each.label for each in self.held_out).values()) / len(self.held_out)

    def probe(self, model: PreTrainedModel) -> Tensor:
        return probe_image_logits(model, self.processing.size)

    @cached_property
    def processing(self) -> ImageProcessing:
        return ImageProcessing.load(str(self.files.model))

    @cached_property
    def held_out(self) -> ImageShard:
        return ImageShard(self.files.data / HELD_OUT_SHARD)

    def export(
        self,
        anchors: Sequence[Vector],
        folder: Path,
        precision: Precision = "float32",
        *,
        adapter_only: bool = False,
    ) -> list[str]:
        """Writes the model with these fragments, its classes and its image processor."""
        origin = Origin(self.spec, self.files)
        built = rebuild_classifier(self.spec, self.files, "bf16" if adapter_only else "float32")
        set_weights(built.model, self.spec, anchors)
        if adapter_only:
            write_run_adapter(built, self.spec, self.files, folder)
            origin.write_files(folder, but=(INDEX_FILE,))  # the base's config has other classes
        else:
            model, merge = built.merged()
            write_model(model, origin, folder, precision, merge, self.on_export)
        with editing(folder / "config.json") as config:
            set_classes(config, built.model)
            set_dtype(config, dtype_of("float32" if adapter_only else precision))
        if not (folder / "preprocessor_config.json").exists():
            self.processing.save(folder)
        return []
