"""Declares the task `vision`, which classifies images."""

from collections.abc import Mapping
from typing import Any

from p2pdiloco.spec import IMAGE_KEYS, TEXT_KEYS, VISION_PRESETS, ModelSpec, RunSpec
from p2pdiloco.spec.task import TaskDefinition, TaskTraits

NEW_CLASSIFIER: Mapping[str, Any] = {
    "inner.batch_size": 32,
    "inner.learning_rate": 1e-3,
    "inner.weight_decay": 0.05,
    "sync.inner_steps": 4,
    "sync.num_fragments": 4,
}
"""The recipe's overrides for a new classifier, which needs a longer period than a language model.
"""

NEW_VIT: Mapping[str, Any] = {
    **NEW_CLASSIFIER,
    "inner.optimizer": "muon",
    "inner.muon_learning_rate": 0.02,
}
"""The overrides for a new vision transformer. Muon suits it, because nearly all of its weights are
matrices. In a convolutional model, Muon would leave the weights to AdamW."""

PRETRAINED_CLASSIFIER: Mapping[str, Any] = {"inner.batch_size": 16}
"""The overrides for a pretrained classifier. Such a model is slow, so a step has few images, but
enough for batch normalization."""


def is_vit(model: ModelSpec) -> bool:
    """Returns whether a new model is a vision transformer."""
    return model.preset == "tiny-vit" or (model.config or {}).get("model_type") == "vit"


def _recipe(draft: RunSpec) -> Mapping[str, Any]:
    if draft.model.checkpoint:
        return PRETRAINED_CLASSIFIER
    return NEW_VIT if is_vit(draft.model) else NEW_CLASSIFIER


def _validate(spec: RunSpec) -> None:
    preset = spec.model.preset
    if preset and preset not in VISION_PRESETS:
        raise ValueError(
            f"model.preset {preset} is a language model; the task vision takes "
            f"{' or '.join(VISION_PRESETS)}"
        )
    if not (spec.data.paths or spec.data.dataset):
        raise ValueError(
            "the task vision needs images: name a folder with one folder per class in "
            "data.paths, or a dataset in data.dataset"
        )
    if spec.data.image_size and spec.model.checkpoint:
        raise ValueError("data.image_size is for a new model; a checkpoint brings its own size")


VISION = TaskDefinition(
    task_class="tasks.vision:VisionTask",
    rows="images",
    traits=TaskTraits(
        unit="image",
        has_sequences=False,
        foreign_data_keys=TEXT_KEYS,
        pipeline_tag="image-classification",
        loss_per="image",
        accuracy_name="accuracy",
        accuracy_meaning="examples that get the right class",
        directions_agree=False,  # A fitted classifier follows the few images that it gets wrong.
    ),
    own_keys=tuple(f"data.{key}" for key in IMAGE_KEYS),
    recipe=_recipe,
    validate=_validate,
)
