"""The recipes of new runs, with the optimizer and learning rates that suit a model's width.

A recipe holds the settings that an unsigned spec, a draft, gets for the keys that it leaves out. It
maps `table.key` to a value, and any other key has the spec's default. `recipe_for` lays partial
recipes over each other. For a quorum or gossip, the strategy's rounds come first, then the model,
the task, and last an adapter. RL has a recipe of its own.

docs/internals/training.md explains the rates under "Learning rates".
"""

from collections.abc import Mapping
from typing import Any

from p2pdiloco.spec import DataSpec, InnerSpec, ModelSpec, RunSpec

type Recipe = dict[str, Any]


SCALED_ROUNDS: Recipe = {
    "inner.autoscale": True,
    "inner.schedule": "linear",
    "outer.learning_rate": 1.0,
    "outer.momentum": 0.0,
    "sync.adaptive": True,
    "sync.inner_steps": 6,
    "sync.wire": "sparse",
    "sync.merge": "mean",
    "sync.error_decay": 1.0,
    "sync.error_lookahead": 1.0,
    "sync.keep_in_flight": 1.0,
}
"""Sparse rounds that adapt to the links, in which a single member trains much as it would without
merges. `planning/scaling.py` says how the settings grow with the swarm."""

SCRIPT_ROUNDS: Recipe = {
    "inner.autoscale": False,
    "inner.schedule": "constant",
    "outer.learning_rate": 0.7,
    "outer.momentum": 0.0,
    "sync.adaptive": True,
    "sync.inner_steps": 6,
    "sync.wire": "sparse",
    "sync.merge": "senders",
    "sync.error_decay": 0.97,
    "sync.error_lookahead": 0.5,
    "sync.keep_in_flight": 0.75,
}
"""A script chooses its own batch, rates and schedule, so these do not follow the swarm's size. They
are tuned for small models."""

DENSE_ROUNDS: Recipe = {
    "outer.learning_rate": 0.5,
    "outer.momentum": 0.3,
    "sync.wire": "int8",
    "sync.merge": "rda",
}
"""Whole outer gradients, whose radius and direction are averaged apart, and an outer momentum."""

DILOCO_ROUNDS: Recipe = DENSE_ROUNDS | {
    "inner.autoscale": False,
    "inner.schedule": "constant",
    "sync.num_fragments": 1,
}
"""The baseline's rounds have a fixed length, and each merges the whole model."""

NEW_MODEL_STEPS = 3
"""Both the inner steps of a period and the number of fragments, for a new language model.

Learners drift apart fastest when they start from random weights.
"""

TEXT_ADAPTER: Recipe = {
    # Fine-tuning learns more per example from small batches. Each member computes its own from the
    # critical batch size and the fixed cost of its updates; see `scaling.BatchRule`.
    "inner.batch_divisor": 4,
    "inner.critical_batch_size": 32,
    # A high beta1 would hold back a slow learner's few gradients until they are stale. The second
    # moment of small batches needs a long average.
    "inner.betas": (0.5, 0.99),
    "outer.trend_decay": 0.85,
    "sync.inner_steps": 4,
    "sync.num_fragments": 4,
    "sync.wire": "sparse",
    "sync.merge": "normalized",
    # Unsent values may fade, since the other members learn much of the same in the meantime.
    "sync.error_decay": 0.97,
}

IMAGE_ADAPTER: Recipe = {
    "inner.betas": (0.7, 0.95),  # The outer EMA of `outer.trend_decay` already adds momentum.
    "outer.trend_decay": 0.85,
    "sync.inner_steps": 4,
    "sync.num_fragments": 4,
    "sync.wire": "sparse",
}

GOSSIPED_TEXT_ADAPTER: Recipe = {
    "inner.batch_divisor": 4,
    "inner.betas": (0.5, 0.95),
    "outer.momentum": 0.3,  # It replaces the outer EMA.
    "sync.inner_steps": 2,
    "sync.num_fragments": 1,
}


MUON_TOKENS_PER_WIDTH = 2
"""The fewest tokens in a step, as a multiple of the model's width, at which Muon is chosen.

Muon's work for each parameter grows with the width, and the gradient's work grows with the tokens.
At this ratio, Muon doubles the time of a step on a CPU, and needs about half as many steps.
"""

LORA_LEARNING_RATE = 2e-3
FULL_LEARNING_RATE = 1e-4
RL_LORA_LEARNING_RATE = 5e-4
RL_FULL_LEARNING_RATE = 1e-5
TUNED_WIDTH = 576
"""The width at which the learning rates above are tuned. They fall in proportion beyond it.

At 4096, the width of models of 7 to 8 B, that gives the usual 2.8e-4 and 1.4e-5, and in RL 7e-5 and
1.4e-6.
"""

