"""Measures the learner's device, and has `p2pdiloco.models.memory.ladder` plan a fit for it.

`choose_fit` does that, also for the ranks of several devices and beside a rollout worker. It then
caps the process's memory, and explains the fit to the user with the help of `consequences`.
"""

import math
import time
from dataclasses import replace
from itertools import compress
from typing import NamedTuple

import torch
import torch.distributed as dist
from rich.filesize import decimal

from p2pdiloco.learn.mixed_precision import fastest_precision, measure_fastest_type
from p2pdiloco.models.hardware.accelerators import (
    avoid_fp16,
    limit_memory,
    limit_vram,
    prefer_type,
    row_of,
    traits_of,
)
from p2pdiloco.models.hardware.devices import TABLE, DeviceTraits, FloatType
from p2pdiloco.models.hardware.fused_attention import prepare_attention
from p2pdiloco.models.memory.config_sizes import config_sizes
from p2pdiloco.models.memory.fit import (
    RESERVED_VRAM_BYTES,
    USABLE_SHARE,
    Device,
    Fit,
    Preferences,
    host_embedding_bytes,
    learner_bytes,
    offloaded_bytes,
    stored_precision,
    tower_cache_bytes,
)
from p2pdiloco.models.memory.ladder import offloaded_fits, plan_fit, skips_16_bits, smallest_fit
from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.system.gpu_allocator import expand_segments
from p2pdiloco_daemon.system.sensors import free_host_bytes, free_memory_bytes, total_host_bytes
from p2pdiloco_daemon.training.learner.messages import Start
from p2pdiloco_daemon.training.memory.estimates import bytes_saved_by_sharding, daemon_bytes
from p2pdiloco_daemon.training.memory.worker_needs import plan_learner

KERNEL_BYTES = 500_000_000
"""The memory that a learner on a Mac may always use beyond its plan, for Metal's own buffers."""

_PRECISIONS: tuple[FloatType, ...] = ("float32", "fp16", "bf16")
"""The precisions in order of ability. A GPU that is fast in one can compute in all before it."""


class Choice(NamedTuple):
    """The fit with which a learner trains."""

    fit: Fit
    reason: str
    device: Device
    """The device as it was before the model was loaded."""


def choose_fit(
    spec: RunSpec,
    start: Start,
    prefix_tokens: int = 0,
    tree_tokens: int = 0,
    before: Device | None = None,
) -> Choice:
    """Measures the device, and returns the fit for this learner with the reason in words.

    Each earlier learner that ran out of memory makes the fit smaller. If an earlier learner
    overflowed fp16, this whole process avoids fp16. If the process holds the model already, the
    free memory is that of `before`, the device as it was without the model.

    The ranks of a group must call this together, each with its own device. All get the same fit.
    """
    avoid_fp16(start.avoids_fp16)
    allocator_warning = expand_segments(start.device)
    device = measure_device(spec, start.device, start.threads)
    if before:
        device = replace(device, free_bytes=before.free_bytes, host_bytes=before.host_bytes)
    host_bytes = 0 if start.host_ran_out else min(device.host_bytes, start.budget_bytes)
    device = replace(
        device, prefix_tokens=prefix_tokens, tree_tokens=tree_tokens, host_bytes=host_bytes
    )
    is_limited = device.traits.shares_host_memory and start.budget_bytes < device.free_bytes
    if is_limited:
        device = replace(device, free_bytes=start.budget_bytes)
    wanted = Preferences.model_validate_json(start.preferences)
    traits = prepare_attention(start.device, config_sizes(spec).head_size)
    device = replace(device, traits=traits)
    if start.more_devices:
        device = _weakest(device, start)
        fit = _plan_rank(spec, device, wanted, start)
        where = "each device"
    else:
        fit = _plan(spec, device, wanted, start)
        where = start.device
    _cap_memory(start, learner_bytes(spec, fit, device.traits), device.free_bytes)
    preface = "the model overflows fp16, so that is not used; " if start.avoids_fp16 else ""
    if allocator_warning:
        preface += f"{allocator_warning}; "
    if start.num_oom_kills:
        return Choice(fit, f"{preface}an earlier learner ran out of memory", device)
    free = f"{device.free_bytes / 1e9:.1f} GB"
    why = f"the memory limit leaves {free} for it" if is_limited else f"{free} were free on {where}"
    return Choice(fit, preface + why + consequences(spec, fit, wanted, device.traits), device)


def measure_device(spec: RunSpec, name: str, threads: int) -> Device:
    """Returns a device's free memory, fastest precision and traits, for planning a fit.

    A Mac's types are timed, and this process then loads and computes in the fastest.
    """
    assert spec.genesis
    choose_type(name)
    size = spec.genesis.num_parameters
    if spec.footprint:
        size += spec.footprint.num_frozen_parameters
    # This RAM is still free, but the daemon and the learner are about to take it.
    reserved_bytes = daemon_bytes(spec) + tower_cache_bytes(spec)
    reserved_bytes += host_embedding_bytes(spec, "4bit", traits_of(name))
    return Device(
        free_bytes=free_memory_bytes(name),
        # CPU time is used, so that the load from other programs does not sway the choice.
        fastest=fastest_precision(size, name, time.process_time),
        cpu_threads=threads if name == "cpu" else None,
        traits=traits_of(name),
        host_bytes=max(0, free_host_bytes() - reserved_bytes),
    )


def choose_type(device: str) -> None:
    """Times a Mac's types, and makes this process use the fastest. Other devices are not timed."""
    if device == "mps":
        prefer_type(device, measure_fastest_type(device, time.perf_counter))


