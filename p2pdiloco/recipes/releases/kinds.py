"""The parts of the recipes of 0.3.0 to 0.6.0, for each kind of run.

Some functions return a whole recipe, and others only overrides, which `earlier.py` lays over it.
"""

from typing import Any, TypeAlias

from p2pdiloco.recipes.inner import best_optimizer, fine_tuning_rate, optimizer_settings, width_of
from p2pdiloco.spec import DataSpec, InnerSpec, ModelSpec, RunSpec
from p2pdiloco.tasks.definitions import vision as vision_task

Recipe: TypeAlias = dict[str, Any]

NEW_MODEL_STEPS = 3
"""Both the inner steps of a period and the number of fragments, for a new language model.

Learners drift apart fastest when they start from random weights.
"""

SCALED_MUON: Recipe = {"inner.muon_learning_rate": 0.012, "inner.muon_momentum": 0.9}
"""Muon's settings in a run with autoscale."""


def of_rl(draft: RunSpec) -> Recipe:
    """Returns the recipe of an RL draft, with a new model or a pretrained one."""
    if draft.model.checkpoint:
        return rl_fine_tuning(has_adapter=draft.adapter is not None)
    return rl()


def of_strategy(draft: RunSpec) -> Recipe:
    """Returns the recipe of the draft's model, adapted to the draft's `sync.strategy`."""
    base = of_model(draft)
    is_new = draft.model.checkpoint is None
    match draft.sync.strategy:
        case "gossip" | "factored" if draft.model.module:
            return script_gossip()
        case "gossip":
            return gossip(base, is_new)
        case "factored":
            return factored(base, is_new)
        case "diloco":
            return diloco(base)
        case "quorum":
            return base


def of_model(draft: RunSpec) -> Recipe:
    """Returns the recipe of the draft's model, overridden by the task's own settings."""
    if draft.model.module:
        return script()
    if draft.model.checkpoint:
        base = lora_fine_tuning() if draft.adapter else full_fine_tuning()
        base["inner.learning_rate"] /= draft.traits.rate_divisor
    elif draft.traits.has_sequences:
        base = pretraining(width_of(draft.model))
    else:
        base = scaled()
    return base | dict(draft.task_definition.recipe(draft))


def is_vit(model: ModelSpec) -> bool:
    """Returns whether a new model is a vision transformer, for `legacy.py`."""
    return vision_task.is_vit(model)


def secured() -> Recipe:
    """Returns the settings that turn on all of a run's defences."""
    return {"security.members_only": True, "security.robust": True}


