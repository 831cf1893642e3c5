"""Warns about settings that do not belong together."""

import json

from p2pdiloco.recipes.current import (
    best_optimizer,
    fine_tuning_rate,
    optimizer_settings,
    recipe_for,
    rl_rate,
    width_of,
)
from p2pdiloco.recipes.resolve import given_in, with_defaults
from p2pdiloco.registry import OPTIMIZERS
from p2pdiloco.spec import RunSpec
from p2pdiloco.strategies.gossip.settings import follows_links

HARMFUL_RATE_FACTOR = 3
"""The multiple of the usual learning rate at which full fine-tuning is clearly worse."""


def draft_warnings(draft: RunSpec) -> list[str]:
    """Returns the warnings that depend on which keys the draft leaves out."""
    warnings = [_optimizer_warning(draft), _momentum_warning(draft), _no_effect_warning(draft)]
    return [warning for warning in warnings if warning]


def learning_rate_warning(spec: RunSpec, width: int | None = None) -> str | None:
    """Returns a warning if the learning rate is likely to make a pretrained model worse."""
    rate_for = rl_rate if spec.rl else fine_tuning_rate
    usual = rate_for(width, has_adapter=spec.adapter is not None) / spec.traits.rate_divisor
    if spec.model.checkpoint is None or spec.inner.learning_rate < HARMFUL_RATE_FACTOR * usual:
        return None
    return (
        f"inner.learning_rate {spec.inner.learning_rate:g} is likely to make a pretrained model "
        f"worse; for this one, {usual:g} is usual"
    )


def merge_rule_warning(spec: RunSpec) -> str | None:
    """Returns a warning if the merge rule does not suit the codec or autoscale."""
    sync = spec.sync
    if spec.rounds.autoscales and sync.merge not in ("mean", "normalized"):
        return (
            f'sync.merge "{sync.merge}" may overshoot with inner.autoscale, which enlarges '
            'the outer step for "mean"; set sync.merge = "mean" or inner.autoscale = false'
        )
    if spec.traits.rolls_out and spec.rounds.are_planned and sync.merge == "mean":
        return None
    suits_codec = sync.is_sparse == (sync.merge == "senders")
    if spec.rounds.autoscales or follows_links(spec) or suits_codec:
        return None
    advised = '"senders" and outer.learning_rate = 0.7' if sync.is_sparse else '"mean"'
    return (
        f'sync.wire "{sync.wire}" with sync.merge "{sync.merge}" is likely to train worse: where '
        'autoscale has no effect, "sparse" and "senders" belong together; set sync.merge = '
        f"{advised}"
    )


def _optimizer_warning(draft: RunSpec) -> str | None:
    """Suggests settings if a new model's recipe does not suit the owner's optimizer or batch."""
    if draft.model.checkpoint or not draft.traits.encoder:
        return None
    spec = with_defaults(draft)
    given = given_in(draft)
    width = width_of(draft.model)
    step_tokens = spec.inner.batch_size * spec.data.sequence_length
    optimizer = given.get("inner.optimizer") or best_optimizer(width, step_tokens)
    if optimizer == recipe_for(draft)["inner.optimizer"] or "inner.learning_rate" in given:
        return None
    if optimizer not in OPTIMIZERS:
        return f'the defaults are not tuned for "{optimizer}"; set inner.learning_rate'
    tuned = optimizer_settings(optimizer, width)
    keys = ", ".join(f"{key} = {json.dumps(tuned[key])}" for key in tuned if key not in given)
    if "inner.optimizer" in given:
        return f'the defaults are not tuned for inner.optimizer "{optimizer}"; set {keys}'
    return f"at {step_tokens:,} tokens per step, this model is likely to learn faster with {keys}"


def _no_effect_warning(draft: RunSpec) -> str | None:
    """Warns of a key that would not have its intended effect."""
    if draft.outer.trend_decay > 0 and not with_defaults(draft).rounds.autoscales:
        return (
            "outer.trend_decay has no effect in a run that does not scale its settings; remove it"
        )
    divides_batch = draft.inner.batch_divisor > 1 and not draft.sync.gossips
    if divides_batch and not with_defaults(draft).rounds.autoscales:
        return (
            "inner.batch_divisor shortens the period, and not the batch, in a run that does not "
            "scale its settings; remove it"
        )
    if draft.inner.critical_batch_size and not with_defaults(draft).inner.critical_steps:
        return "inner.critical_batch_size has no effect unless the batch is divided; remove it"
    return None


def _momentum_warning(draft: RunSpec) -> str | None:
    """Warns if the draft's outer momentum at least doubles the step at the recipe's outer rate."""
    given = given_in(draft)
    recipe_momentum = recipe_for(draft)["outer.momentum"]
    factor = (1 - recipe_momentum) / (1 - draft.outer.momentum)
    if factor < 2 or "outer.learning_rate" in given:
        return None
    return (
        f"outer.momentum {draft.outer.momentum:g} makes the outer steps up to {factor:.2g} times "
        "as long, which may overshoot; set a lower outer.learning_rate"
    )
