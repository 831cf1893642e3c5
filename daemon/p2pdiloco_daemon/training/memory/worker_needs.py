"""Plans the rollout worker's device, precision and KV cache, given that a learner runs beside it.

The worker and the learner each make the same plan when they start, so they agree on a precision
without waiting for each other. Whichever starts later sees the other's memory as used and also
reserves room for it, and so takes less than it could.
"""

import sys
from collections.abc import Container
from dataclasses import dataclass, replace

from p2pdiloco.models.hardware.devices import CPU, HALVES, DeviceTraits, best_traits
from p2pdiloco.models.memory.config_sizes import config_sizes
from p2pdiloco.models.memory.fit import (
    USABLE_SHARE,
    Device,
    Fit,
    Precision,
    Preferences,
    frozen_bytes,
    learner_bytes,
    product_type,
    stored_precision,
)
from p2pdiloco.models.memory.ladder import plan_fit
from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.training.rollout_backends import TORCH, VLLM
from p2pdiloco_daemon.training.workload_needs import workload_needs

CACHE_BYTES_MIN = 1 << 28
"""The smallest size limit of the KV cache. The cache is allocated only as it is needed."""
CACHED_TRAJECTORIES = 2
"""The smallest cache holds this many trajectories of the greatest length: one that is being
generated, and its prefix for the next turn."""
SPARE_SHARE = 0.5
"""The cache gets this share of the memory that the plan leaves free. Other programs
need some too."""
_SPARE_TOKENS = 64
"""Rows are rounded up to multiples of this."""
_LOGIT_ROWS = 256
"""The positions whose logits a replay, a step with drafts or a scored chunk holds at once."""
_LOGIT_BYTES_ON_CPU = 8
_LOGIT_BYTES = 32
"""The bytes per logit on an accelerator, which computes the sampling noise of all rows at once."""


@dataclass(frozen=True, slots=True)
class WorkerPlan:
    """The rollout worker's precision, and the memory that it may take."""

    precision: Precision
    cache_bytes: int
    total_bytes: int
    """The most memory that the worker may take on its device, including the cache."""
    prepacked_bytes: int = 0
    """The part of it in which the built-in engine may prepack the base."""


def rollout_device(spec: RunSpec, device: str) -> str:
    """Returns the rollout worker's device.

    Exact rollouts need float64, so they run on the CPU if the GPU may lack it.
    """
    return "cpu" if spec.rolls_out_exactly and not best_traits(device).has_float64 else device


def shares_memory(spec: RunSpec, device: str) -> bool:
    """Returns whether the worker uses the same memory as a learner on this device."""
    return best_traits(device).shares_host_memory or rollout_device(spec, device) == device


