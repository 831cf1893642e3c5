"""Decides whether a machine can train a run, and up to which length of an example.

A machine can train a run if its free memory holds a node with one of the learner's fits. A GPU that
is too small needs RAM for what the learner offloads. This test may use all free memory. A margin is
kept only where there is a choice: when `plan_fit` picks a faster fit, and when
`Capacity.length_max` picks a length.

A learner has one *rank* on each of its devices, and the *host* is the CPU with its RAM.

The owner's check, the list of who can join and a node's admission all ask `Capacity`. The learner
falls back to the same fits, so it has a plan wherever they find no shortage.
"""

import math
from bisect import bisect_left
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from typing import Literal

from p2pdiloco.models.hardware.devices import DeviceTraits
from p2pdiloco.models.memory.fit import USABLE_SHARE, leaves_spare
from p2pdiloco.spec import RunSpec

LENGTH_STEP = 64
"""A length that memory limits is rounded down to a multiple of this. A shorter one would hardly
hold a question with its answer."""


@dataclass(frozen=True, slots=True)
class MemoryEstimate:
    """The memory of a node whose learner takes its smallest fit."""

    rank_bytes: int
    """The memory of one rank, on its device."""
    other_bytes: int
    """The memory that the host needs, wherever the ranks run."""
    num_ranks_on_host: int
    worker_bytes: int = 0
    """The memory of a rollout worker that shares the first device."""
    unquantized: MemoryEstimate | None = None
    """The estimate for a 16-bit base, if these figures are for the node's fallback to 4 bits."""
    offloading: tuple[MemoryEstimate, ...] = ()
    """The estimates for the fits that move ever more from the GPU to RAM."""
    offloaded_bytes: int = 0
    """The part of `other_bytes` that such a fit has moved."""
    num_streamed_layers: int = 0

    def given(self, gpu_bytes: float = math.inf, host_bytes: float = math.inf) -> MemoryEstimate:
        """Returns the estimate that applies on a machine with this much free memory.

        That is the unquantized estimate if it fits. Otherwise it is the one that offloads the least
        among those that the GPU holds, or else the smallest. Without arguments, it is always the
        unquantized one.
        """
        plain = self.unquantized or self
        if leaves_spare(plain.gpu_bytes, gpu_bytes) and leaves_spare(plain.host_bytes, host_bytes):
            return plain
        estimates = (self, *self.offloading)
        return next((each for each in estimates if each.gpu_bytes <= gpu_bytes), estimates[-1])

    @property
    def savings(self) -> str:
        """The means by which the node saves memory, in words, or an empty string."""
        means = ["a 4-bit base"] if self.unquantized else []
        if self.num_streamed_layers:
            means.append(f"{self.num_streamed_layers} of the layers streamed from RAM")
        elif self.offloaded_bytes:
            means.append("activations offloaded to RAM")
        return " and ".join(means)

    @property
    def host_bytes(self) -> int:
        """The memory on the host, including the ranks and the worker if they run there."""
        ranks = self.num_ranks_on_host * self.rank_bytes
        return self.other_bytes + (ranks + self.worker_bytes if self.num_ranks_on_host else 0)

    @property
    def host_bytes_min(self) -> int:
        """The lower `host_bytes` of the two precisions, which the user's limit must allow."""
        return min(self.host_bytes, self.given().host_bytes)

    @property
    def gpu_bytes(self) -> int:
        """The bytes on the fullest GPU. The ranks are either all on GPUs or all on the host."""
        return 0 if self.num_ranks_on_host else self.rank_bytes + self.worker_bytes


@dataclass(frozen=True, slots=True, kw_only=True)
class FreeMemory:
    """The memory that a node may use on a machine."""

    host_bytes: int
    gpu_bytes: Mapping[str, int] = field(default_factory=dict)
    """The free memory of each of the learner's GPUs that has memory of its own."""
    reclaimable_bytes: int = 0
    """The host memory that the system provides even if less is free, as macOS does."""
    limit_bytes: int | None = None
    """The user's limit on the host memory."""


