"""Measures the learner's device for `p2pdiloco.models.fit`."""

import math
import time
from dataclasses import replace

import torch
import torch.distributed as dist

from p2pdiloco.learn.inner_loop import bf16_is_faster
from p2pdiloco.models.fit import USABLE_SHARE, Device, Fit, Preferences, plan_fit, smallest_fit
from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.learner.messages import Start
from p2pdiloco_daemon.limits.estimates import bytes_saved_by_sharding
from p2pdiloco_daemon.system.memory import free_memory_bytes


def choose_fit(spec: RunSpec, start: Start) -> tuple[Fit, str]:
    """Returns how this learner computes, and why. Each earlier OOM kill makes it use less.

    The ranks of a group call it together, each with its own device, and get the same fit.
    """
    assert spec.genesis
    frozen = spec.footprint.num_frozen_parameters if spec.footprint else 0
    on_cpu = torch.device(start.device).type == "cpu"
    clock = time.process_time if on_cpu else time.perf_counter  # other programs must not decide
    free_bytes = free_memory_bytes(start.device)
    is_limited = start.budget_bytes < free_bytes and not start.device.startswith("cuda")
    device = Device(
        free_bytes=start.budget_bytes if is_limited else free_bytes,
        bf16_is_faster=bf16_is_faster(spec.genesis.num_parameters + frozen, start.device, clock),
        cpu_threads=start.threads if on_cpu else None,
    )
    wanted = Preferences.model_validate_json(start.preferences)
    if start.more_devices:
        device = _weakest(device)
        fit, where = _plan_rank(spec, device, wanted, start), "each device"
    else:
        fit, where = plan_fit(spec, device, wanted, start.num_oom_kills), start.device
    if start.num_oom_kills:
        return fit, "the system ended the last learner for lack of memory"
    if is_limited:
        return fit, f"the memory limit leaves {device.free_bytes / 1e9:.1f} GB for it"
    return fit, f"{device.free_bytes / 1e9:.1f} GB were free on {where}"


def _weakest(own: Device) -> Device:
    """Returns the least memory and bf16 support of all ranks. Ranks on the CPU share one memory."""
    num_sharing = 1 if own.cpu_threads is None else dist.get_world_size()
    least = torch.tensor([own.free_bytes // num_sharing, own.bf16_is_faster])
    dist.all_reduce(least, dist.ReduceOp.MIN)
    return Device(int(least[0]), bool(least[1]), own.cpu_threads)


def _plan_rank(spec: RunSpec, device: Device, wanted: Preferences, start: Start) -> Fit:
    """Plans for a rank's share of the batch. What other ranks hold counts as more free memory."""
    size = dist.get_world_size()
    share = spec.inner.model_copy(update={"batch_size": math.ceil(spec.inner.batch_size / size)})
    if start.is_sharded:
        saved = bytes_saved_by_sharding(spec, smallest_fit(spec, wanted), size)
        device = replace(device, free_bytes=device.free_bytes + int(saved / USABLE_SHARE))
    return plan_fit(spec.model_copy(update={"inner": share}), device, wanted, start.num_oom_kills)
