"""The settings that new runs get; docs/measurements.md says where they come from.

The defaults of the spec itself never change, since signed runs rely on them.
"""

import math
from collections.abc import Mapping, Sequence
from typing import Any

from p2pdiloco.recipes.gossip import gossip_defaults
from p2pdiloco.recipes.inner import MUON_LEARNING_RATE, pretraining
from p2pdiloco.spec import (
    AdapterSpec,
    DataSpec,
    InnerSpec,
    ModelSpec,
    OuterSpec,
    RlSpec,
    RunSpec,
    SyncSpec,
)
from p2pdiloco.strategies.gossip.settings import follows_links, gossip_autoscales

ADAPTIVE: Mapping[str, Any] = {"adaptive": True, "keep_in_flight": 0.75}
SPARSE: Mapping[str, Any] = {"wire": "sparse", "merge": "senders"}
SCALED: Mapping[str, Any] = {"adaptive": True, "keep_in_flight": 1.0, "merge": "mean"}
SCALED_SPARSE: Mapping[str, Any] = {"wire": "sparse", "error_decay": 1.0, "error_lookahead": 1.0}
SCALED_OUTER: Mapping[str, Any] = {"learning_rate": 1.0, "momentum": 0.0}
"""With these a member alone trains much as it would without merges; see `pacing/scaling.py`."""
SPARSE_INNER_STEPS = 6
NEW_MODEL_STEPS = 3
"""H and P for a model that starts from random weights, where learners drift apart fastest."""
NEW_VISION_STEPS = 4
"""Image classifiers did worse with 3."""
NEW_MODEL_LOOKAHEAD = 0.25
ERROR_FEEDBACK: Mapping[str, Any] = {"error_decay": 0.97, "error_lookahead": 0.5}
SPARSE_OUTER: Mapping[str, Any] = {"learning_rate": 0.7, "momentum": 0.0}
GOSSIP_ERROR_FEEDBACK: Mapping[str, Any] = {"error_decay": 0.8}
"""Gossip has no lookahead, so what was not sent goes stale sooner."""
GOSSIP_OUTER: Mapping[str, Any] = {"learning_rate": 1.0, "momentum": 0.0}

_OPTIMIZER_KEYS = (
    *("optimizer", "learning_rate", "muon_learning_rate"),
    *("muon_momentum", "betas", "weight_decay"),
)
_MERGE_KEYS = {"merge", "keep_in_flight", "error_decay", "error_lookahead"}
_TUNING_KEYS = {"wire", "merge", "inner_steps", "overlap_steps", "pacing", "adaptive"}

LORA_LEARNING_RATE = 2e-3
FULL_LEARNING_RATE = 1e-4
TUNED_WIDTH = 576
"""The two rates were tuned at this width, and fall in proportion beyond it. At 4096, the width of
models of 7 to 8 B, that gives the usual 2.8e-4 and 1.4e-5."""
HARMFUL_RATE_FACTOR = 3
"""Full fine-tuning was clearly worse at this multiple of its rate."""
FINE_TUNING_EPOCHS = 3
"""As in the trainers of transformers and TRL."""

LORA_SYNC = SyncSpec(inner_steps=SPARSE_INNER_STEPS, adaptive=True)
FULL_SYNC = SyncSpec(adaptive=True)

RL_LORA_LEARNING_RATE, RL_FULL_LEARNING_RATE = 5e-4, 1e-5
RL_SYNC = SyncSpec(num_fragments=1, inner_steps=2, overlap_steps=1, merge="mean")
RL_KEYS: Mapping[str, Any] = {"num_groups": 12, "group_size": 8, "answer_tokens_max": 256}

SEQUENCE_LENGTH = 1024
"""Most chats fit, and even GPT-2 knows that many positions."""

VISION_INNER: Mapping[str, Any] = {"batch_size": 32, "learning_rate": 1e-3, "weight_decay": 0.05}
"""For a new image classifier."""
VIT_INNER: Mapping[str, Any] = {"optimizer": "muon", "muon_learning_rate": MUON_LEARNING_RATE}
"""Nearly all of a ViT is matrices. Muon would leave a convolutional model to AdamW."""
VISION_OUTER: Mapping[str, Any] = {"learning_rate": 0.5, "momentum": 0.0}
"""The usual outer step overshoots: by far with AdamW, and a little with Muon."""
FINE_TUNING_IMAGES = 16
"""Per step: few, since pretrained models are slow, but enough for batch normalization."""

SPARSE_PARAMETERS_MIN = 500_000
"""A smaller model is sent whole in under a second at 5 Mbit/s."""

SPARSE_FRAGMENT_VALUES, DENSE_FRAGMENT_VALUES = 1_000_000, 200_000
"""Either makes at most 200 kB. Smaller fragments would hardly be merged sooner, and each round
costs the script a millisecond."""