@dataclass(frozen=True, slots=True)
class Shortage:
    """The memory that a machine lacks for a run."""

    kind: Literal["gpu", "host", "limit"]
    needed_bytes: int
    free_bytes: int
    savings: str
    """The `MemoryEstimate.savings` that the need already allows for."""
    gpu: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Capacity:
    """What one machine can train, with the options that its user has given."""

    estimate: Callable[[RunSpec, DeviceTraits], MemoryEstimate]
    """Estimates the memory of a node with those options."""
    free: FreeMemory
    traits: DeviceTraits
    """The traits by which the learner will plan, with the result of its attention probe."""
    hopeful_traits: DeviceTraits
    """The traits of the most capable device of this kind, by which `admits` judges in doubt."""

    def needs(self, spec: RunSpec) -> MemoryEstimate:
        """Returns the node's needs, with only those savings that it must fall back to here.

        With RAM to spare, its learner may rather offload activations than quantize the base.
        """
        estimate = self.estimate(spec, self.traits)
        if self.free.gpu_bytes and estimate.gpu_bytes:
            return estimate.given(gpu_bytes=min(self.free.gpu_bytes.values()))
        return estimate.given(host_bytes=self.free.host_bytes)

    def shortage(self, spec: RunSpec) -> Shortage | None:
        """Returns what the machine lacks for the run's longest example, or None if that fits."""
        free = self.free
        needs = self.needs(spec)
        for gpu, free_bytes in free.gpu_bytes.items():
            if needs.gpu_bytes > free_bytes:
                return Shortage("gpu", needs.gpu_bytes, free_bytes, needs.savings, gpu)
        if needs.host_bytes > max(free.host_bytes, free.reclaimable_bytes):
            return Shortage("host", needs.host_bytes, free.host_bytes, needs.savings)
        if free.limit_bytes:
            least_bytes = self.estimate(spec, self.traits).host_bytes_min
            if needs.offloaded_bytes:
                least_bytes = needs.host_bytes
            if least_bytes > free.limit_bytes:
                return Shortage("limit", least_bytes, free.limit_bytes, needs.savings)
        return None

    def admits(self, spec: RunSpec) -> bool:
        """Returns whether a node may start.

        A shortage that is due only to the device's kernels deserves a warning, but keeps nobody
        out, because the table of devices may underrate a GPU.
        """
        best = self.hopeful_traits
        if self.traits.shares_host_memory:  # An integrated GPU gains nothing by offloading.
            best = replace(best, shares_host_memory=True)
        at_best = replace(self, traits=best)
        return self.shortage(spec) is None or at_best.shortage(spec) is None

    def length_max(self, spec: RunSpec, wanted: int | None = None) -> int | None:
        """Returns the longest `data.sequence_length`, up to `wanted`, that the machine can train.

        `wanted` defaults to the run's longest example. The result leaves a part of the memory for
        activations spare, so it still fits when a little less is free. It is None if no length
        fits, or if the run has no length to choose.
        """
        if not has_adjustable_length(spec):
            return None
        wanted = wanted or longest_sequence(spec)

        def is_too_long(length: int) -> bool:
            with_spare = math.ceil(length / USABLE_SHARE)
            return self.shortage(with_length(spec, with_spare)) is not None

        if not is_too_long(wanted):
            return wanted
        lengths = range(LENGTH_STEP, wanted, LENGTH_STEP)
        num_fitting = bisect_left(lengths, True, key=is_too_long)
        return lengths[num_fitting - 1] if num_fitting else None


def has_adjustable_length(spec: RunSpec) -> bool:
    """Returns whether a shorter `data.sequence_length` alone would make the run need less memory.

    In RL, the length of the answers would have to change with it.
    """
    return bool(spec.footprint) and spec.traits.has_sequences and not spec.traits.rolls_out


def longest_sequence(spec: RunSpec) -> int:
    """Returns the tokens of the longest sequence in the run's data."""
    assert spec.footprint
    length = math.ceil(spec.footprint.example_tokens_max / spec.traits.num_sequences)
    return min(length, spec.data.sequence_length)


def with_length(spec: RunSpec, length: int) -> RunSpec:
    """Returns a draft with this `data.sequence_length`, or a run whose examples are that long."""
    data = spec.data.model_copy(update={"sequence_length": length})
    genesis = spec.genesis
    if not (genesis and spec.footprint):
        return spec.model_copy(update={"data": data})
    example_tokens = length * spec.traits.num_sequences
    footprint = spec.footprint.model_copy(update={"example_tokens_max": example_tokens})
    manifest = genesis.manifest.model_copy(update={"footprint": footprint})
    genesis = genesis.model_copy(update={"manifest": manifest})
    return spec.model_copy(update={"data": data, "genesis": genesis})
