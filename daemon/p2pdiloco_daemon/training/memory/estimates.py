"""Estimates the memory and disk that a node needs.

The estimates follow from the spec alone, so a node knows before it downloads anything.
`benchmarks/finetuning/real_size.py` compares them with real nodes.

`estimate_memory` and `disk_bytes` give the least that a node needs. `plan_write_cache` then decides
how spare memory is used to avoid disk writes. Without it, large buffers are paged to scratch files,
and every merge is written, even beyond the daily write budget.

A fragment's *state* is its anchor with any outer momentum, and a *payload* is an encoded
contribution or merge. On disk, a *snapshot* is a saved state.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace

from p2pdiloco.compress.codec import expected_bytes
from p2pdiloco.models.hardware.devices import DeviceTraits, hopeful_traits
from p2pdiloco.models.memory.capacity import MemoryEstimate
from p2pdiloco.models.memory.fit import (
    USABLE_SHARE,
    Fit,
    Preferences,
    frozen_bytes,
    host_embedding_bytes,
    learner_bytes,
    offloaded_bytes,
    state_bytes,
    stored_precision,
    tower_cache_bytes,
    trained_bytes_per_parameter,
)
from p2pdiloco.models.memory.ladder import offloaded_fits, smallest_fit
from p2pdiloco.optim.averaging import is_averaged
from p2pdiloco.optim.fragments import fragments_of
from p2pdiloco.planning.adaptive import DENSITY_MAX
from p2pdiloco.planning.link_budget import merge_density
from p2pdiloco.protocol.signed.lineage import REVERT_DEPTH
from p2pdiloco.spec import RunFile, RunSpec
from p2pdiloco.spec.files import SHARDS_AHEAD, listed, training_shards
from p2pdiloco.strategies.gossip.settings import mixing_bytes_per_parameter
from p2pdiloco_daemon.storage import scratch
from p2pdiloco_daemon.storage.audit_files import RECENT_BYTES_MAX
from p2pdiloco_daemon.storage.write_budget import LINEAGE_SHARE, seconds_to_earn
from p2pdiloco_daemon.training.memory.worker_needs import (
    beside_worker,
    worker_bytes,
)
from p2pdiloco_daemon.training.rollout_backends import TORCH
from p2pdiloco_daemon.training.workload_needs import workload_needs

DAEMON_FIXED_BYTES = 500_000_000
"""The memory of the daemon, the forkserver and p2pd with their libraries, for any model."""
LEARNER_FIXED_BYTES = 250_000_000
"""The memory of a learner process, for any model. A worker's own process takes the same."""
EVALUATION_FIXED_BYTES = 500_000_000
"""The memory of an evaluation process with torch and transformers loaded."""

VECTOR_BYTES_PER_PARAMETER = 4
"""An anchor, a momentum, an error buffer or a learner's snapshot, in float32."""
MOMENTS_BYTES_PER_PARAMETER = 8
"""Adam's moments in the inner checkpoint. Muon takes less."""
TRANSFER_BYTES_PER_PARAMETER = 4
"""A fragment on its way to or from the learner."""
ROLLOUTS_BYTES_PER_PARAMETER = 8
"""Both areas of the memory that the daemon shares with a rollout worker."""
REFERENCE_BYTES_PER_PARAMETER = 4
"""The weights of the older policy, where there is a KL term."""

PAYLOADS_PER_ROUND = 4
"""The payloads in memory during a round: two contributions, their merge and the previous merge.
Each further contributor adds one."""
DENSE_END_BYTES_PER_PARAMETER = 2
"""Our contribution to a dense last merge, and that merge. A synchronizer adds its fragment for each
further contributor."""
STATES_ON_DISK = 3
"""Two snapshots, and the current state in a scratch file."""
MERGES_ON_DISK = 8
"""The merges on disk for each fragment, which are those since the older snapshot. There are more if
the write budget spaces the snapshots out."""
SPARSE_PAYLOADS_HELD = 3
"""The payloads held for each fragment: the two newest merges and our last merged contribution."""
SPARSE_LOG_STATES = 2.0
"""The log of sparse merges grows to this many states before it is pruned."""
SNAPSHOTS_HELD = 2
"""The snapshots of each fragment that may wait in memory for the write budget."""
MERGES_HELD = 2 * REVERT_DEPTH
"""The merges of each fragment that may wait in memory for the write budget. If merges are small,
more of them are held, up to half the size of a state."""

GATHERED_SHARE = 0.15
"""The share of a sharded model's state that a rank holds unsharded during a pass. That is the
weights and gradients of the embeddings and of two blocks, in a Llama with a billion parameters."""


