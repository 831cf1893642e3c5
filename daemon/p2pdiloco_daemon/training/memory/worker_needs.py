"""Plans the memory of a rollout worker, and leaves room for it in the learner's fit.

The worker normally shares the learner's base, and so adds only its own trained weights, its logits
and its KV cache. An RL learner rests while a step is generated, so the cache then also gets the
memory of the learner's passes.

A worker that `has_own_base` is a process of its own, and cannot borrow the learner's memory.
"""

import sys
from collections.abc import Container
from dataclasses import dataclass, replace

from p2pdiloco.models.hardware.devices import CPU, HALVES, DeviceTraits
from p2pdiloco.models.memory.config_sizes import config_sizes
from p2pdiloco.models.memory.fit import (
    DECODED_TOKENS_MAX,
    USABLE_SHARE,
    Device,
    Fit,
    Precision,
    Preferences,
    frozen_bytes,
    host_embedding_bytes,
    learner_bytes,
    product_type,
    state_bytes,
)
from p2pdiloco.models.memory.ladder import plan_fit, smallest_fit
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.rl import ROWS_MAX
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
"""Each sequence is counted with this many more tokens, since the cache rounds its length up."""
_LOGIT_BYTES = 8
"""The memory for each logit of a step: the value and its log-probability, in float32."""
_SAMPLING_BYTES = 270_000_000
"""The most memory for the noise of a chunk of logits on an accelerator; see `rollout.sampling`."""
_SAMPLING_BYTES_PER_LOGIT = 24
"""The memory for the noise of one logit, which counts where the logits fill less than a chunk."""


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerPlan:
    """The rollout worker's precision, and the memory that it may take."""

    precision: Precision
    cache_bytes: int
    """The size of the KV cache while the learner rests."""
    learning_cache_bytes: int
    """Its size while the learner steps."""
    evaluating_cache_bytes: int
    """Its size while held-out tasks are played, which happens only while the learner rests."""
    held_out_cache_bytes: int
    """The cache of those tasks, whose engine also has trained weights of its own."""
    total_bytes: int
    """The most memory that the worker may take beside the learner's passes, with its cache."""
    prepacked_bytes: int = 0
    """The part of it in which the built-in engine may prepack the base."""


