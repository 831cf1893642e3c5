"""Resolves drafts with `defaults = "0.2"`, as release 0.2.0 resolved every file.

Existing files rely on this behaviour, so it must not change.
"""

from p2pdiloco.recipes.inner import width_of
from p2pdiloco.recipes.releases.legacy import (
    ADAPTIVE,
    ROUND_KEYS,
    Keys,
    filled,
    is_sparse,
    text_inner,
    unscaled_sparse,
    vision_inner,
)
from p2pdiloco.spec import RunSpec


def with_defaults(draft: RunSpec, started: RunSpec | None) -> RunSpec:
    """Fills in the keys that the draft leaves out.

    If the draft's run has `started`, those keys get the run's values.
    """
    model = draft.model
    sync = draft.sync
    is_vision = draft.traits.classifies_images
    draft = filled(draft, started, "security", {"members_only": True, "robust": not sync.gossips})
    if is_vision and not model.checkpoint:
        draft = filled(draft, started, "inner", vision_inner(draft))
    if _is_for_fixed_rounds(draft):
        return draft
    if is_sparse(draft, autoscales=False):
        for table, values in unscaled_sparse(draft).items():
            draft = filled(draft, started, table, values)
    is_new_text_model = not (model.checkpoint or model.module or draft.rl or is_vision)
    if is_new_text_model and "learning_rate" not in draft.inner.model_fields_set:
        draft = filled(draft, started, "inner", _text_inner(draft))
    return filled(draft, started, "sync", ADAPTIVE)


def could_read(draft: RunSpec) -> bool:
    """Returns whether the draft uses none of the recipe settings that were added after 0.2.0."""
    later_keys = {"inner": {"autoscale", "muon_momentum"}}
    if draft.rl:
        later_keys["rl"] = {"verification"}
    for table, keys in later_keys.items():
        if getattr(draft, table).model_fields_set & keys:
            return False
    return draft.inner.schedule != "linear"


def _is_for_fixed_rounds(draft: RunSpec) -> bool:
    sync = draft.sync
    if sync.adaptive or sync.is_sparse:
        return False
    has_tuning = draft.outer.model_fields_set or sync.model_fields_set & ROUND_KEYS
    return bool(has_tuning or sync.strategy != "quorum" or draft.rl)


def _text_inner(draft: RunSpec) -> Keys:
    """Returns the keys of [inner] for a new language model.

    Like 0.2.0, this ignores the width in a composite model's `text_config`.
    """
    model = draft.model
    top_level_config: dict[str, object] = {**(model.config or {}), "text_config": None}
    width = width_of(model.model_copy(update={"config": top_level_config}))
    keys = text_inner(draft, width, autoscales=False)
    return {key: keys[key] for key in ("optimizer", "learning_rate", "muon_learning_rate")}
