"""Resolves drafts without the key `defaults`, as release 0.3.0 did.

Resolving a draft fills in the keys that it leaves out. A draft that tunes nothing usually gets
sparse, adaptive rounds with autoscale, which lets the batch and the learning rates follow the
swarm. A draft that tunes the rounds is taken to be written for an earlier release: 0.1.0 had fixed
rounds, and 0.2.0 adaptive rounds without autoscale.

Existing files rely on this behaviour, so it must not change. The keys that such a file sets decide
which parts of the 0.3 recipes in `kinds.py` it gets, and whether it keeps the rounds of 0.1.0 or
0.2.0. `release_0_2.py` resolves a file as 0.2.0 itself did.

Throughout, pydantic's `model_fields_set` tells which keys a draft sets, and `started` is the spec
of the run that was already made from the draft, if there is one.
"""

from collections.abc import Mapping
from typing import Any

from p2pdiloco.recipes.inner import best_optimizer, optimizer_settings, width_of
from p2pdiloco.recipes.releases import kinds
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.versions import has_inner_key_of_protocol_6

Keys = Mapping[str, Any]


def table_of(recipe: kinds.Recipe, table: str, *keys: str) -> dict[str, Any]:
    """Returns the recipe's values for these keys of a table, or for all of them."""
    values = {path.partition(".")[2]: recipe[path] for path in recipe if path.startswith(table)}
    if not keys:
        return values
    return {key: values[key] for key in keys}


ADAPTIVE: Keys = {"adaptive": True, "keep_in_flight": 0.75}
SPARSE: Keys = {"wire": "sparse", "merge": "senders"}
ERROR_FEEDBACK: Keys = {"error_decay": 0.97, "error_lookahead": 0.5}
SCALED = table_of(kinds.scaled(), "sync", "adaptive", "keep_in_flight", "merge")
SCALED_SPARSE = table_of(kinds.scaled(), "sync", "wire", "error_decay", "error_lookahead")
SCALED_OUTER = table_of(kinds.scaled(), "outer")

_MERGE_KEYS = {"merge", "keep_in_flight", "error_decay", "error_lookahead"}
"""A draft that sets one of these keys of [sync] gets no autoscale, unless it asks for it."""
ROUND_KEYS = {"wire", "merge", "inner_steps", "overlap_steps", "pacing", "adaptive"}
"""Setting one of these keeps fixed rounds, unless adaptive, sparse or scaled ones are asked for."""


def with_defaults(draft: RunSpec, started: RunSpec | None) -> RunSpec:
    """Fills in the keys that the draft leaves out.

    If the draft's run has `started`, those keys get the run's values. A key that has been filled
    counts as set from then on, so the first value that it gets stays.
    """

    def fill(table: str, values: Keys) -> None:
        nonlocal draft
        draft = filled(draft, started, table, values)

    model = draft.model
    is_vision = draft.traits.classifies_images
    fill("security", {"members_only": True, "robust": not draft.sync.gossips})
    for table, values in _gossip(draft).items():
        fill(table, values)
    if is_vision and not model.checkpoint:
        fill("inner", vision_inner(draft))
    if _is_for_fixed_rounds(draft):
        return draft
    autoscales = _autoscales(draft, started)
    if autoscales:
        is_sent_sparsely = is_sparse(draft, autoscales=True)
        fill("sync", {**SCALED_SPARSE, **_periods(draft)} if is_sent_sparsely else {})
        fill("sync", SCALED)
        fill("outer", SCALED_OUTER)
        fill("inner", {"autoscale": True})
    elif is_sparse(draft, autoscales=False):
        for table, values in unscaled_sparse(draft).items():
            fill(table, values)
    is_new_text_model = not (model.checkpoint or model.module or draft.rl or is_vision)
    if is_new_text_model and "learning_rate" not in draft.inner.model_fields_set:
        gossip_scales = draft.sync.gossips and draft.sync.adaptive and draft.inner.autoscale
        fill("inner", text_inner(draft, width_of(model), autoscales or gossip_scales))
    if not (model.module or draft.rl):
        fill("inner", {"schedule": "linear"})
    fill("sync", ADAPTIVE)
    return draft


