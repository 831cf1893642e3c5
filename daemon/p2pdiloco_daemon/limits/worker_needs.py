"""Plans the rollout worker's device, precision and cache beside the learner.

Both make the same plan when they start, so they agree on a precision without waiting for each
other. One that starts later counts the other's memory twice, and takes less.
"""

import sys
from dataclasses import dataclass, replace

from p2pdiloco.models.config_sizes import config_sizes
from p2pdiloco.models.devices import CPU, HALVES, DeviceTraits, best_traits
from p2pdiloco.models.fit import (
    USABLE_SHARE,
    Device,
    Fit,
    Precision,
    Preferences,
    frozen_bytes,
    learner_bytes,
    plan_fit,
    product_type,
    stored_precision,
)
from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.limits.backends import TORCH, VLLM
from p2pdiloco_daemon.limits.workload_needs import workload_needs

CACHE_BYTES_MIN = 1 << 28
"""The least limit of the KV cache, which is allocated only as needed."""
CACHED_TRAJECTORIES = 2
"""The least cache holds so many of the longest trajectories: a row, and its prefix for the next
turn."""
SPARE_SHARE = 0.5
"""The cache's share of the memory that the plan leaves. Other programs need some too."""
_SPARE_TOKENS = 64
"""Rows are rounded up to multiples of this."""
_LOGIT_ROWS = 256
"""The positions whose logits a replay, a step with drafts or a scored chunk holds at once."""
_LOGIT_BYTES_ON_CPU, _LOGIT_BYTES = 8, 32
"""An accelerator computes the noise of all of them at once."""


@dataclass(frozen=True, slots=True)
class WorkerPlan:
    precision: Precision
    cache_bytes: int
    total_bytes: int
    """All that it may take on its device."""


def rollout_device(spec: RunSpec, device: str) -> str:
    """Returns the worker's device. Exact rollouts take the CPU in place of a GPU that may lack
    float64."""
    return "cpu" if spec.rolls_out_exactly and not best_traits(device).has_float64 else device


def shares_memory(spec: RunSpec, device: str) -> bool:
    """Whether the worker takes from the memory of a learner on this device."""
    return best_traits(device).shares_host_memory or rollout_device(spec, device) == device


def plan_worker(
    spec: RunSpec, device: Device, wanted: Preferences, backend: str, num_rows: int
) -> WorkerPlan:
    """Gives the cache what is spare, up to `num_rows` rows and the prefixes of a whole step.
    Outside RL, it takes up to one request that fills the model's context if that is more."""
    fit = plan_learner(spec, device, wanted, backend)
    least = worker_bytes(spec, fit.precision, device.traits, backend)
    spare = USABLE_SHARE * device.free_bytes - learner_bytes(spec, fit, device.traits) - least
    each = trajectory_bytes(spec, fit.precision, device.traits)
    num_trajectories = workload_needs(spec).num_step_trajectories
    num_useful = num_rows + (num_trajectories or num_rows)
    counted = CACHED_TRAJECTORIES * each
    context = _sequence_bytes(spec, config_sizes(spec).num_positions, fit.precision, device.traits)
    useful = max(num_useful * each, context if backend == TORCH and not num_trajectories else 0)
    cache = min(counted + int(SPARE_SHARE * max(0, spare)), useful)
    cache = max(CACHE_BYTES_MIN, counted, cache)
    return WorkerPlan(fit.precision, cache, least - counted + cache)


def plan_learner(
    spec: RunSpec, device: Device, wanted: Preferences, backend: str, num_failures: int = 0
) -> Fit:
    """`plan_fit` for a learner that leaves room for a worker in the same precision."""

    def beside(precision: Precision, preferences: Preferences) -> Fit:
        taken = int(worker_bytes(spec, precision, device.traits, backend) / USABLE_SHARE)
        left = replace(device, free_bytes=device.free_bytes - taken)
        return plan_fit(spec, left, preferences, num_failures)

    fastest = plan_fit(spec, replace(device, free_bytes=sys.maxsize), wanted).precision
    precision = beside(fastest, wanted.model_copy(update={"may_quantize": False})).precision
    if beside(precision, wanted).precision == "4bit":  # not even beside a worker in 16 bits
        precision = "4bit"
    return beside(precision, wanted.model_copy(update={"precision": precision}))


def worker_bytes(
    spec: RunSpec, precision: Precision, traits: DeviceTraits = CPU, backend: str = TORCH
) -> int:
    """The least memory of a worker on its device, beyond what it shares with the learner."""
    assert spec.genesis
    sizes, is_cpu = config_sizes(spec), traits.kind == "cpu"
    weights = spec.genesis.num_parameters * _value_bytes(precision, traits)
    is_mapped = is_cpu and precision == stored_precision(spec) == "bf16"
    has_own_base = not is_mapped and (backend == TORCH or workload_needs(spec).replays)
    weights += (has_own_base + (backend == VLLM)) * frozen_bytes(spec, precision, traits)
    if precision == "4bit" and traits.precision == "float32":  # it widens embedding and head
        weights += 2 * sizes.num_end_values
    if spec.rolls_out_exactly:  # The tie-breaker has the head in float64.
        weights += 8 * sizes.vocabulary_size * sizes.width
    logits = _LOGIT_ROWS * sizes.vocabulary_size * (_LOGIT_BYTES_ON_CPU if is_cpu else _LOGIT_BYTES)
    return weights + logits + CACHED_TRAJECTORIES * trajectory_bytes(spec, precision, traits)


def former_worker_bytes(spec: RunSpec) -> int:
    """What 0.2.0 counted on the host for the worker of an RL run: three copies of what is trained,
    and the least cache."""
    assert spec.genesis
    cache = CACHED_TRAJECTORIES * trajectory_bytes(spec, "float32", CPU)
    return 3 * 4 * spec.genesis.num_parameters + cache


def trajectory_bytes(spec: RunSpec, precision: Precision, traits: DeviceTraits) -> int:
    """The keys and values of the longest sequence; 0 for a preset, where they are few."""
    return _sequence_bytes(spec, spec.data.sequence_length, precision, traits)


def _sequence_bytes(spec: RunSpec, length: int, precision: Precision, traits: DeviceTraits) -> int:
    shape = config_sizes(spec)
    num_values = 2 * shape.num_layers * shape.num_key_value_heads * shape.head_size
    return (length + _SPARE_TOKENS) * num_values * _value_bytes(precision, traits)


def _value_bytes(precision: Precision, traits: DeviceTraits) -> int:
    return 2 if product_type(precision, traits) in HALVES else 4