_ADAM_RATE_TIMES_WIDTH = 1.2e-3 * 128
_ADAM_RATE_MIN = 2e-4
_ADAM_RATE_MAX = 3e-3
_ADAM_FACTOR_BESIDE_MUON = 2.5
"""The factor on AdamW's learning rate when Muon trains the hidden matrices in its place."""

_PRESET_WIDTHS = {"tiny": 128, "small": 384, "tiny-moe": 128}
_WIDTH_KEYS = ("hidden_size", "n_embd", "d_model")
_USUAL_WIDTH = 768
"""The width that is assumed if a config leaves it to the architecture's default."""


def recipe_for(draft: RunSpec, width: int | None = None) -> Recipe:
    """Returns the recipe for a draft.

    The choice depends only on `model`, `adapter`, `task`, `rl`, `data.source`, `sync.strategy`
    and `sync.pacing`. A checkpoint's learning rate suits its `width`, or else a small model.
    """
    if draft.rl:
        return _rl(draft, width)
    match draft.sync.strategy:
        case "quorum":
            recipe = _quorum(draft, width)
        case "gossip" | "factored":
            recipe = _gossip(draft, width)
        case "diloco":
            recipe = _without_rounds(_of_model(draft, width)) | DILOCO_ROUNDS
    if _may_split_chats(draft):
        recipe |= {"data.long_rows": "split", "data.prefix_trees": True}
    return recipe


def widest_window(inner_steps: int) -> Recipe:
    """Returns the slack that lets a paced merge come almost a whole period late.

    The window in which a merge may start must outlast a burst of load.
    """
    return {"sync.slack_steps": inner_steps - 1}


def best_optimizer(width: int, step_tokens: int) -> str:
    """Returns the optimizer with which a new language model learns most per second."""
    return "muon" if step_tokens >= MUON_TOKENS_PER_WIDTH * width else "adamw"


def optimizer_settings(optimizer: str, width: int) -> dict[str, Any]:
    """Returns the settings with which this optimizer trains a new language model.

    AdamW's rate is inversely proportional to the width. That rule is extrapolated from short runs
    of the presets `tiny` and `small`.
    """
    rate = min(_ADAM_RATE_MAX, max(_ADAM_RATE_MIN, _ADAM_RATE_TIMES_WIDTH / width))
    is_muon = optimizer == "muon"
    return {
        "inner.optimizer": optimizer,
        "inner.learning_rate": _rounded(rate * _ADAM_FACTOR_BESIDE_MUON if is_muon else rate),
        "inner.betas": (0.9, 0.99) if is_muon else (0.9, 0.95),
        "inner.weight_decay": 0.03 if is_muon else 0.1,
    }


def fine_tuning_rate(width: int | None, *, has_adapter: bool) -> float:
    """Returns the learning rate for a pretrained model. An unknown width counts as small."""
    return _for_width(LORA_LEARNING_RATE if has_adapter else FULL_LEARNING_RATE, width)


def rl_rate(width: int | None, *, has_adapter: bool) -> float:
    """Works like `fine_tuning_rate`, for a pretrained model that learns from rewards."""
    return _for_width(RL_LORA_LEARNING_RATE if has_adapter else RL_FULL_LEARNING_RATE, width)


def width_of(model: ModelSpec) -> int:
    """Returns the size of a new language model's hidden states."""
    if model.preset:
        return _PRESET_WIDTHS[model.preset]
    return width_in(model.config or {}) or _USUAL_WIDTH


def width_in(config: Mapping[str, object]) -> int | None:
    """Returns the width that a config names; for a composite model, that of its text model."""
    text_config = config.get("text_config")
    if isinstance(text_config, Mapping):
        config = text_config
    for key in _WIDTH_KEYS:
        width = config.get(key)
        if isinstance(width, int) and width > 0:
            return width
    return None


def _quorum(draft: RunSpec, width: int | None) -> Recipe:
    rounds = SCRIPT_ROUNDS if draft.model.module else SCALED_ROUNDS
    recipe = rounds | _of_model(draft, width)
    if draft.adapter:
        recipe |= TEXT_ADAPTER if draft.traits.has_sequences else IMAGE_ADAPTER
    if draft.sync.pacing != "fixed":
        recipe |= widest_window(recipe["sync.inner_steps"])
    return recipe


