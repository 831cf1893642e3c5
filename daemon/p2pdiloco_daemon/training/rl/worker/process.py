"""Runs the rollout worker as a process with a base of its own, where no learner can share one.

That is so beside an attached script, and beside a sharded learner. The learner and this process
then each plan the memory for both. Whichever starts later counts the other twice, as memory in use
and in its plan, and so takes less than it could.

`worker` starts the process with the arguments `CONTROL_FD MEMORY_FD`.
"""

import os
import signal
import sys
from dataclasses import replace
from functools import partial
from pathlib import Path

import torch

from p2pdiloco.models.hardware.accelerators import (
    activate,
    avoid_fp16,
    free_unused_memory,
    limit_memory,
    traits_of,
)
from p2pdiloco.models.memory.fit import USABLE_SHARE, Preferences, product_type
from p2pdiloco.models.probes import overflows_fp16
from p2pdiloco.spec import RunSpec
from p2pdiloco.tasks.base import Task
from p2pdiloco_daemon.system.kernel import work_in_background
from p2pdiloco_daemon.system.libraries import keep_kernels_in, quiet_libraries
from p2pdiloco_daemon.system.processes.diagnostics import enable_stack_dumps
from p2pdiloco_daemon.training.learner.child.shared_device import SharedDevice
from p2pdiloco_daemon.training.learner.fitting import KERNEL_BYTES, measure_device
from p2pdiloco_daemon.training.memory.worker_needs import WorkerPlan, plan_learner, plan_worker
from p2pdiloco_daemon.training.rl.worker.assembly import Resources, run_worker
from p2pdiloco_daemon.training.rl.worker.loop import WorkerSocket
from p2pdiloco_daemon.training.rl.worker.messages import Noted, Start
from p2pdiloco_daemon.training.rollout_backends import TORCH


def main(control_fd: int, memory_fd: int) -> int:
    """Runs one worker, and returns the exit code."""
    # The daemon decides when its worker stops.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    for fd in (control_fd, memory_fd):
        os.set_inheritable(fd, False)
    quiet_libraries()
    device = SharedDevice()
    with device.released():
        code, words = run_worker(control_fd, memory_fd, device, own_resources, work_in_background)
    sys.stderr.write(words)
    return code


def own_resources(start: Start, task: Task, control: WorkerSocket) -> Resources:
    """Sets up this process for its device, and rules out fp16 if the model overflows that."""
    torch.set_num_threads(start.threads)
    keep_kernels_in(Path(start.directory))
    activate(start.device, is_exact=True)
    wanted = Preferences.model_validate_json(start.preferences)
    plan = partial(_plan, start, task.spec, wanted)
    new_policy = partial(task.policy, device=start.device)
    precision = plan(TORCH).precision
    if wanted.precision != "fp16" and product_type(precision, traits_of(start.device)) == "fp16":
        if overflows_fp16(new_policy(precision), precision):
            control.post(Noted("the model overflows fp16, so the rollout worker does without it"))
            avoid_fp16()
        free_unused_memory(start.device)
    return Resources(plan=plan, new_policy=new_policy)


def _plan(start: Start, spec: RunSpec, wanted: Preferences, backend: str) -> WorkerPlan:
    """Plans the worker's precision and cache, and limits this process to the planned memory."""
    device = measure_device(spec, start.device, start.threads)
    if device.traits.shares_host_memory:
        device = replace(device, free_bytes=min(device.free_bytes, start.budget_bytes))
    fit = plan_learner(spec, device, wanted, backend, has_own_base=True)
    plan = plan_worker(spec, device, fit, backend, has_own_base=True)
    # The limit lies above the plan, to allow for the allocator's waste and the device's buffers.
    limit_memory(start.device, int(plan.total_bytes / USABLE_SHARE) + KERNEL_BYTES)
    return plan


if __name__ == "__main__":
    enable_stack_dumps()
    sys.exit(main(int(sys.argv[1]), int(sys.argv[2])))
