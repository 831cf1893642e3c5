"""The settings that new runs of `gossip` and `factored` get; docs/gossip.md has the reasons."""

from collections.abc import Mapping
from typing import Any

from p2pdiloco.spec import RunSpec

OUTER: Mapping[str, Any] = {"learning_rate": 1.2, "momentum": 0.0}
"""Mix1 and the outer step both undo a node's deviation from its partners. They overshoot once this
rate and the half step of Mix1 add up to 2."""
PRETRAINED_OUTER: Mapping[str, Any] = {"learning_rate": 1.0, "momentum": 0.0}
FACTORED: Mapping[str, Any] = {"wire": "sparse", "merge": "mean"}
"""Mix2 averages the largest values. The rest stays with the node, and travels with Mix1."""

_PAPERS_KEYS = {"inner_steps", "overlap_steps", "wire", "merge", "pacing"}


def gossip_defaults(draft: RunSpec) -> dict[str, Mapping[str, Any]]:
    """By table, the values for keys that the draft leaves out."""
    sync = draft.sync
    if not sync.gossips:  # `new` then marks the key as automatic, so it follows an edited strategy
        return {"sync": {"mix_wire": sync.mix_wire}}
    if _keeps_the_papers_rounds(draft):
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
    has_codec = given & FACTORED.keys()
    return {
        "sync": {**keys, **FACTORED} if sync.strategy == "factored" and not has_codec else keys,
        "inner": {"schedule": "linear", "autoscale": True},
        "outer": OUTER if is_new else PRETRAINED_OUTER,
    }


def _keeps_the_papers_rounds(draft: RunSpec) -> bool:
    """The files of earlier releases all name a schedule other than `linear`, and no `autoscale`."""
    sync, inner = draft.sync, draft.inner
    has_old_schedule = "schedule" in inner.model_fields_set and not draft.steers_learners
    if has_old_schedule or draft.model.module:
        return True
    if "adaptive" in sync.model_fields_set:
        return not sync.adaptive
    return bool(draft.outer.model_fields_set or sync.model_fields_set & _PAPERS_KEYS)