def _gossip(draft: RunSpec, width: int | None) -> Recipe:
    if draft.model.module:
        # Adaptive gossip would have to set a script's batch and rates. It therefore gets the
        # fixed rounds of Factored Gossip DiLoCo.
        return DENSE_ROUNDS | {"sync.mix_wire": "int8"}
    is_new = draft.model.checkpoint is None
    recipe: Recipe = {
        "inner.autoscale": True,
        "inner.schedule": "linear",
        # Averaging parameters with partners (Mix1) removes half of a node's deviation from them,
        # and the outer step removes the rate times that deviation. The two overshoot once they add
        # up to 2, so the rate must stay below 1.5.
        "outer.learning_rate": 1.2 if is_new else 1.0,
        "outer.momentum": 0.0,
        "sync.adaptive": True,
        "sync.inner_steps": 2 if is_new else 6,
        "sync.num_fragments": 1 if is_new else 6,
        "sync.overlap_steps": 1,
        "sync.mix_wire": "sparse",
        "sync.wire": "int8",
        "sync.merge": "rda",
        "sync.error_decay": 0.8,
    }
    recipe |= _without_rounds(_of_model(draft, width))
    if draft.sync.strategy == "factored":
        # Learners wait while outer gradients are averaged (Mix2), so that sends only the largest
        # values. The rest goes with Mix1.
        recipe |= {"sync.wire": "sparse", "sync.merge": "mean"}
    if draft.adapter and draft.traits.has_sequences:
        recipe |= GOSSIPED_TEXT_ADAPTER
    return recipe


def _of_model(draft: RunSpec, width: int | None) -> Recipe:
    """Returns the settings that suit the draft's model, overridden by the task's own."""
    if draft.model.module:
        return {}
    recipe: Recipe = {}
    if draft.model.checkpoint:
        recipe = _fine_tuning(draft, width)
    elif draft.traits.has_sequences:
        recipe = _pretraining(width_of(draft.model))
    return recipe | dict(draft.task_definition.recipe(draft))


def _fine_tuning(draft: RunSpec, width: int | None) -> Recipe:
    rate = fine_tuning_rate(width, has_adapter=draft.adapter is not None)
    return {
        "inner.learning_rate": rate / draft.traits.rate_divisor,
        "inner.weight_decay": 0.0,
        "inner.warmup_steps": 5,
    }


def _pretraining(width: int) -> Recipe:
    default_step_tokens = InnerSpec().batch_size * DataSpec().sequence_length
    optimizer = best_optimizer(width, default_step_tokens)
    return {
        **optimizer_settings(optimizer, width),
        "inner.muon_learning_rate": 0.012,
        "inner.muon_momentum": 0.9,
        "sync.inner_steps": NEW_MODEL_STEPS,
        "sync.num_fragments": NEW_MODEL_STEPS,
    }


def _rl(draft: RunSpec, width: int | None) -> Recipe:
    recipe: Recipe = {
        "sync.adaptive": True,
        "sync.num_fragments": 1,  # A step is rolled out with one version of the whole model.
    }
    if not draft.model.checkpoint:
        return recipe | DENSE_ROUNDS
    return recipe | {
        "rl.num_groups": 0,
        "rl.answer_tokens_max": 0,  # An answer that is cut short rarely earns a reward.
        "inner.learning_rate": rl_rate(width, has_adapter=draft.adapter is not None),
        "inner.weight_decay": 0.0,
        # Adam's first updates would often settle the policy on one answer.
        "inner.warmup_steps": 20,
        "outer.learning_rate": 1.0,
        "outer.momentum": 0.0,
        "sync.inner_steps": 2,
        "sync.overlap_steps": 1,
        "sync.merge": "mean",
        # Payloads become sparse where the links require it. The unsent rest is kept in full, but
        # outside the learner's weights (no lookahead), so that the learner stays on policy.
        "sync.wire": "sparse",
        "sync.density": 1 / 16,
        "sync.error_decay": 1.0,
    }


def _may_split_chats(draft: RunSpec) -> bool:
    """Returns whether the draft's task splits chats, or is left to data that may hold chats."""
    if draft.task or draft.model.module:
        return draft.traits.splits_chats
    return draft.data.source != "kjv"


def _without_rounds(recipe: Recipe) -> Recipe:
    """Drops the keys of [outer] and [sync], which models and tasks tune for a quorum."""
    return {key: value for key, value in recipe.items() if not key.startswith(("outer.", "sync."))}


def _for_width(tuned_rate: float, width: int | None) -> float:
    return _rounded(tuned_rate * TUNED_WIDTH / max(TUNED_WIDTH, width or 0))


def _rounded(rate: float) -> float:
    return float(f"{rate:.2g}")
