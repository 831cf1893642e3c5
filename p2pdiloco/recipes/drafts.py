"""The drafts that commands start from, with the keys that no recipe can know.

Those keys follow from a checkpoint's config or a script's tensors, or are the owner's choice.
"""

import math
from collections.abc import Mapping, Sequence
from typing import Any

lazy from p2pdiloco.recipes.current import fine_tuning_rate, rl_rate
lazy from p2pdiloco.spec import (
    AdapterSpec,
    DataSpec,
    InnerSpec,
    LimitsSpec,
    ModelSpec,
    OuterSpec,
    Preset,
    RlSpec,
    RunSpec,
    SyncSpec,
)
lazy from p2pdiloco.spec.task import task_traits

FINE_TUNING_EPOCHS = 3
"""The usual number of epochs, as in the trainers of transformers and TRL."""

EPOCHS_MAX = 20
CHATS_SEEN_MIN = 300
"""Small data gets more epochs, up to `EPOCHS_MAX`, until the model has seen `CHATS_SEEN_MIN` chats.

Three epochs of a few chats would be a few steps, mostly in the warm-up, and would teach no fact.
"""

SEQUENCE_LENGTH = 1024
"""The default length for fine-tuning. Most chats fit, and even GPT-2 has that many positions."""

SCRIPT_STEP_TOKENS_MAX = 1 << 20
"""The value of `limits.max_step_tokens` in a script's run, whose batch size the spec cannot know.
"""

SPARSE_PARAMETERS_MIN = 500_000
"""The smallest model of a script that is sent sparsely. A smaller one is sent whole in under a
second at 5 Mbit/s."""

SPARSE_FRAGMENT_VALUES = 1_000_000
DENSE_FRAGMENT_VALUES = 200_000
"""The values in one fragment of a script's model, which make a payload of at most 200 kB.

Smaller fragments would hardly be merged sooner, and each round costs the script a millisecond.
"""


def new_model(name: str, preset: Preset | None, data: DataSpec, task: str | None) -> RunSpec:
    """Returns a draft that trains a preset from random weights, by default the smallest."""
    smallest: Preset = "tiny-vit" if task_traits(task).classifies_images else "tiny"
    model = ModelSpec(preset=preset or smallest)
    return RunSpec(name=name, task=task, model=model, data=data)


def fine_tuning(
    name: str,
    checkpoint: str,
    data: DataSpec,
    adapter: AdapterSpec | None,
    sequence_length: int = SEQUENCE_LENGTH,
    width: int | None = None,
) -> RunSpec:
    """Returns a draft without an end that fine-tunes the checkpoint on the data.

    The learning rate suits the checkpoint's `width`, or a small model if that is not given.
    """
    return RunSpec(
        name=name,
        model=ModelSpec(checkpoint=checkpoint),
        adapter=adapter,
        data=data.model_copy(update={"sequence_length": sequence_length}),
        inner=InnerSpec(learning_rate=fine_tuning_rate(width, has_adapter=adapter is not None)),
    )


def epochs_for(num_chats: int) -> int:
    """Returns the number of epochs for a fine-tuning run whose owner has set no end."""
    return min(EPOCHS_MAX, max(FINE_TUNING_EPOCHS, math.ceil(CHATS_SEEN_MIN / num_chats)))


def sequence_length_for(config: Mapping[str, object]) -> int:
    """Returns the default sequence length, capped at the model's number of positions.

    An invalid config is ignored here, because `check` reports it.
    """
    text_config = config.get("text_config")
    if isinstance(text_config, Mapping):
        config = text_config
    match config:
        case {"max_position_embeddings": int(positions)} | {"n_positions": int(positions)}:
            return min(SEQUENCE_LENGTH, positions)
    return SEQUENCE_LENGTH


def for_task(draft: RunSpec, task: str | None) -> RunSpec:
    """Returns a draft of `fine_tuning` with this task and the learning rate that suits it."""
    rate = float(f"{draft.inner.learning_rate / task_traits(task).rate_divisor:g}")
    inner = draft.inner.model_copy(update={"learning_rate": rate})
    return draft.model_copy(update={"task": task, "inner": inner})


def for_images(draft: RunSpec) -> RunSpec:
    """Turns a draft of `fine_tuning` into one for the task vision."""
    data = DataSpec(**draft.data.model_dump(exclude_unset=True, exclude={"sequence_length"}))
    return draft.model_copy(update={"task": "vision", "data": data})


def for_rl(draft: RunSpec, **rl_keys: Any) -> RunSpec:
    """Turns a draft of `fine_tuning` into one that learns from rewards, at a small model's rate."""
    rl = RlSpec.model_validate({"group_size": 8} | rl_keys)
    tables = {"inner": InnerSpec(), "sync": SyncSpec(num_fragments=1), "rl": rl}
    return RunSpec.model_validate(draft.model_dump(exclude_unset=True) | tables)


def with_rl_rate(draft: RunSpec, width: int | None) -> RunSpec:
    """Returns a draft of `for_rl` with the learning rate that suits its checkpoint's width."""
    rate = rl_rate(width, has_adapter=draft.adapter is not None)
    inner = draft.inner.model_copy(update={"learning_rate": rate})
    return draft.model_copy(update={"inner": inner})


def script_draft(
    name: str, module: str, sizes: Sequence[int], num_special: int, *, is_dense: bool
) -> RunSpec:
    """Returns a draft for a script's model.

    Embeddings and buffers take `num_special` fragments. The other tensors, which have the given
    `sizes`, take as many fragments as they need.
    """
    fragment_values = DENSE_FRAGMENT_VALUES if is_dense else SPARSE_FRAGMENT_VALUES
    num_needed = min(len(sizes), math.ceil(sum(sizes) / fragment_values))
    num_fragments = min(SyncSpec().num_fragments, num_special + num_needed)
    if is_dense:
        outer = OuterSpec(learning_rate=1.0, momentum=0.0)
        sync = SyncSpec(num_fragments=num_fragments, inner_steps=12, wire="int8", merge="mean")
    else:
        outer = OuterSpec()
        sync = SyncSpec(num_fragments=num_fragments)
    return RunSpec(
        name=name,
        model=ModelSpec(module=module),
        data=DataSpec(source="own"),
        outer=outer,
        sync=sync,
        limits=LimitsSpec(max_step_tokens=SCRIPT_STEP_TOKENS_MAX),
    )


def is_sent_whole(num_trained: int, num_fixed: int) -> bool:
    """Returns whether a script's model is small enough, or frozen enough, to use a dense codec."""
    return num_trained < max(SPARSE_PARAMETERS_MIN, num_fixed)
