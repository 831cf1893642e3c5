"""The `TaskDefinition` of each built-in task. A daemon imports these, so they import no torch.

`spec/task.py` explains the fields, and `RunSpec.task` what each task learns. `CHAT` is a plain
definition, and `VISION` has keys, rates and rules of its own.
"""

from collections.abc import Mapping
from typing import Any

from p2pdiloco.spec import (
    IMAGE_KEYS,
    TEXT_KEYS,
    TRAJECTORY_TOKENS_MAX,
    VISION_PRESETS,
    ModelSpec,
    RunSpec,
)
from p2pdiloco.spec.task import TaskDefinition, TaskTraits

TEXT = TaskDefinition(
    task_class="tasks.text:TextTask",
    rows="documents",
    traits=TaskTraits(encoder="data.tokenizing.examples:TextEncoder"),
)


CHAT = TaskDefinition(
    task_class="tasks.chat:ChatTask",
    rows="chats",
    traits=TaskTraits(
        encoder="data.tokenizing.chat_encoder:SplittingEncoder",
        marks_answers=True,
        splits_chats=True,
    ),
)


DPO = TaskDefinition(
    task_class="tasks.dpo:DpoTask",
    rows="pairs",
    traits=TaskTraits(
        encoder="data.tokenizing.pairs:PairEncoder",
        marks_answers=True,
        num_sequences=2,
        has_reference=True,
        loss_per="pair",
        accuracy_name="preference accuracy",
        accuracy_meaning="pairs in which the chosen answer has gained on the rejected one",
        rate_divisor=10,  # This is the ratio of TRL's rates for adapters.
        directions_agree=False,  # A fitted model follows the few pairs that it gets wrong.
    ),
    own_keys=("inner.dpo_beta",),
)


def _validate_pictures(spec: RunSpec) -> None:
    if spec.adapter is None:
        raise ValueError(
            "the task pictures trains an adapter on a pretrained model that takes pictures; use "
            "--model with --adapter lora, or add [adapter]"
        )


PICTURES = TaskDefinition(
    task_class="tasks.pictures:PictureTask",
    rows="pictures",  # Each row of the data is a conversation about pictures.
    traits=TaskTraits(
        reader="data.image_chat.encoder:PictureReader",
        encoder="data.image_chat.encoder:PictureEncoder",
        marks_answers=True,
        # These keys of [data] belong to pairs or tables of text, so this task refuses them.
        foreign_data_keys=("chosen_column", "rejected_column", "other_tables"),
        pipeline_tag="image-text-to-text",
    ),
    own_keys=("data.image_column", "data.image_size", "data.question"),
    validate=_validate_pictures,
)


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


def _is_vit(model: ModelSpec) -> bool:
    """Returns whether a new model is a vision transformer."""
    return model.preset == "tiny-vit" or (model.config or {}).get("model_type") == "vit"


def _vision_recipe(draft: RunSpec) -> Mapping[str, Any]:
    if draft.model.checkpoint:
        return PRETRAINED_CLASSIFIER
    return NEW_VIT if _is_vit(draft.model) else NEW_CLASSIFIER


def _validate_vision(spec: RunSpec) -> None:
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
    recipe=_vision_recipe,
    validate=_validate_vision,
)


def _validate_rl(spec: RunSpec) -> None:
    if spec.rl is None:
        raise ValueError("the task rl needs the table [rl]")
    if spec.task or spec.data.source == "own":
        raise ValueError('rl cannot be combined with task or data.source = "own"')
    if spec.data.eval_paths:
        raise ValueError("rl holds out its own tasks, and cannot use data.eval_paths")
    if spec.sync.strategy != "quorum":
        raise ValueError(f"rl needs sync.strategy quorum, got {spec.sync.strategy}")
    if spec.sync.pacing != "fixed" or spec.sync.gossip_below_quorum:
        raise ValueError("rl needs sync.pacing fixed and no sync.gossip_below_quorum")
    sequence_length = spec.data.sequence_length
    if sequence_length > TRAJECTORY_TOKENS_MAX:
        raise ValueError(
            "rl needs data.sequence_length, of a whole trajectory, to be at most "
            f"{TRAJECTORY_TOKENS_MAX}, got {sequence_length}"
        )
    if spec.rl.answer_tokens_max >= sequence_length:
        raise ValueError(
            "rl.answer_tokens_max must be smaller than data.sequence_length = "
            f"{sequence_length}, which a whole trajectory may have, "
            f"got {spec.rl.answer_tokens_max}"
        )
    if spec.rl.load_in_4bit and not spec.adapter:
        raise ValueError("rl.load_in_4bit is for the frozen base under an adapter; add [adapter]")


# The table [rl] selects this task, and holds its keys.
RL = TaskDefinition(
    task_class="tasks.rl.loop:RlTask",
    rows=None,
    traits=TaskTraits(
        is_steered=False,
        rolls_out=True,
        grace_least_s=2.0,  # Learners are idle anyway, and rollouts take longer.
        why_not_evaluated="an RL run has no held-out loss; the members' pages show the reward",
    ),
    validate=_validate_rl,
)


SCRIPT = TaskDefinition(
    task_class="tasks.script:ScriptTask",
    rows=None,
    traits=TaskTraits(
        pipeline_tag=None,
        is_steered=False,  # The script sets its own batch and learning rates.
        why_not_evaluated="only the members' scripts can run the model",
    ),
)
