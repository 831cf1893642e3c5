"""Resolves drafts without the key `defaults`, as release 0.3.0 did. Frozen: files rely on it.

Such a file may have been written for 0.1.0 or 0.2.0, and the keys that it sets tell for which. One
that sets none of them gets the recipes of 0.3, but exact verification of rollouts. That is not what
0.2.0 gave it, which is in `release_0_2.py`. Better settings belong in `kinds.py`.
"""

from collections.abc import Mapping
from typing import Any

from p2pdiloco.recipes.inner import width_of
from p2pdiloco.spec import RunSpec

Keys = Mapping[str, Any]

ADAPTIVE: Keys = {"adaptive": True, "keep_in_flight": 0.75}
SPARSE: Keys = {"wire": "sparse", "merge": "senders"}
ERROR_FEEDBACK: Keys = {"error_decay": 0.97, "error_lookahead": 0.5}
SCALED: Keys = {"adaptive": True, "keep_in_flight": 1.0, "merge": "mean"}
SCALED_SPARSE: Keys = {"wire": "sparse", "error_decay": 1.0, "error_lookahead": 1.0}
SCALED_OUTER: Keys = {"learning_rate": 1.0, "momentum": 0.0}

_MERGE_KEYS = {"merge", "keep_in_flight", "error_decay", "error_lookahead"}
ROUND_KEYS = {"wire", "merge", "inner_steps", "overlap_steps", "pacing", "adaptive"}


def with_defaults(draft: RunSpec, started: RunSpec | None) -> RunSpec:
    def fill(table: str, values: Keys) -> None:
        nonlocal draft
        draft = filled(draft, started, table, values)

    model, is_vision = draft.model, draft.data_format == "images"
    fill("security", {"members_only": True, "robust": not draft.sync.gossips})
    for table, values in _gossip(draft).items():
        fill(table, values)
    if is_vision and not model.checkpoint:
        fill("inner", vision_inner(draft))
    if _is_for_fixed_rounds(draft):
        return draft
    if autoscales := _autoscales(draft, started):
        fill("sync", {**SCALED_SPARSE, **_periods(draft)} if is_sparse(draft, True) else {})
        fill("sync", SCALED)
        fill("outer", SCALED_OUTER)
        fill("inner", {"autoscale": True})
        fill("security", {"by_invite": draft.security.robust and draft.security.members_only})
    elif is_sparse(draft, False):
        for table, values in unscaled_sparse(draft).items():
            fill(table, values)
    is_new_text_model = not (model.checkpoint or model.module or draft.rl or is_vision)
    if is_new_text_model and "learning_rate" not in draft.inner.model_fields_set:
        gossip_scales = draft.sync.gossips and draft.sync.adaptive and draft.inner.autoscale
        fill("inner", _text_inner(draft, autoscales or gossip_scales))
    if not (model.module or draft.rl):
        fill("inner", {"schedule": "linear"})
    fill("sync", ADAPTIVE)
    return draft


def filled(draft: RunSpec, started: RunSpec | None, table: str, values: Keys) -> RunSpec:
    """Sets those of the keys that the draft leaves out; in a run that has started, to the run's."""
    section = getattr(draft, table)
    source = dict(getattr(started, table)) if started else values
    update = {key: source[key] for key in values.keys() - section.model_fields_set}
    return draft.model_copy(update={table: section.model_copy(update=update)})


def unscaled_sparse(draft: RunSpec) -> dict[str, Keys]:
    """Returns the sparse rounds of 0.2.0, by table."""
    periods, gossips = _periods(draft), draft.sync.gossips
    sync = {**SPARSE, **periods, **({"error_decay": 0.8} if gossips else ERROR_FEEDBACK)}
    sync |= {"error_lookahead": 0.25} if "num_fragments" in periods else {}
    rate = 1.0 if gossips else 0.5 if draft.data_format == "images" else 0.7
    return {"sync": sync, "outer": {"learning_rate": rate, "momentum": 0.0}}


def selecting_keys(draft: RunSpec) -> list[str]:
    """Returns the keys of [outer] and [sync], or the schedule, that select an earlier algorithm."""
    sync = draft.sync
    if sync.gossips:
        return _papers_gossip_keys(draft)
    if _is_for_fixed_rounds(draft):
        return _tuning(draft, ROUND_KEYS) or ["sync.strategy"]
    keys = [] if _autoscales(draft, None) else _tuning(draft, _MERGE_KEYS)
    keys += ["sync.adaptive"] if "adaptive" in sync.model_fields_set and not sync.adaptive else []
    return keys or ([] if is_sparse(draft, True) else _tuning(draft, {"merge"}))


def _tuning(draft: RunSpec, sync_keys: set[str]) -> list[str]:
    """Returns the keys that the draft sets of [outer], and of these of [sync]."""
    outer = [f"outer.{key}" for key in sorted(draft.outer.model_fields_set)]
    return outer + [f"sync.{key}" for key in sorted(draft.sync.model_fields_set & sync_keys)]