@dataclass(frozen=True, slots=True)
class WriteCache:
    """The memory that a node uses to save disk writes, beyond its `MemoryEstimate`."""

    holds_states: bool
    """Whether the states stay in memory, so that the node needs no scratch files."""
    keeps_budget: bool
    """Whether merges, snapshots and audit inputs can also wait in memory for the write budget."""
    num_bytes: int


def plan_write_cache(spec: RunSpec, spare_bytes: float = math.inf) -> WriteCache:
    """Returns the largest cache that fits. It first avoids scratch files, which write most."""
    usable = USABLE_SHARE * spare_bytes
    states = sum(num_bytes for num_bytes in _buffers(spec) if _is_paged(spec, num_bytes))
    everything = states + _deferred_bytes(spec)
    if everything <= usable:
        return WriteCache(holds_states=True, keeps_budget=True, num_bytes=everything)
    if states <= usable:
        return WriteCache(holds_states=True, keeps_budget=False, num_bytes=states)
    return WriteCache(holds_states=False, keeps_budget=False, num_bytes=0)


def save_period_s(spec: RunSpec, write_limit: int | None = None) -> float:
    """Returns the longest time between two saves of the model within the write budget.

    If all nodes crash, that much training can be lost.
    """
    return max(1.0, seconds_to_earn(saved_bytes(spec), LINEAGE_SHARE, write_limit))


def saved_bytes(spec: RunSpec) -> int:
    """Returns the size of the snapshots and averages of all fragments, which are saved together."""
    assert spec.genesis
    average = VECTOR_BYTES_PER_PARAMETER if _keeps_average(spec) else 0
    return spec.genesis.num_parameters * (_state_bytes_per_value(spec) + average)


def scratch_bytes(spec: RunSpec) -> int:
    """Returns the bytes that go to scratch files while each fragment is merged once."""
    buffers = (each for p in fragments_of(spec) for each in _buffer_bytes(spec, p.size))
    return sum(num_bytes for num_bytes in buffers if _is_paged(spec, num_bytes))