def filled(draft: RunSpec, started: RunSpec | None, table: str, values: Keys) -> RunSpec:
    """Returns the draft with `values` for those keys of a table that it leaves out.

    If the run has `started`, those keys get the run's values instead.
    """
    section = getattr(draft, table)
    source = dict(getattr(started, table)) if started else values
    update = {key: source[key] for key in values.keys() - section.model_fields_set}
    return draft.model_copy(update={table: section.model_copy(update=update)})


def unscaled_sparse(draft: RunSpec) -> dict[str, Keys]:
    """Returns the settings of the sparse rounds of 0.2.0, by table."""
    periods = _periods(draft)
    sync = {**SPARSE, **periods}
    if draft.sync.gossips:
        sync["error_decay"] = 0.8
        rate = 1.0
    else:
        sync.update(ERROR_FEEDBACK)
        rate = 0.5 if draft.traits.classifies_images else 0.7
    # `_periods` chooses the number of fragments only for a new model.
    if "num_fragments" in periods:
        sync["error_lookahead"] = 0.25
    return {"sync": sync, "outer": {"learning_rate": rate, "momentum": 0.0}}


def selecting_keys(draft: RunSpec) -> list[str]:
    """Returns the draft's keys that select an earlier algorithm.

    They are keys of [outer] or [sync], or `inner.schedule`. A warning names them to the user.
    """
    sync = draft.sync
    if sync.gossips:
        return _papers_gossip_keys(draft)
    if _is_for_fixed_rounds(draft):
        return _tuned_keys(draft, ROUND_KEYS) or ["sync.strategy"]
    keys = [] if _autoscales(draft, None) else _tuned_keys(draft, _MERGE_KEYS)
    if _turns_adaptive_off(draft):
        keys.append("sync.adaptive")
    if keys or is_sparse(draft, autoscales=True):
        return keys
    return _tuned_keys(draft, {"merge"})


def _turns_adaptive_off(draft: RunSpec) -> bool:
    """Returns whether the draft explicitly sets `sync.adaptive = false`."""
    return "adaptive" in draft.sync.model_fields_set and not draft.sync.adaptive


def _tuned_keys(draft: RunSpec, sync_keys: set[str]) -> list[str]:
    """Returns all keys of [outer] that the draft sets, and those of `sync_keys` that it sets."""
    outer = [f"outer.{key}" for key in sorted(draft.outer.model_fields_set)]
    sync = [f"sync.{key}" for key in sorted(draft.sync.model_fields_set & sync_keys)]
    return outer + sync


def _is_for_fixed_rounds(draft: RunSpec) -> bool:
    """Returns whether the draft was written for the spec's own defaults, as those of 0.1.0 were."""
    sync = draft.sync
    asks_for_scaling = draft.inner.autoscale and _autoscales(draft, None)
    if sync.adaptive or sync.is_sparse or asks_for_scaling:
        return False
    return bool(_tuned_keys(draft, ROUND_KEYS) or sync.strategy != "quorum" or draft.rl)


def _autoscales(draft: RunSpec, started: RunSpec | None) -> bool:
    """Returns whether the draft gets autoscale.

    A draft that tunes the merge is taken to be written for a run without scaling, as in 0.2.0.
    """
    if not draft.rounds.can_autoscale or _turns_adaptive_off(draft):
        return False
    if "autoscale" in draft.inner.model_fields_set:
        return draft.inner.autoscale
    if started:
        return started.inner.autoscale
    return not _tuned_keys(draft, _MERGE_KEYS)


def is_sparse(draft: RunSpec, autoscales: bool) -> bool:
    """Returns whether the draft gets the sparse codec, given whether it `autoscales`."""
    sync = draft.sync
    if "wire" in sync.model_fields_set:
        return sync.is_sparse
    if "merge" in sync.model_fields_set:
        return sync.merge == "senders" or (autoscales and not draft.adapter)
    return sync.strategy == "quorum" and not (draft.rl or draft.adapter)