def with_defaults(draft: RunSpec, started: RunSpec | None = None) -> RunSpec:
    """Fills in what the draft leaves out. If its run has `started`, the values are the run's."""
    security = {"members_only": True, "robust": not draft.sync.gossips}
    draft = _filled(draft, "security", security, started)
    for table, values in gossip_defaults(draft).items():
        draft = _filled(draft, table, values, started)
    is_vision = draft.data_format == "images"
    if is_vision and not draft.model.checkpoint:
        draft = _filled(draft, "inner", _vision_inner(draft), started)
    if _is_tuned_for_fixed_rounds(draft):
        return draft
    sync, inner = draft.sync, draft.inner
    if autoscales := _autoscales(draft, started):
        rounds = {**SCALED_SPARSE, **_periods(draft)} if _is_sparse(draft, True) else {}
        draft = _filled(draft, "sync", {**SCALED, **rounds}, started)
        draft = _filled(draft, "outer", SCALED_OUTER, started)
        draft = _filled(draft, "inner", {"autoscale": True}, started)
    elif _is_sparse(draft):
        feedback = GOSSIP_ERROR_FEEDBACK if sync.gossips else ERROR_FEEDBACK
        draft = _filled(draft, "sync", {**SPARSE, **feedback, **_rounds(draft)}, started)
        draft = _filled(draft, "outer", _sparse_outer(draft), started)
    is_new_text_model = not (draft.model.checkpoint or draft.model.module or draft.rl or is_vision)
    if is_new_text_model and "learning_rate" not in inner.model_fields_set:
        keys = {key: getattr(inner, key) for key in _OPTIMIZER_KEYS}
        keys |= pretraining(draft.model, draft.data, inner, autoscales or gossip_autoscales(draft))
        draft = _filled(draft, "inner", keys, started)
    if not (draft.model.module or draft.rl):
        draft = _filled(draft, "inner", {"schedule": "linear"}, started)
    return _filled(draft, "sync", ADAPTIVE, started)


def _is_tuned_for_fixed_rounds(draft: RunSpec) -> bool:
    """Whether the draft was written for the spec's own defaults, as every file of 0.1.0 was. An
    outer learning rate, for example, does not carry over to another merge rule."""
    sync = draft.sync
    if (
        sync.adaptive
        or sync.wire == "sparse"
        or (draft.inner.autoscale and _autoscales(draft, None))
    ):
        return False
    has_tuning = draft.outer.model_fields_set or sync.model_fields_set & _TUNING_KEYS
    return bool(has_tuning or sync.strategy != "quorum" or draft.rl)


def _autoscales(draft: RunSpec, started: RunSpec | None) -> bool:
    """Unless the draft says so itself, settings of the merge in it are taken to be for a run that
    does not scale them, as in every file of 0.2.0. A script chooses its own batch and rates."""
    sync = draft.sync
    if not draft.can_autoscale or ("adaptive" in sync.model_fields_set and not sync.adaptive):
        return False
    if "autoscale" in draft.inner.model_fields_set:
        return draft.inner.autoscale
    if started:
        return started.inner.autoscale
    return not (draft.outer.model_fields_set or sync.model_fields_set & _MERGE_KEYS)


def _vision_inner(draft: RunSpec) -> Mapping[str, Any]:
    """A draft with its own optimizer or rate keeps the optimizer that it was written for."""
    model = draft.model
    is_vit = model.preset == "tiny-vit" or (model.config or {}).get("model_type") == "vit"
    has_choice = draft.inner.model_fields_set & {"optimizer", "learning_rate"}
    return {**VISION_INNER, **VIT_INNER} if is_vit and not has_choice else VISION_INNER


def _sparse_outer(draft: RunSpec) -> Mapping[str, Any]:
    if draft.sync.gossips:
        return GOSSIP_OUTER
    return VISION_OUTER if draft.data_format == "images" else SPARSE_OUTER


def _rounds(draft: RunSpec) -> dict[str, float]:
    """The shortest period of sparse rounds that are not scaled, and what goes with it."""
    periods = _periods(draft)
    return (
        periods | {"error_lookahead": NEW_MODEL_LOOKAHEAD}
        if "num_fragments" in periods
        else periods
    )


def _periods(draft: RunSpec) -> dict[str, float]:
    sync = draft.sync
    if sync.slack_steps:
        return {}
    if sync.strategy != "quorum" or draft.model.checkpoint or draft.model.module:
        return {"inner_steps": max(SPARSE_INNER_STEPS, sync.num_fragments, sync.overlap_steps + 1)}
    steps = NEW_VISION_STEPS if draft.data_format == "images" else NEW_MODEL_STEPS
    fragments = sync.num_fragments if "num_fragments" in sync.model_fields_set else steps
    return {
        "inner_steps": max(steps, fragments, sync.overlap_steps + 1),
        "num_fragments": fragments,
    }