def plan_worker(
    spec: RunSpec, device: Device, wanted: Preferences, backend: str, num_rows: int
) -> WorkerPlan:
    """Plans the worker's precision and cache size.

    The cache gets a share of the spare memory, but no more than it can use: `num_rows` rows and the
    prefixes of a whole step. Outside RL, it may instead hold one request that fills the model's
    context, if that is larger. Prepacked weights get the same share of what the cache leaves.
    """
    fit = plan_learner(spec, device, wanted, backend)
    precision = fit.precision
    traits = device.traits
    worker_bytes_min = worker_bytes(spec, precision, traits, backend)
    usable_bytes = USABLE_SHARE * device.free_bytes
    spare_bytes = usable_bytes - learner_bytes(spec, fit, traits) - worker_bytes_min

    # The worker's minimum already includes a small cache.
    included_bytes = CACHED_TRAJECTORIES * trajectory_bytes(spec, precision, traits)
    affordable_bytes = included_bytes + int(SPARE_SHARE * max(0, spare_bytes))
    useful_bytes = _useful_cache_bytes(spec, precision, traits, backend, num_rows)
    cache_bytes = max(CACHE_BYTES_MIN, included_bytes, min(affordable_bytes, useful_bytes))
    added_bytes = cache_bytes - included_bytes

    prepacked_bytes = 0
    if backend == TORCH and traits.kind == "cpu" and precision == "float32":
        left_bytes = int(SPARE_SHARE * max(0, spare_bytes - added_bytes))
        # This bound covers the copies with their padding, and the making of the largest one.
        prepacked_bytes = min(left_bytes, frozen_bytes(spec, precision, traits) * 3 // 2)
    total_bytes = worker_bytes_min + added_bytes + prepacked_bytes
    return WorkerPlan(precision, cache_bytes, total_bytes, prepacked_bytes)


def _useful_cache_bytes(
    spec: RunSpec, precision: Precision, traits: DeviceTraits, backend: str, num_rows: int
) -> int:
    """Returns the size beyond which a larger cache does not help the worker."""
    num_step_trajectories = workload_needs(spec).num_step_trajectories
    num_trajectories = num_rows + (num_step_trajectories or num_rows)
    useful_bytes = num_trajectories * trajectory_bytes(spec, precision, traits)
    if backend == TORCH and not num_step_trajectories:
        context_length = config_sizes(spec).num_positions
        return max(useful_bytes, _sequence_bytes(spec, context_length, precision, traits))
    return useful_bytes


def beside_worker(wanted: Preferences) -> Preferences:
    """Returns the preferences of a learner whose node has a rollout worker."""
    return wanted.model_copy(update={"may_stream": False})


def plan_learner(
    spec: RunSpec,
    device: Device,
    wanted: Preferences,
    backend: str,
    num_failures: int = 0,
    have_shrunk: Container[int] = (),
) -> Fit:
    """Works like `plan_fit`, but leaves room for a worker in the same precision."""

    def beside(precision: Precision, preferences: Preferences) -> Fit:
        taken = int(worker_bytes(spec, precision, device.traits, backend) / USABLE_SHARE)
        left = replace(device, free_bytes=device.free_bytes - taken)
        return plan_fit(spec, left, beside_worker(preferences), num_failures, have_shrunk)

    # Choose the fastest precision that fits beside a worker, and 4 bits only if 16 do not fit.
    unlimited = replace(device, free_bytes=sys.maxsize)
    fastest = plan_fit(spec, unlimited, wanted).precision
    unquantized = wanted.model_copy(update={"may_quantize": False})
    precision = beside(fastest, unquantized).precision
    if beside(precision, wanted).precision == "4bit":
        precision = "4bit"
    return beside(precision, wanted.in_precision(precision))


def worker_bytes(
    spec: RunSpec, precision: Precision, traits: DeviceTraits = CPU, backend: str = TORCH
) -> int:
    """Returns the least memory that a worker needs on its device.

    Memory that the worker shares with the learner is not counted.
    """
    assert spec.genesis
    sizes = config_sizes(spec)
    is_cpu = traits.kind == "cpu"
    weights = spec.genesis.num_parameters * _value_bytes(precision, traits)
    is_mapped = is_cpu and precision == stored_precision(spec) == "bf16"
    has_own_base = not is_mapped and (backend == TORCH or workload_needs(spec).replays)
    num_bases = int(has_own_base) + int(backend == VLLM)
    weights += num_bases * frozen_bytes(spec, precision, traits)
    if precision == "4bit" and traits.precision == "float32":
        # The worker holds the embedding and the head in float32, at 2 more bytes for each value.
        weights += 2 * sizes.num_end_values
    if spec.rolls_out_exactly:
        # The tie-breaker has a copy of the head in float64, at 8 bytes for each value.
        weights += 8 * sizes.vocabulary_size * sizes.width
    logits = _LOGIT_ROWS * sizes.vocabulary_size * (_LOGIT_BYTES_ON_CPU if is_cpu else _LOGIT_BYTES)
    return weights + logits + CACHED_TRAJECTORIES * trajectory_bytes(spec, precision, traits)


def former_worker_bytes(spec: RunSpec) -> int:
    """Returns the host memory that release 0.2.0 counted for the worker of an RL run.

    That is three copies of the trained weights, and the smallest cache.
    """
    assert spec.genesis
    cache = CACHED_TRAJECTORIES * trajectory_bytes(spec, "float32", CPU)
    return 3 * 4 * spec.genesis.num_parameters + cache


def trajectory_bytes(spec: RunSpec, precision: Precision, traits: DeviceTraits) -> int:
    """Returns the KV cache size of the longest sequence. A preset's is small, and counts as 0."""
    return _sequence_bytes(spec, spec.data.sequence_length, precision, traits)


def _sequence_bytes(spec: RunSpec, length: int, precision: Precision, traits: DeviceTraits) -> int:
    return config_sizes(spec).cache_bytes(length + _SPARE_TOKENS, _value_bytes(precision, traits))


def _value_bytes(precision: Precision, traits: DeviceTraits) -> int:
    return 2 if product_type(precision, traits) in HALVES else 4
