"""Measures the learner's device, so that `p2pdiloco.models.fit` can plan for it."""

import time

import torch

from p2pdiloco.learn.inner_loop import bf16_is_faster
from p2pdiloco.models.fit import Device, Fit, Preferences, plan_fit
from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.learner.messages import Start
from p2pdiloco_daemon.memory import free_memory_bytes


def choose_fit(spec: RunSpec, start: Start) -> tuple[Fit, str]:
    """Returns how this learner computes, and why. Each earlier OOM kill makes it use less."""
    assert spec.genesis
    frozen = spec.footprint.num_frozen_parameters if spec.footprint else 0
    on_cpu = torch.device(start.device).type == "cpu"
    clock = time.process_time if on_cpu else time.perf_counter  # other programs must not decide
    device = Device(
        free_bytes=free_memory_bytes(start.device),
        bf16_is_faster=bf16_is_faster(spec.genesis.num_parameters + frozen, start.device, clock),
        cpu_threads=start.threads if on_cpu else None,
    )
    wanted = Preferences.model_validate_json(start.preferences)
    fit = plan_fit(spec, device, wanted, start.num_oom_kills)
    if start.num_oom_kills:
        return fit, "the system ended the last learner for lack of memory"
    return fit, f"{device.free_bytes / 1e9:.1f} GB were free on {start.device}"
