"""Applies a stored merge as the releases up to 0.8.0 did, to the last bit.

The factors of the outer step are frozen here, so that today's may change. The decoders and
`outer_step` are still the core's, and must be copied here before their results change.
"""

import math
from statistics import median, median_low

import numpy as np

from p2pdiloco.compress.codec import EncodedVector, wire_among
from p2pdiloco.compress.grid import GRID_WIRE
from p2pdiloco.optim.fragments import Fragment
from p2pdiloco.optim.merge import Vector
from p2pdiloco.optim.outer import OuterStep, outer_step
from p2pdiloco.protocol.signed.lineage import GroupRecord
from p2pdiloco_daemon.upgrade.old_spec import OldSpec, Values

_MEMBERS_MAX = 64.0
_STEPS_FACTOR_MAX = 4


def after_merge(
    old: OldSpec,
    fragment: Fragment,
    anchor: Vector,
    momentum: Vector,
    record: Values,
    payload: bytes,
) -> tuple[Vector, Vector]:
    """Returns the next anchor and momentum. Raises PayloadError for a malformed payload."""
    wires = (old.values["sync"]["wire"], GRID_WIRE, "int8", "float32")
    delta = EncodedVector(payload, anchor.size, wire_among(payload, wires))
    if fragment.holds_buffers or _is_last_merge(old, delta):
        step = OuterStep.usual(1.0, 0.0)
    else:
        step = _outer_step(old, record)
    if momentum.size:
        return outer_step(anchor, momentum, delta[:], step)
    return anchor - delta[:] * np.float32(step.learning_rate), momentum


def _rules(old: OldSpec) -> str:
    """Returns `sync.rules`, from "0.3" to "0.7". These compare correctly as text."""
    rules: str = old.values["sync"].get("rules", "0.3")
    return rules


def _is_planned(old: OldSpec) -> bool:
    sync = old.values["sync"]
    can_plan = not old.values.get("rl") or _rules(old) >= "0.4"
    return bool(sync.get("adaptive") and sync["strategy"] == "quorum" and can_plan)


def _is_last_merge(old: OldSpec, delta: EncodedVector) -> bool:
    """Returns whether this is the dense merge that ends a sparse run, and so a plain mean."""
    mixes_codecs = bool(old.values.get("rl")) and _is_planned(old)
    return delta.is_sparse != (old.values["sync"]["wire"] == "sparse") and not mixes_codecs


def _outer_step(old: OldSpec, record: Values) -> OuterStep:
    sync = old.values["sync"]
    outer = old.values["outer"]
    decay = outer.get("trend_decay", 0.0)
    members = _effective_members(old, record)
    if decay and _is_planned(old) and _rules(old) >= "0.6":
        factor = math.sqrt(members)
    else:
        fourth = math.sqrt(math.sqrt(members))
        factor = fourth * math.sqrt(math.sqrt(fourth))
    amended = record.get("amendment", {}).get("body", {}).get("outer_learning_rate")
    rate = (amended or outer["learning_rate"]) * factor
    if sync.get("weighting") == "members":
        rate *= _gain_of_weighting(record["contributors"])
    if decay:
        return OuterStep(rate, decay, lookahead=(math.sqrt(members) - 1) / factor * (1.0 - decay))
    if sync["slack_steps"]:
        period = median_low(part["steps"] for part in record["contributors"])
        return OuterStep.after(rate, outer["momentum"], period, sync["inner_steps"])
    return OuterStep.usual(rate, outer["momentum"])


def _effective_members(old: OldSpec, record: Values) -> float:
    """Returns the number of equal learners that the merge was worth, or 1 without autoscaling."""
    sync = old.values["sync"]
    slack_allows_it = not sync["slack_steps"] or _rules(old) >= "0.5"
    can_autoscale = _is_planned(old) and old.spec.traits.is_steered and slack_allows_it
    if not (can_autoscale and old.values["inner"].get("autoscale")):
        return 1.0
    weights = [part["tokens"] * part["tokens"] / part["steps"] for part in record["contributors"]]
    if sync.get("weighting") == "members":
        weights = [1.0] * len(weights)
    groups = record.get("groups", []) if _rules(old) >= "0.7" else []
    sizes = _group_sizes(groups) if len(groups) == len(weights) else [1.0] * len(weights)
    total = math.fsum(weights)
    variance = math.fsum(w * w / size for w, size in zip(weights, sizes, strict=True))
    return min(_MEMBERS_MAX, max(1.0, total * total / variance))


def _group_sizes(groups: list[Values]) -> list[float]:
    """Returns the number of equal learners that each group of a two-stage merge was worth."""
    claims = [GroupRecord(**group).claims for group in groups]
    most = median_low(map(len, claims)) + 1
    sizes = []
    for tokens in claims:
        squares = sum(num * num for num in tokens)
        sizes.append(min(most, sum(tokens) ** 2 / squares) if squares else 1.0)
    return sizes


def _gain_of_weighting(parts: list[Values]) -> float:
    """Returns the factor that `sync.weighting = "members"` put on the outer step."""
    by_member: dict[int, list[int]] = {}
    for part in parts:
        by_member.setdefault(part.get("member", 0), []).append(max(1, part["steps"]))
    claimed = [median(each) for each in by_member.values()]
    fewest = median(claimed) / _STEPS_FACTOR_MAX
    most = median(claimed) * _STEPS_FACTOR_MAX
    steps = [min(most, max(fewest, each)) for each in claimed]
    arithmetic_mean = math.fsum(steps) / len(steps)
    harmonic_mean = len(steps) / math.fsum(1 / each for each in steps)
    return math.sqrt(arithmetic_mean / harmonic_mean)