def _is_for_fixed_rounds(draft: RunSpec) -> bool:
    """Returns whether the draft was written for the spec's own defaults, as those of 0.1.0 were."""
    sync, asks_for_scaling = draft.sync, draft.inner.autoscale and _autoscales(draft, None)
    if sync.adaptive or sync.wire == "sparse" or asks_for_scaling:
        return False
    return bool(_tuning(draft, ROUND_KEYS) or sync.strategy != "quorum" or draft.rl)


def _autoscales(draft: RunSpec, started: RunSpec | None) -> bool:
    """Takes settings of the merge to be for a run that does not scale them, as in 0.2.0."""
    sync = draft.sync
    if not draft.can_autoscale or ("adaptive" in sync.model_fields_set and not sync.adaptive):
        return False
    if "autoscale" in draft.inner.model_fields_set:
        return draft.inner.autoscale
    return started.inner.autoscale if started else not _tuning(draft, _MERGE_KEYS)


def is_sparse(draft: RunSpec, autoscales: bool) -> bool:
    sync = draft.sync
    if "wire" in sync.model_fields_set:
        return sync.wire == "sparse"
    if "merge" in sync.model_fields_set:
        return sync.merge == "senders" or (autoscales and not draft.adapter)
    return sync.strategy == "quorum" and not (draft.rl or draft.adapter)


def _periods(draft: RunSpec) -> Keys:
    sync = draft.sync
    if sync.slack_steps:
        return {}
    if sync.strategy != "quorum" or draft.model.checkpoint or draft.model.module:
        return {"inner_steps": max(6, sync.num_fragments, sync.overlap_steps + 1)}
    steps = 4 if draft.data_format == "images" else 3
    count = sync.num_fragments if "num_fragments" in sync.model_fields_set else steps
    return {"inner_steps": max(steps, count, sync.overlap_steps + 1), "num_fragments": count}


def _text_inner(draft: RunSpec, autoscales: bool) -> Keys:
    inner, width = draft.inner, width_of(draft.model)
    keys = {key: getattr(inner, key) for key in ("muon_momentum", "betas", "weight_decay")}
    keys |= {"optimizer": inner.optimizer, "muon_learning_rate": inner.muon_learning_rate}
    rate = min(3e-3, max(2e-4, 1.2e-3 * 128 / width))
    muon_pays = inner.batch_size * draft.data.sequence_length >= 2 * width
    if inner.optimizer == "muon" if "optimizer" in inner.model_fields_set else muon_pays:
        keys |= {"optimizer": "muon", "muon_learning_rate": 0.012 if autoscales else 0.02}
        if autoscales:
            keys |= {"muon_momentum": 0.9, "betas": (0.9, 0.99), "weight_decay": 0.03}
            rate *= 2.5
    return keys | {"learning_rate": float(f"{rate:.2g}")}


def vision_inner(draft: RunSpec) -> Keys:
    model, keys = draft.model, {"batch_size": 32, "learning_rate": 1e-3, "weight_decay": 0.05}
    is_vit = model.preset == "tiny-vit" or (model.config or {}).get("model_type") == "vit"
    if is_vit and not draft.inner.model_fields_set & {"optimizer", "learning_rate"}:
        return {**keys, "optimizer": "muon", "muon_learning_rate": 0.02}
    return keys


def _gossip(draft: RunSpec) -> dict[str, Keys]:
    sync = draft.sync
    if not sync.gossips:
        return {"sync": {"mix_wire": sync.mix_wire}}
    if draft.model.module or _papers_gossip_keys(draft):
        return {"sync": {"adaptive": False}} if sync.wire == "sparse" else {}
    is_new, given = draft.model.checkpoint is None, sync.model_fields_set
    num_fragments = sync.num_fragments if "num_fragments" in given or not is_new else 1
    overlap_steps = sync.overlap_steps if "overlap_steps" in given else 1
    keys = {
        "adaptive": True,
        "keep_in_flight": 0.0,
        "mix_wire": "sparse",
        "num_fragments": num_fragments,
        "overlap_steps": overlap_steps,
        "inner_steps": max(num_fragments, overlap_steps + 1),
    }
    if sync.strategy == "factored" and not given & {"wire", "merge"}:
        keys |= {"wire": "sparse", "merge": "mean"}
    return {
        "sync": keys,
        "inner": {"schedule": "linear", "autoscale": True},
        "outer": {"learning_rate": 1.2 if is_new else 1.0, "momentum": 0.0},
    }


def _papers_gossip_keys(draft: RunSpec) -> list[str]:
    """Returns the keys that keep gossip in the paper's rounds. The files of earlier releases all
    name a schedule other than `linear`, and no `autoscale`."""
    if "schedule" in draft.inner.model_fields_set and not draft.steers_learners:
        return ["inner.schedule"]
    if "adaptive" in draft.sync.model_fields_set:
        return [] if draft.sync.adaptive else ["sync.adaptive"]
    return _tuning(draft, ROUND_KEYS)