def _is_sparse(draft: RunSpec, autoscales: bool = False) -> bool:
    sync = draft.sync
    if "wire" in sync.model_fields_set:
        return sync.wire == "sparse"
    if "merge" in sync.model_fields_set:
        return sync.merge == "senders" or (autoscales and not draft.adapter)
    return sync.strategy == "quorum" and not (draft.rl or draft.adapter)


def _filled(
    draft: RunSpec, table: str, values: Mapping[str, Any], started: RunSpec | None
) -> RunSpec:
    section = getattr(draft, table)
    source = dict(getattr(started, table)) if started else values
    update = {key: source[key] for key in values.keys() - section.model_fields_set}
    return draft.model_copy(update={table: section.model_copy(update=update)})


def fine_tuning(
    name: str,
    checkpoint: str,
    data: DataSpec,
    adapter: AdapterSpec | None,
    sequence_length: int = SEQUENCE_LENGTH,
    width: int | None = None,
) -> RunSpec:
    """A draft without an end that fine-tunes the checkpoint on the data. Without the checkpoint's
    `width`, the learning rate is a small model's."""
    rate = _learning_rate(adapter, width)
    return RunSpec(
        name=name,
        model=ModelSpec(checkpoint=checkpoint),
        adapter=adapter,
        data=data.model_copy(update={"sequence_length": sequence_length}),
        inner=InnerSpec(learning_rate=rate, weight_decay=0.0, warmup_steps=5, autoscale=True),
        sync=LORA_SYNC if adapter else FULL_SYNC,
    )


def for_images(draft: RunSpec) -> RunSpec:
    """Turns a draft of `fine_tuning` into one for the task vision."""
    data = draft.data.model_copy(update={"sequence_length": DataSpec().sequence_length})
    inner = draft.inner.model_copy(update={"batch_size": FINE_TUNING_IMAGES})
    return draft.model_copy(update={"task": "vision", "data": data, "inner": inner})


def for_rl(draft: RunSpec, **rl_keys: Any) -> RunSpec:
    """Turns a draft of `fine_tuning` into one that learns from rewards."""
    rate = RL_LORA_LEARNING_RATE if draft.adapter else RL_FULL_LEARNING_RATE
    given = draft.inner.model_dump(exclude_unset=True, exclude={"autoscale"})
    inner = InnerSpec(**given | {"learning_rate": rate, "warmup_steps": 0})
    rl = RlSpec(**{**RL_KEYS, **rl_keys})
    tables = {"inner": inner, "outer": OuterSpec(**SCALED_OUTER), "sync": RL_SYNC, "rl": rl}
    return RunSpec(**{**draft.model_dump(exclude_unset=True), **tables})


def is_sent_whole(num_trained: int, num_fixed: int) -> bool:
    """Whether a script's model is so small, or so much of it frozen, that it gets a dense codec."""
    return num_trained < max(SPARSE_PARAMETERS_MIN, num_fixed)


def num_script_fragments(sizes: Sequence[int], num_special: int, *, is_dense: bool) -> int:
    """P for a script's model. Embeddings and buffers take `num_special` fragments; the other
    tensors, of these sizes, take as many as they need."""
    wanted = math.ceil(sum(sizes) / (DENSE_FRAGMENT_VALUES if is_dense else SPARSE_FRAGMENT_VALUES))
    return min(SyncSpec().num_fragments, num_special + min(len(sizes), wanted))


def learning_rate_warning(spec: RunSpec, width: int | None = None) -> str | None:
    """A sentence if the spec's learning rate is likely to make its pretrained model worse."""
    usual = _learning_rate(spec.adapter, None if spec.rl else width)
    if spec.model.checkpoint is None or spec.inner.learning_rate < HARMFUL_RATE_FACTOR * usual:
        return None
    return (
        f"inner.learning_rate {spec.inner.learning_rate:g} is likely to make a pretrained model "
        f"worse; for this one, {usual:g} is usual"
    )


def merge_rule_warning(spec: RunSpec) -> str | None:
    """A sentence if the spec's codec and merge rule do not belong together."""
    sync = spec.sync
    if spec.autoscales and sync.merge != "mean":
        return (
            f'sync.merge "{sync.merge}" may overshoot with inner.autoscale, which enlarges '
            'the outer step for "mean"; leave out one of the two keys'
        )
    if (
        spec.autoscales
        or follows_links(spec)
        or (sync.wire == "sparse") == (sync.merge == "senders")
    ):
        return None
    return (
        f'sync.wire "{sync.wire}" with sync.merge "{sync.merge}" is likely to train worse: '
        '"sparse" and "senders" belong together; leave out one of the two keys'
    )


def _learning_rate(adapter: AdapterSpec | None, width: int | None) -> float:
    tuned = LORA_LEARNING_RATE if adapter else FULL_LEARNING_RATE
    return float(f"{tuned * TUNED_WIDTH / max(TUNED_WIDTH, width or 0):.2g}")