def scaled() -> Recipe:
    """Returns the base recipe of sparse, adaptive rounds with autoscale.

    A single member trains much as it would without merges. `planning/scaling.py` says how the
    settings grow with the swarm.
    """
    return secured() | {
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


def unscaled(base: Recipe) -> Recipe:
    """Returns a variant of `base` for runs whose batch and learning rates cannot follow the period.

    Its constants do not depend on the swarm's size, and are tuned for small models.
    """
    recipe = base | {"inner.autoscale": False, "sync.keep_in_flight": 0.75}
    if base["sync.wire"] != "sparse":
        return recipe
    return recipe | {
        "outer.learning_rate": 0.7,
        "sync.merge": "senders",
        "sync.error_decay": 0.97,
        "sync.error_lookahead": 0.5,
    }


def pretraining(width: int) -> Recipe:
    """Returns the recipe of a new language model, with the best optimizer for the default batch."""
    optimizer = best_optimizer(width, InnerSpec().batch_size * DataSpec().sequence_length)
    return scaled() | {
        **optimizer_settings(optimizer, width),
        **SCALED_MUON,
        "sync.inner_steps": NEW_MODEL_STEPS,
        "sync.num_fragments": NEW_MODEL_STEPS,
    }


def full_fine_tuning() -> Recipe:
    """Returns the recipe for fine-tuning all weights.

    Its learning rate suits a small model. `p2pdiloco new` writes one for the model's actual width.
    """
    return scaled() | {
        "inner.learning_rate": fine_tuning_rate(None, has_adapter=False),
        "inner.weight_decay": 0.0,
        "inner.warmup_steps": 5,
    }


def lora_fine_tuning() -> Recipe:
    """Returns the recipe of a LoRA run with a dense codec, which `scaled_adapter` may override."""
    rate = fine_tuning_rate(None, has_adapter=True)
    return full_fine_tuning() | {"inner.learning_rate": rate, "sync.wire": "int8"}


def scaled_adapter() -> Recipe:
    """Returns the overrides that merge an adapter sparsely and often.

    Adam's beta1 is lower than usual, because the outer step's moving average of the merges
    (`outer.trend_decay`) already adds momentum.
    """
    return {
        "inner.betas": (0.7, 0.95),
        "outer.trend_decay": 0.85,
        "sync.wire": "sparse",
        "sync.inner_steps": 4,
        "sync.num_fragments": 4,
    }


def divided_batch() -> Recipe:
    """Returns the overrides that let members divide the batch.

    Fine-tuning learns more per example from small batches. beta1 is low, because inner momentum
    would hold back a slow learner's few gradients until they are stale.
    """
    return {
        "inner.batch_divisor": 4,
        "inner.betas": (0.5, 0.95),
        "sync.merge": "normalized",
    }


def text_adapter() -> Recipe:
    """Returns the overrides for an adapter on a language model.

    From the critical batch size, each member computes its own batch, which is larger if its updates
    have a high fixed cost; see `planning/batch.py`. beta2 is high, because the second moment of
    small batches needs a long average. The error buffer decays, because the other members learn
    much of the unsent work in the meantime.
    """
    return {
        "inner.critical_batch_size": 32,
        "inner.betas": (0.5, 0.99),
        "sync.error_decay": 0.97,
    }


def widest_window(inner_steps: int) -> Recipe:
    """Returns the slack that lets a paced merge come almost a whole period late.

    The window in which a merge may start must outlast a burst of load.
    """
    return {"sync.slack_steps": inner_steps - 1}


def gossiped_adapter() -> Recipe:
    """Returns the overrides for an adapter in gossip.

    The batch is divided as in `divided_batch`, and outer momentum replaces the outer EMA.
    """
    return {
        "inner.batch_divisor": 4,
        "inner.betas": (0.5, 0.95),
        "outer.momentum": 0.3,
        "sync.inner_steps": 2,
        "sync.num_fragments": 1,
    }


def vision() -> Recipe:
    """Returns the recipe of a new convolutional image classifier, for `legacy.py`."""
    return scaled() | dict(vision_task.NEW_CLASSIFIER)


def vit() -> Recipe:
    """Returns the recipe of a new vision transformer, for `legacy.py`."""
    return scaled() | dict(vision_task.NEW_VIT)


def rl() -> Recipe:
    """Returns the base recipe of RL.

    It has one fragment, because a step is rolled out with one version of the whole model.
    """
    return secured() | {"sync.num_fragments": 1, "rl.verification": "tolerant"}


def rl_fine_tuning(has_adapter: bool) -> Recipe:
    """Returns the recipe of RL on a pretrained model."""
    return rl() | {
        "inner.learning_rate": 5e-4 if has_adapter else 1e-5,
        "inner.weight_decay": 0.0,
        "inner.warmup_steps": 0,
        "outer.learning_rate": 1.0,
        "outer.momentum": 0.0,
        "sync.inner_steps": 2,
        "sync.overlap_steps": 1,
        "sync.merge": "mean",
    }


def planned_rl(draft: RunSpec) -> Recipe:
    """Returns the overrides that make the rounds of RL adapt to the links.

    A pretrained model's payloads become sparse where the links require it. The unsent rest is kept
    in full (`sync.error_decay`), but outside the learner's weights (`sync.error_lookahead` stays
    0), so that the learner stays on policy. The warm-up is there because Adam's first updates would
    often settle the policy on one answer.
    """
    planned: Recipe = {"sync.adaptive": True}
    if not draft.model.checkpoint:
        return planned
    return planned | {
        "sync.wire": "sparse",
        "sync.density": 1 / 16,
        "sync.error_decay": 1.0,
        "inner.warmup_steps": 20,
    }


def script() -> Recipe:
    """Returns the recipe of a script's run. A script chooses its own batch, rates and schedule."""
    return unscaled(scaled()) | {"inner.schedule": "constant"}


def script_gossip() -> Recipe:
    """Returns the recipe of scripts that gossip.

    It sets no key of [sync], whose defaults give the fixed rounds of Factored Gossip DiLoCo.
    Adaptive gossip would have to set its learners' batch and rates.
    """
    return secured() | {"security.robust": False}


def gossip(base: Recipe, is_new: bool) -> Recipe:
    """Returns `base` with the rounds of adaptive gossip. `is_new` marks an untrained model.

    In Mix1, a node moves its parameters half of the way to its partners' mean. The outer step
    undoes the node's deviation too, and the two overshoot once that half and the outer rate add up
    to 2. The rate must therefore stay below 1.5.
    """
    return _without_merges(base) | {
        "outer.learning_rate": 1.2 if is_new else 1.0,
        "outer.momentum": 0.0,
        "sync.adaptive": True,
        "sync.inner_steps": 2 if is_new else 6,
        "sync.num_fragments": 1 if is_new else 6,
        "sync.overlap_steps": 1,
        "sync.mix_wire": "sparse",
        "sync.error_decay": 0.8,
        "security.robust": False,
    }


def factored(base: Recipe, is_new: bool) -> Recipe:
    """Returns `base` with the rounds of factored gossip.

    Here, Mix2 averages only the largest values of the outer gradients. The rest stays with the
    node, and travels with Mix1.
    """
    return gossip(base, is_new) | {"sync.wire": "sparse", "sync.merge": "mean"}


def diloco(base: Recipe) -> Recipe:
    """Returns `base` with the rounds of the DiLoCo baseline.

    Those rounds have a fixed length, and each merges the whole model.
    """
    fixed = {"inner.autoscale": False, "inner.schedule": "constant", "sync.num_fragments": 1}
    return _without_merges(base) | fixed


def _without_merges(base: Recipe) -> Recipe:
    """Returns the recipe without its settings of merging, the keys of [outer] and [sync]."""
    return {key: value for key, value in base.items() if not key.startswith(("outer.", "sync."))}