def consequences(spec: RunSpec, fit: Fit, wanted: Preferences, traits: DeviceTraits) -> str:
    """Returns what the fit gives up, as the end of a sentence on the free memory, or else "".

    An example is ", so the base is quantized; 16 bits would need 9.1 GB".
    """
    if fit.offloads_activations:
        in_ram = decimal(offloaded_bytes(spec, fit, traits))
        resident = Fit(fit.precision, fit.micro_batch_size, gradient_checkpointing=True)
        if fit.num_streamed_layers:
            needed = learner_bytes(spec, replace(resident, offloads_activations=True), traits)
            needed += RESERVED_VRAM_BYTES
            faster = "keeping all layers on the GPU"
        else:
            needed = round(learner_bytes(spec, resident, traits) / USABLE_SHARE)
            faster = "keeping the activations on the GPU"
        held = f"up to {in_ram} are held in RAM"
        if fit.resident_budget:
            held += (
                f", with the activations of passes over {fit.resident_budget.num_tokens:,} tokens"
            )
        return f", so {held}; {faster} would need {decimal(needed)}"
    if fit.precision != "4bit" or wanted.precision or stored_precision(spec) == "4bit":
        return ""
    if skips_16_bits(traits):
        return f", so the base is quantized; this GPU has no fast attention in {traits.half}"
    half_fit = Fit(traits.half, micro_batch_size=1, gradient_checkpointing=True)
    half_bytes = learner_bytes(spec, half_fit, traits) / USABLE_SHARE
    needs = f"{half_bytes / 1e9:.1f} GB"
    for offloaded in offloaded_fits(spec, wanted.in_precision(traits.half), traits):
        on_gpu = learner_bytes(spec, offloaded, traits) / USABLE_SHARE
        on_host = offloaded_bytes(spec, offloaded, traits) / USABLE_SHARE
        needs += f", or {on_gpu / 1e9:.1f} GB and {on_host / 1e9:.1f} GB of RAM"
    return f", so the base is quantized; 16 bits would need {needs}"


def _cap_memory(start: Start, planned_bytes: int, free_bytes: int) -> None:
    """Limits the memory that this process takes on its device, but never to less than its plan.

    If an earlier learner ran out of memory, the plan may be too low, so no VRAM is reserved.
    """
    allowed_bytes = max(free_bytes, int(planned_bytes / USABLE_SHARE + KERNEL_BYTES))
    limit_memory(start.device, min(allowed_bytes, total_host_bytes()))
    if planned_bytes + RESERVED_VRAM_BYTES <= free_bytes and not start.num_oom_kills:
        limit_vram(start.device, RESERVED_VRAM_BYTES)


def _weakest(own: Device, start: Start) -> Device:
    """Returns a device with the least free memory and the fewest abilities among all ranks.

    Ranks on the CPU share the host's memory, so each counts only its part.
    """
    num_sharing = dist.get_world_size() if own.traits.shares_host_memory else 1
    own_precision = _PRECISIONS.index(own.fastest)
    own_row = TABLE.index(row_of(start.device))
    own_fused = [each in own.traits.fuses_attention for each in _PRECISIONS]
    # `TABLE` lists weaker devices later. The row is negated, so that the minimum is the weakest.
    least = torch.tensor([own.free_bytes // num_sharing, own_precision, -own_row, *own_fused])
    dist.all_reduce(least, dist.ReduceOp.MIN)
    free_bytes, precision, negated_row, *is_fused = least.tolist()
    traits = TABLE[-negated_row]
    if not traits.fuses_attention:  # The table names none, so the ranks' probes decide.
        traits = replace(traits, fuses_attention=tuple(compress(_PRECISIONS, is_fused)))
    if start.avoids_fp16:
        traits = traits.without_fp16()
    return replace(own, free_bytes=free_bytes, fastest=_PRECISIONS[precision], traits=traits)


def _plan_rank(spec: RunSpec, device: Device, wanted: Preferences, start: Start) -> Fit:
    """Plans the fit for one rank's part of the batch.

    In a sharded model, the memory that is saved because other ranks hold shards counts as free.
    """
    size = dist.get_world_size()
    host_bytes = torch.tensor(device.host_bytes // size)
    dist.all_reduce(host_bytes, dist.ReduceOp.MIN)  # Each rank has measured at another moment.
    device = replace(device, host_bytes=int(host_bytes))
    rank_batch_size = math.ceil(spec.inner.batch_size / size)
    inner = spec.inner.model_copy(update={"batch_size": rank_batch_size})
    if start.is_sharded:
        saved = bytes_saved_by_sharding(spec, smallest_fit(spec, wanted), size)
        device = replace(device, free_bytes=device.free_bytes + int(saved / USABLE_SHARE))
        # Without a token budget (see below), checkpointing would not fit a larger prefix tree.
        if not device.cpu_threads:
            device = replace(device, prefix_tokens=0, tree_tokens=0)
    fit = _plan(spec.model_copy(update={"inner": inner}), device, wanted, start)
    # Sharded ranks must all make the same number of passes, so they get no token budget.
    return fit.without_budgets() if start.is_sharded else fit


def _plan(spec: RunSpec, device: Device, wanted: Preferences, start: Start) -> Fit:
    """Plans the fit, and leaves room for a rollout worker that shares the device's memory."""
    # The earlier learners that ran out of memory are numbered from 0. Each had already tried
    # smaller passes, unless the kernel killed it or it held a shard.
    failures = set(range(start.num_oom_kills))
    have_shrunk = set() if start.is_sharded else failures.difference(start.system_kills)
    if start.worker:
        has_own_base = start.is_sharded
        history = start.num_oom_kills, have_shrunk
        return plan_learner(spec, device, wanted, start.worker, *history, has_own_base=has_own_base)
    return plan_fit(spec, device, wanted, start.num_oom_kills, have_shrunk)