def plan_worker(
    spec: RunSpec, device: Device, fit: Fit, backend: str, *, has_own_base: bool = False
) -> WorkerPlan:
    """Plans the cache beside a learner with this fit. `device` has nothing loaded yet.

    While the learner steps, the cache gets a share of the spare memory, and prepacked weights the
    same share of what that leaves. While an RL learner rests, it lends the cache the memory of its
    passes. Playing held-out tasks takes up to half of the cache from that loan. A cache is never
    larger than is useful.
    """
    precision = fit.precision
    traits = device.traits
    trajectory = trajectory_bytes(spec, precision, traits)
    least_bytes = CACHED_TRAJECTORIES * trajectory
    fixed_bytes = worker_bytes(spec, precision, traits, backend, has_own_base) - least_bytes
    room_bytes = int(USABLE_SHARE * device.free_bytes) - fixed_bytes
    spare_bytes = max(0, room_bytes - learner_bytes(spec, fit, traits) - least_bytes)

    useful_bytes = _useful_cache_bytes(spec, precision, traits, backend)
    affordable_bytes = least_bytes + int(SPARE_SHARE * spare_bytes)
    learning_bytes = max(CACHE_BYTES_MIN, least_bytes, min(affordable_bytes, useful_bytes))

    prepacked_bytes = 0
    if backend == TORCH and traits.kind == "cpu" and precision == "float32":
        left_bytes = int(SPARE_SHARE * max(0, spare_bytes + least_bytes - learning_bytes))
        # This bound covers the copies with their padding, and the making of the largest one.
        prepacked_bytes = min(left_bytes, frozen_bytes(spec, precision, traits) * 3 // 2)

    lent_bytes = 0
    if spec.traits.rolls_out and not has_own_base:
        resting_bytes = state_bytes(spec, precision, traits)
        resting_bytes -= host_embedding_bytes(spec, precision, traits)
        lent_bytes = max(0, room_bytes - resting_bytes - prepacked_bytes - learning_bytes)
    cache_bytes = max(learning_bytes, min(learning_bytes + lent_bytes, useful_bytes))
    evaluation_bytes = min(lent_bytes, cache_bytes // 2)
    evaluation_cache_bytes = evaluation_bytes - _trained_bytes(spec, precision, traits)
    if backend == VLLM:  # The size of its cache is fixed.
        cache_bytes = learning_bytes
    return WorkerPlan(
        precision=precision,
        cache_bytes=cache_bytes,
        learning_cache_bytes=learning_bytes,
        evaluating_cache_bytes=max(learning_bytes, cache_bytes - evaluation_bytes),
        held_out_cache_bytes=max(CACHE_BYTES_MIN, trajectory, evaluation_cache_bytes),
        total_bytes=fixed_bytes + learning_bytes + prepacked_bytes,
        prepacked_bytes=prepacked_bytes,
    )


def num_rows_of(spec: RunSpec, device: Device, fit: Fit, has_own_base: bool = False) -> int:
    """Returns how many of the longest trajectories the built-in engine generates at once."""
    plan = plan_worker(spec, device, fit, TORCH, has_own_base=has_own_base)
    trajectory = trajectory_bytes(spec, fit.precision, device.traits)
    return min(ROWS_MAX, plan.cache_bytes // max(1, trajectory))


def _useful_cache_bytes(
    spec: RunSpec, precision: Precision, traits: DeviceTraits, backend: str
) -> int:
    """Returns the size beyond which a larger cache does not help the worker.

    That is a full batch of `ROWS_MAX` sequences, and the prefixes of a whole step. Outside RL, the
    cache may instead hold one request that fills the model's context, if that is larger.
    """
    num_step_trajectories = workload_needs(spec).num_step_trajectories
    num_trajectories = ROWS_MAX + (num_step_trajectories or ROWS_MAX)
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
    *,
    has_own_base: bool = False,
) -> Fit:
    """Works like `plan_fit`, but leaves room for a worker in the same precision.

    An RL run's 4-bit base is unpacked only if the worker can still generate as many sequences.
    """
    wanted = beside_worker(wanted)
    traits = device.traits

    def beside(precision: Precision, preferences: Preferences) -> Fit:
        taken = int(worker_bytes(spec, precision, traits, backend, has_own_base) / USABLE_SHARE)
        left = replace(device, free_bytes=device.free_bytes - taken)
        return plan_fit(spec, left, preferences, num_failures, have_shrunk)

    # Choose the fastest precision that fits beside a worker, and 4 bits only if 16 do not fit.
    unlimited = replace(device, free_bytes=sys.maxsize)
    fastest = plan_fit(spec, unlimited, wanted).precision
    unquantized = wanted.model_copy(update={"may_quantize": False})
    precision = beside(fastest, unquantized).precision
    if beside(precision, wanted).precision == "4bit":
        precision = "4bit"
    # On a tie, `max` returns the first fit, which has the faster precision.
    fits = [beside(precision, wanted.in_precision(precision))]
    if spec.traits.rolls_out and smallest_fit(spec, wanted, traits).precision == "4bit":
        fits.append(beside("4bit", wanted.in_precision("4bit")))
    return max(fits, key=lambda fit: num_rows_of(spec, device, fit, has_own_base))


def worker_bytes(
    spec: RunSpec,
    precision: Precision,
    traits: DeviceTraits = CPU,
    backend: str = TORCH,
    has_own_base: bool = False,
) -> int:
    """Returns the least memory that a worker needs on its device, beside the learner's."""
    sizes = config_sizes(spec)
    weights = _trained_bytes(spec, precision, traits)
    if has_own_base or backend == VLLM:
        weights += frozen_bytes(spec, precision, traits)
    if precision == "4bit" and traits.precision == "float32":
        # The worker holds the embedding and the head in float32. For a base of its own,
        # `frozen_bytes` has already counted two of those four bytes.
        weights += (2 if has_own_base else 4) * sizes.num_end_values
    num_logits = DECODED_TOKENS_MAX * sizes.vocabulary_size
    logits = _LOGIT_BYTES * num_logits
    if traits.kind != "cpu":
        logits += min(_SAMPLING_BYTES, _SAMPLING_BYTES_PER_LOGIT * num_logits)
    return weights + logits + CACHED_TRAJECTORIES * trajectory_bytes(spec, precision, traits)


def trajectory_bytes(spec: RunSpec, precision: Precision, traits: DeviceTraits) -> int:
    """Returns the KV cache size of the longest sequence, or 0 for a small, preset model."""
    return _sequence_bytes(spec, spec.data.sequence_length, precision, traits)


def _sequence_bytes(spec: RunSpec, length: int, precision: Precision, traits: DeviceTraits) -> int:
    return config_sizes(spec).cache_bytes(length + _SPARE_TOKENS, _value_bytes(precision, traits))


def _trained_bytes(spec: RunSpec, precision: Precision, traits: DeviceTraits) -> int:
    """Returns the size of an engine's own copy of the trained weights."""
    assert spec.genesis
    return spec.genesis.num_parameters * _value_bytes(precision, traits)


def _value_bytes(precision: Precision, traits: DeviceTraits) -> int:
    return 2 if product_type(precision, traits) in HALVES else 4