def _periods(draft: RunSpec) -> Keys:
    """Returns the period, and for a new model the number of fragments, that suit sparse rounds."""
    sync = draft.sync
    # A run that may put merges off keeps its period.
    if sync.slack_steps:
        return {}
    # A period needs a step for each fragment, and must be longer than the overlap.
    if sync.strategy != "quorum" or draft.model.checkpoint or draft.model.module:
        return {"inner_steps": max(6, sync.num_fragments, sync.overlap_steps + 1)}
    is_vision = draft.traits.classifies_images
    steps = kinds.vision()["sync.inner_steps"] if is_vision else kinds.NEW_MODEL_STEPS
    num_fragments = sync.num_fragments if "num_fragments" in sync.model_fields_set else steps
    inner_steps = max(steps, num_fragments, sync.overlap_steps + 1)
    return {"inner_steps": inner_steps, "num_fragments": num_fragments}


def text_inner(draft: RunSpec, width: int, autoscales: bool) -> Keys:
    """Returns the keys of [inner] for a new language model.

    Without autoscale, Muon gets the settings of 0.2.0.
    """
    inner = draft.inner
    optimizer = inner.optimizer
    if "optimizer" not in inner.model_fields_set:
        optimizer = best_optimizer(width, inner.batch_size * draft.data.sequence_length)
    if optimizer == "muon" and autoscales:
        return table_of(kinds.SCALED_MUON | optimizer_settings("muon", width), "inner")
    return table_of(optimizer_settings("adamw", width), "inner") | {
        "optimizer": optimizer,
        "muon_learning_rate": 0.02 if optimizer == "muon" else inner.muon_learning_rate,
        "muon_momentum": inner.muon_momentum,
    }


def vision_inner(draft: RunSpec) -> Keys:
    """Returns the keys of [inner] for a new image classifier."""
    is_tuned = draft.inner.model_fields_set & {"optimizer", "learning_rate"}
    recipe = kinds.vit() if kinds.is_vit(draft.model) and not is_tuned else kinds.vision()
    # Only what the classifier's recipe changes in the base recipe is taken.
    overrides = dict(recipe.items() - kinds.scaled().items())
    return table_of(overrides, "inner")


def _gossip(draft: RunSpec) -> dict[str, Keys]:
    """Returns the settings that concern gossip, by table."""
    sync = draft.sync
    given = sync.model_fields_set
    if not sync.gossips:
        # The value stays the same, but naming the key lets a started run supply its own.
        return {"sync": {"mix_wire": sync.mix_wire}}
    if draft.model.module or _papers_gossip_keys(draft):
        # `with_defaults` would otherwise go on to make the rounds of a sparse draft adaptive.
        return {"sync": {"adaptive": False}} if sync.is_sparse else {}
    is_factored = sync.strategy == "factored" and not given & {"wire", "merge"}
    make_recipe = kinds.factored if is_factored else kinds.gossip
    recipe = make_recipe(kinds.scaled(), is_new=draft.model.checkpoint is None)
    keys = table_of(recipe, "sync") | {key: getattr(sync, key) for key in given}
    del keys["error_decay"]  # Only sparse rounds get this key, from `unscaled_sparse`.
    steps = max(keys["num_fragments"], keys["overlap_steps"] + 1)
    keys |= {"inner_steps": steps, "keep_in_flight": 0.0}
    return {"sync": keys, "inner": table_of(recipe, "inner"), "outer": table_of(recipe, "outer")}


def _papers_gossip_keys(draft: RunSpec) -> list[str]:
    """Returns the draft's keys that keep gossip in the paper's fixed rounds.

    The paper is Factored Gossip DiLoCo. An empty list means that the draft gets adaptive rounds.
    The files of earlier releases all name a schedule other than `linear`, and no `autoscale`.
    """
    if "schedule" in draft.inner.model_fields_set and not has_inner_key_of_protocol_6(draft):
        return ["inner.schedule"]
    if "adaptive" in draft.sync.model_fields_set:
        return [] if draft.sync.adaptive else ["sync.adaptive"]
    return _tuned_keys(draft, ROUND_KEYS)