def _deferred_bytes(spec: RunSpec) -> int:
    """Returns the memory for the snapshots, merges and audit inputs that wait to be written."""
    num_values = sum(fragment.size for fragment in fragments_of(spec))
    state = num_values * _state_bytes_per_value(spec)
    payload = _payload_bytes(spec, num_values)
    merges = 0 if spec.sync.gossips else max(MERGES_HELD * payload, state // 2)
    audits = _audit_input_bytes(payload) if spec.security.robust else 0
    # `saved_bytes` counts the remaining snapshot, together with the average.
    return (SNAPSHOTS_HELD - 1) * state + saved_bytes(spec) + merges + audits


def estimate_memory(
    spec: RunSpec,
    devices: Sequence[str],
    preferences: Preferences,
    is_sharded: bool,
    worker: str | None = "",
    traits: DeviceTraits | None = None,
) -> MemoryEstimate:
    """Estimates the memory of a node with one rank on each of `devices`.

    A node without devices starts no learner. `worker` is the backend of the node's rollout worker.
    If it is empty, a worker is counted only in an RL run, where every node has one. If it is None,
    no worker is counted. Without `traits`, the devices are taken to be the best of their kind.
    """
    if not devices:
        return MemoryEstimate(0, DAEMON_FIXED_BYTES + daemon_bytes(spec), 0)
    traits = traits or hopeful_traits(devices[0])
    fit = smallest_fit(spec, preferences, traits)
    rank = learner_bytes(spec, fit, traits)
    # `beside` is a worker's memory on the first device, and `other` what stays on the host.
    beside = 0
    other = DAEMON_FIXED_BYTES + daemon_bytes(spec) + len(devices) * LEARNER_FIXED_BYTES
    other += len(devices) * host_embedding_bytes(spec, fit.precision, traits)
    if not traits.shares_host_memory:
        other += len(devices) * tower_cache_bytes(spec)
    if is_sharded:
        rank -= bytes_saved_by_sharding(spec, fit, len(devices))
        other += _gathered_on_host_bytes(spec, fit)
    if worker or (workload_needs(spec).has_worker and worker is not None):
        preferences = beside_worker(preferences)
        other += _worker_host_bytes(spec) + (LEARNER_FIXED_BYTES if is_sharded else 0)
        beside = worker_bytes(spec, fit.precision, traits, worker or TORCH, has_own_base=is_sharded)
    num_on_host = len(devices) if traits.shares_host_memory else 0
    # If the smallest fit relies on 4 bits, the result also carries an estimate without them.
    plain = preferences.model_copy(update={"may_quantize": False})
    unquantized = None
    if smallest_fit(spec, plain, traits) != fit:
        unquantized = estimate_memory(spec, devices, plain, is_sharded, worker, traits)
    resident = MemoryEstimate(rank, other, num_on_host, beside, unquantized)
    resident_bytes = learner_bytes(spec, fit, traits)

    def estimate_of(lower: Fit) -> MemoryEstimate:
        """Returns the estimate for a fit that moves part of a rank's memory from GPU to RAM."""
        in_ram = len(devices) * offloaded_bytes(spec, lower, traits)
        return replace(
            resident,
            rank_bytes=rank - resident_bytes + learner_bytes(spec, lower, traits),
            other_bytes=other + in_ram,
            offloaded_bytes=in_ram,
            num_streamed_layers=lower.num_streamed_layers,
        )

    lower_fits = offloaded_fits(spec, preferences, traits)
    return replace(resident, offloading=tuple(map(estimate_of, lower_fits)))


def node_bytes(spec: RunSpec, fit: Fit) -> int:
    """Returns the host memory of a whole node on the CPU, including the worker of an RL run."""
    worker = 0
    if workload_needs(spec).has_worker:
        worker = _worker_host_bytes(spec) + worker_bytes(spec, fit.precision)
    fixed = DAEMON_FIXED_BYTES + LEARNER_FIXED_BYTES
    return learner_bytes(spec, fit) + daemon_bytes(spec) + fixed + worker


def _worker_host_bytes(spec: RunSpec) -> int:
    assert spec.genesis
    return ROLLOUTS_BYTES_PER_PARAMETER * spec.genesis.num_parameters


def bytes_saved_by_sharding(spec: RunSpec, fit: Fit, num_ranks: int) -> int:
    """Returns the part of `learner_bytes` that sharding saves each rank.

    Activations are not sharded, and neither is the vision tower of a run with pictures.
    """
    sharded = state_bytes(spec, fit.precision)
    if spec.footprint and spec.footprint.tower:
        share = spec.footprint.tower.num_parameters / max(1, spec.footprint.num_frozen_parameters)
        sharded -= int(share * frozen_bytes(spec, fit.precision))
    return int(sharded * (1 - 1 / num_ranks) * (1 - GATHERED_SHARE))


def _gathered_on_host_bytes(spec: RunSpec, fit: Fit) -> int:
    """Returns the larger of the weights before they are sharded and the moments being saved."""
    assert spec.genesis
    trained = spec.genesis.num_parameters
    frozen = frozen_bytes(spec, fit.precision)
    return max(frozen + trained * VECTOR_BYTES_PER_PARAMETER, trained * MOMENTS_BYTES_PER_PARAMETER)


def daemon_bytes(spec: RunSpec) -> int:
    """Returns the daemon's peak memory that grows with the model. The learner's is not included.

    This is the least that a node needs. A `WriteCache` takes only memory that is free beyond it.
    """
    sizes = sorted((fragment.size for fragment in fragments_of(spec)), reverse=True)
    in_flight = sizes[: _num_in_flight(spec)]
    num_held = SPARSE_PAYLOADS_HELD if _has_error_buffers(spec) else 0
    has_reference = workload_needs(spec).has_reference_policy
    ends_densely = num_held > 0 and spec.rounds.autoscales

    buffers = sum(num_bytes for num_bytes in _buffers(spec) if not _is_paged(spec, num_bytes))
    transfers = sum(sizes[: spec.sync.overlap_steps]) * TRANSFER_BYTES_PER_PARAMETER
    snapshots = _snapshot_values(spec, sizes) * VECTOR_BYTES_PER_PARAMETER
    rounds = PAYLOADS_PER_ROUND * _payload_bytes(spec, sum(in_flight))
    last_merge = sum(sizes) * DENSE_END_BYTES_PER_PARAMETER if ends_densely else 0
    payloads = num_held * _payload_bytes(spec, sum(sizes))
    gossip = sum(sizes) * mixing_bytes_per_parameter(spec)
    reference = sum(sizes) * REFERENCE_BYTES_PER_PARAMETER if has_reference else 0
    return buffers + transfers + snapshots + rounds + last_merge + payloads + gossip + reference


def fragment_states_bytes(spec: RunSpec) -> int:
    """Returns the size of the states of all fragments, which a newcomer fetches."""
    return sum(fragment.size for fragment in fragments_of(spec)) * _state_bytes_per_value(spec)


def disk_bytes(spec: RunSpec) -> int:
    """Returns the peak size of a node's directory, without the run's files.

    A file that is being replaced is counted twice.
    """
    sizes = sorted((fragment.size for fragment in fragments_of(spec)), reverse=True)
    states = (STATES_ON_DISK * sum(sizes) + 2 * max(sizes)) * _state_bytes_per_value(spec)
    merges = MERGES_ON_DISK * _payload_bytes(spec, sum(sizes))
    errors = 0
    if _has_error_buffers(spec):
        merges = round(SPARSE_LOG_STATES * sum(sizes) * _state_bytes_per_value(spec))
        errors = (sum(sizes) + sum(sizes[: _num_in_flight(spec)])) * VECTOR_BYTES_PER_PARAMETER
    audits = _audit_bytes(spec, sum(sizes)) if spec.security.robust else 0
    if _keeps_average(spec):
        states += (sum(sizes) + 2 * max(sizes)) * VECTOR_BYTES_PER_PARAMETER
    # The last term is the inner checkpoint.
    return states + merges + errors + audits + 2 * sum(sizes) * MOMENTS_BYTES_PER_PARAMETER


def _audit_bytes(spec: RunSpec, num_values: int) -> int:
    """Returns the extra disk space that audits need.

    That is the contributions that auditors may fetch, and a log that reaches back far enough to
    revert a merge. A sparse log reaches that far anyway. On average, a node merges as many
    contributions as it makes.
    """
    payload = _payload_bytes(spec, num_values)
    inputs = _audit_input_bytes(payload)
    if _has_error_buffers(spec):
        return inputs
    return inputs + num_values * _state_bytes_per_value(spec) + MERGES_ON_DISK // 2 * payload


def _audit_input_bytes(payload_bytes: int) -> int:
    return min(2 * REVERT_DEPTH * payload_bytes, RECENT_BYTES_MAX)


def first_files(spec: RunSpec) -> set[RunFile]:
    """Returns the run's files that a node needs to start, which are all but the later shards."""
    return set(listed(spec)) - set(training_shards(spec)[1 + SHARDS_AHEAD :])


def evaluation_bytes(spec: RunSpec) -> int:
    """Returns the memory of the bootstrap peer's evaluator: a learner that does not train."""
    assert spec.genesis
    learner = learner_bytes(spec, Fit(stored_precision(spec), 1, gradient_checkpointing=True))
    # Of what training needs for each parameter, an evaluation holds only the weight.
    spared_per_parameter = trained_bytes_per_parameter(spec) - VECTOR_BYTES_PER_PARAMETER
    return EVALUATION_FIXED_BYTES + learner - spared_per_parameter * spec.genesis.num_parameters


def _has_error_buffers(spec: RunSpec) -> bool:
    """Whether merges are sparse, so that a node stores what its contributions have left out."""
    return spec.sync.wire == "sparse" and not spec.sync.gossips


def _state_bytes_per_value(spec: RunSpec) -> int:
    """Counts a fragment's weights, and the outer momentum if the run stores one."""
    return (2 if spec.rounds.stores_momentum else 1) * VECTOR_BYTES_PER_PARAMETER


def _keeps_average(spec: RunSpec) -> bool:
    """Whether a node stores a running average of recent models, as only an endless run does."""
    return is_averaged(spec) and spec.end_tokens is None


def _buffers(spec: RunSpec) -> list[int]:
    """Returns the sizes of all states and error buffers that exist at the same time.

    A fragment that is being merged counts twice, because it has old and new buffers.
    """
    sizes = sorted((fragment.size for fragment in fragments_of(spec)), reverse=True)
    in_flight = sizes[: _num_in_flight(spec)]
    return [each for size in (*sizes, *in_flight) for each in _buffer_bytes(spec, size)]


def _is_paged(spec: RunSpec, num_bytes: int) -> bool:
    """Returns whether a buffer of this size becomes a scratch file when memory is short."""
    return scratch.IS_SUPPORTED and not spec.sync.gossips and scratch.is_large(num_bytes)


def _buffer_bytes(spec: RunSpec, num_values: int) -> list[int]:
    """Returns the size of a fragment's state, and of its error buffer if it has one."""
    errors = [num_values * VECTOR_BYTES_PER_PARAMETER] if _has_error_buffers(spec) else []
    return [num_values * _state_bytes_per_value(spec), *errors]


def _num_in_flight(spec: RunSpec) -> int:
    """Returns the most fragments that are being merged at the same time."""
    sync = spec.sync
    # On slow links, an adaptive round takes about half of the period.
    on_slow_links = math.ceil(sync.num_fragments / 2) if sync.adaptive else 0
    return max(sync.overlap_steps, on_slow_links)


def _snapshot_values(spec: RunSpec, sizes: list[int]) -> int:
    """Returns the number of values in the learner snapshots that wait for their merge.

    In an adaptive run, a slow member holds a snapshot of every fragment, and no node knows
    beforehand whether it will be slow.
    """
    if spec.sync.adaptive:
        return sum(sizes)
    return sum(sizes[: _num_in_flight(spec)]) if spec.sync.keep_in_flight else 0


def _payload_bytes(spec: RunSpec, num_values: int) -> int:
    """Returns the size of a merge in a large swarm, at the density that fast links may reach."""
    density = merge_density(spec.sync.density, spec.limits.max_contributors)
    if spec.sync.adaptive:
        density = max(density, DENSITY_MAX)
    return expected_bytes(num_values, spec.sync.wire, density)
