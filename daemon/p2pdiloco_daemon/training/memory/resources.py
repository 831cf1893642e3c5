"""Checks that this machine has the memory and disk space that `estimates.py` predicts.

A failed check raises ShortageError, a UserError that states what is needed and what is free.

The module checks both a member's node and a bootstrap peer that follows the merges. For each, it
also decides how much spare memory is used as a write cache. Run as a child process, the module
measures a GPU's free memory.
"""

import asyncio
import logging
import sys
from collections.abc import Mapping
from dataclasses import dataclass, replace
from importlib.util import find_spec
from pathlib import Path
from types import NoneType

from rich.filesize import decimal

from p2pdiloco.errors import Obstacle, ShortageError, UserError, install_command
from p2pdiloco.models.hardware.devices import DeviceTraits, best_traits, hopeful_traits
from p2pdiloco.models.memory.capacity import Capacity, FreeMemory, MemoryEstimate, Shortage
from p2pdiloco.models.memory.config_sizes import config_sizes
from p2pdiloco.models.memory.fit import USABLE_SHARE, Device, Preferences, learner_bytes
from p2pdiloco.models.memory.ladder import (
    could_load_in_4bit,
    objection_to_offloading,
    objection_to_streaming,
    plan_fit,
    smallest_fit,
)
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.files import RunFiles
from p2pdiloco_daemon.storage.files import disk_access
from p2pdiloco_daemon.system import wsl
from p2pdiloco_daemon.system.disk import advice_for_space, free_disk_bytes
from p2pdiloco_daemon.system.processes.call import (
    ChildFailed,
    ChildFunction,
    Timeouts,
    call_in_child,
    serve,
)
from p2pdiloco_daemon.system.processes.forkserver import Forkserver
from p2pdiloco_daemon.system.sensors import (
    free_host_bytes,
    free_memory_bytes,
    reclaimable_bytes,
    system_makes_room,
)
from p2pdiloco_daemon.training.compute_options import ComputeOptions
from p2pdiloco_daemon.training.memory.estimates import (
    DAEMON_FIXED_BYTES,
    MOMENTS_BYTES_PER_PARAMETER,
    VECTOR_BYTES_PER_PARAMETER,
    WriteCache,
    daemon_bytes,
    disk_bytes,
    estimate_memory,
    evaluation_bytes,
    first_files,
    plan_write_cache,
    scratch_bytes,
)
from p2pdiloco_daemon.training.memory.worker_needs import beside_worker

FREE_GPU_BYTES = ChildFunction("p2pdiloco_daemon.training.memory.resources", str, NoneType, int)
"""Asks a child process for a GPU's free memory. In the daemon, a CUDA context would take hundreds
of megabytes for as long as the daemon runs."""

GPU_TIMEOUTS = Timeouts(total_s=120.0)

MAY_RUN_OUT = "this GPU lacks kernels that save memory, and may fail on the longest examples"
_OTHERS_SLOW_DOWN = "only %s of memory are free, so other programs may slow down"

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class ProbeRequest:
    """The learner's devices, and the size of the model's attention heads."""

    devices: tuple[str, ...]
    head_size: int


DEVICE_PROBE = ChildFunction(
    "p2pdiloco_daemon.training.memory.device_probe", ProbeRequest, NoneType, DeviceTraits
)


def memory_to_join(
    spec: RunSpec, options: ComputeOptions, traits: DeviceTraits | None = None
) -> MemoryEstimate:
    """Estimates the memory of a node with these options, including its rollout worker."""
    return estimate_memory(
        spec, _devices(options), options.preferences, options.shard, options.worker(spec), traits
    )


def capacity_of(options: ComputeOptions, free: FreeMemory) -> Capacity:
    """Returns what a node with these options can train, if its device is the best of its kind."""
    best = hopeful_traits(options.device)
    return Capacity(
        estimate=lambda spec, traits: memory_to_join(spec, options, traits),
        free=free,
        traits=best,
        hopeful_traits=best,
    )


def gpus_of(options: ComputeOptions) -> list[str]:
    """Returns those of the learner's devices that have memory of their own."""
    return [each for each in _devices(options) if not best_traits(each).shares_host_memory]


def free_memory(gpu_bytes: Mapping[str, int], limit_bytes: int | None = None) -> FreeMemory:
    """Returns the memory that a node may use, given that of its GPUs. The call blocks."""
    return FreeMemory(
        # The estimates include the daemon's fixed memory, which this process has already taken.
        host_bytes=free_host_bytes() + DAEMON_FIXED_BYTES,
        gpu_bytes=gpu_bytes,
        reclaimable_bytes=reclaimable_bytes(),
        limit_bytes=limit_bytes,
    )


async def require_resources_to_join(
    spec: RunSpec,
    options: ComputeOptions,
    directory: Path,
    forkserver: Forkserver | None = None,
    free: FreeMemory | None = None,
) -> int:
    """Checks each GPU, the host's memory, and a new node's disk, and logs the figures.

    Returns the least RAM that the learner needs for what does not fit its GPU. If the model is
    loaded already, `free` must be the memory that was free before.
    """
    if free is None:
        gpu_bytes = {gpu: await free_gpu_bytes(gpu) for gpu in gpus_of(options)}
        free = await asyncio.to_thread(free_memory, gpu_bytes)
    capacity = await _probed(capacity_of(options, free), spec, options, forkserver)
    shortage = capacity.shortage(spec)
    if shortage:
        ways = ", ".join(ways_to_fit(spec, options, capacity.traits, shortage))
        problem = f"{shortage_text(shortage)}; {ways}, or join from a larger machine"
        length = await asyncio.to_thread(capacity.length_max, spec)
        if length:
            problem += f". A run that its owner starts with --max-length {length} would fit"
        problem += why_not_in_ram(spec, options, capacity.traits, shortage)
        if not capacity.admits(spec):
            raise ShortageError(problem, "free_memory")
        logger.warning("%s: %s", MAY_RUN_OUT, problem)
    else:
        _log_memory(capacity, spec)
    figures = await asyncio.to_thread(_require_disk, spec, directory)
    if figures:
        logger.info("%s", figures)
    return 0 if shortage else capacity.needs(spec).offloaded_bytes


async def _probed(
    capacity: Capacity, spec: RunSpec, options: ComputeOptions, forkserver: Forkserver | None
) -> Capacity:
    """Returns `capacity` with the GPU's real traits, such as its fast types, instead of the best.

    The probe takes seconds, so it is skipped if the run would fit a device without any fast kernel,
    and without offloading.
    """
    if options.attach or options.device == "cpu" or spec.footprint is None:
        return capacity
    slowest = replace(capacity.traits, precision="float32", fuses_attention=())
    cases = (capacity, replace(capacity, traits=slowest))
    if not any(each.shortage(spec) or each.needs(spec).offloaded_bytes for each in cases):
        return capacity
    request = ProbeRequest(_devices(options), config_sizes(spec).head_size)
    try:
        traits = await call_in_child(DEVICE_PROBE, request, GPU_TIMEOUTS, forkserver=forkserver)
    except ChildFailed as error:
        logger.warning(
            "the memory estimate may be low: probing %s failed (%s)", options.device, error
        )
        return capacity
    return replace(capacity, traits=traits)


def _log_memory(capacity: Capacity, spec: RunSpec) -> None:
    """Logs the needs of a node that has no shortage, and warns if memory may still get tight."""
    free = capacity.free
    needs = capacity.needs(spec)
    how = f" with {needs.savings}" if needs.savings else ""
    gpus = {} if capacity.traits.shares_host_memory else free.gpu_bytes
    for gpu, on_gpu in gpus.items():
        logger.info("%s", _figures(f"memory on {gpu}{how}", needs.gpu_bytes, on_gpu))
    logger.info("%s", _figures(f"memory{how}", needs.host_bytes, free.host_bytes))
    if needs.host_bytes > free.host_bytes:
        logger.warning(_OTHERS_SLOW_DOWN, decimal(free.host_bytes))


def shortage_text(shortage: Shortage) -> str:
    """Says in a sentence how much memory is needed, and how much there is."""
    if shortage.kind == "limit":
        needed = decimal(shortage.needed_bytes)
        limit = decimal(shortage.free_bytes)
        return f"this run needs about {needed} of memory, and the limit is {limit}"
    where = f" on {shortage.gpu}" if shortage.gpu else ""
    how = f" with {shortage.savings}" if shortage.savings else ""
    return _figures(f"memory{where}{how}", shortage.needed_bytes, shortage.free_bytes)


def why_not_in_ram(
    spec: RunSpec, options: ComputeOptions, traits: DeviceTraits, shortage: Shortage
) -> str:
    """Returns a sentence to append to a GPU's shortage, if RAM cannot make up for it."""
    if shortage.kind != "gpu":
        return ""
    wanted = beside_worker(options.preferences) if options.worker(spec) else options.preferences
    objection = objection_to_offloading(spec, wanted, traits)
    if objection:
        return f". Nothing can be offloaded to RAM, because {objection}"
    objection = objection_to_streaming(spec, wanted, traits)
    return f". Layers cannot be streamed from RAM, because {objection}" if objection else ""


def write_cache_to_join(
    spec: RunSpec,
    options: ComputeOptions,
    limit_bytes: int | None,
    threads: int = 1,
    offloaded_bytes: int = 0,
    free: FreeMemory | None = None,
) -> WriteCache:
    """Sizes a member's write cache from the memory that is free and within the limit.

    A learner on the CPU keeps room for its fastest fit. Any other learner keeps room for the
    optimizer moments that it saves, and for its `offloaded_bytes`. `require_resources_to_join`
    explains `free`. The call blocks.
    """
    assert spec.genesis
    needs = memory_to_join(spec, options)
    wanted = options.preferences
    # The fit is the learner's precision and batching. With unlimited memory it is the fastest.
    fastest = plan_fit(spec, Device(sys.maxsize, cpu_threads=threads), wanted)
    room = learner_bytes(spec, fastest) - learner_bytes(spec, smallest_fit(spec, wanted))
    room *= needs.num_ranks_on_host
    if not needs.num_ranks_on_host:
        room = MOMENTS_BYTES_PER_PARAMETER * spec.genesis.num_parameters
        room += round(offloaded_bytes / USABLE_SHARE)
    host_bytes = (free or free_memory({})).host_bytes
    allowed = host_bytes if limit_bytes is None else min(host_bytes, limit_bytes)
    return _write_cache(spec, max(0, allowed - needs.host_bytes - room))


def write_cache_to_follow(spec: RunSpec, evaluates: bool) -> WriteCache:
    """Sizes the write cache of a node that follows the merges without a learner. The call blocks.

    If the node evaluates, room is left for the evaluation and for four copies of the weights, one
    of which is their running average.
    """
    assert spec.genesis
    weights = VECTOR_BYTES_PER_PARAMETER * spec.genesis.num_parameters
    evaluation = evaluation_bytes(spec) + 4 * weights if evaluates else 0
    return _write_cache(spec, max(0, free_host_bytes() - daemon_bytes(spec) - evaluation))


def _write_cache(spec: RunSpec, spare_bytes: int) -> WriteCache:
    cache = plan_write_cache(spec, spare_bytes)
    if not cache.keeps_budget:
        logger.warning(
            "memory is short, so every merge is written to the disk%s, which may take far more "
            "than the write budget; %s more of free memory would avoid that",
            "" if cache.holds_states else f" with {decimal(scratch_bytes(spec))} of scratch files",
            decimal(round(plan_write_cache(spec).num_bytes / USABLE_SHARE - spare_bytes)),
        )
    return cache


def require_resources_to_follow(
    spec: RunSpec, directory: Path, free: FreeMemory | None = None
) -> None:
    """Checks a bootstrap peer's memory and disk. It uses a member's estimates, which are higher.

    `require_resources_to_join` explains `free`. The call blocks.
    """
    host_bytes = (free or free_memory({})).host_bytes - DAEMON_FIXED_BYTES
    _require_host_memory(daemon_bytes(spec), host_bytes)
    _require_disk(spec, directory)


def _figures(what: str, needed: int, free: int) -> str:
    return f"this run needs about {decimal(needed)} of {what}, and {decimal(free)} are free"


def _require(
    what: str, needed: int, free: int, advice: str = "", obstacle: Obstacle = "free_memory"
) -> str:
    """Returns a sentence with both figures, or raises ShortageError if too little is free."""
    figures = _figures(what, needed, free)
    if needed > free:
        raise ShortageError(f"{figures}; {advice}" if advice else figures, obstacle)
    return figures


def _require_host_memory(needed: int, free: int) -> None:
    """Like `_require`, but only warns where the system can make room, as macOS does."""
    if free < needed and system_makes_room(needed):
        logger.warning(_OTHERS_SLOW_DOWN, decimal(free))
    else:
        _require("memory", needed, free, wsl.MORE_MEMORY if wsl.is_wsl() else "")


def _require_disk(spec: RunSpec, directory: Path) -> str | None:
    """Checks the disk space and returns the figures. A node that has stored a model is exempt."""
    directory = directory.absolute()
    with disk_access(directory):
        if any(directory.glob("fragments/*/*.snapshot")):
            return None
        lacking = RunFiles.in_directory(directory).lacking_bytes(first_files(spec))
        free = free_disk_bytes(directory)
    advice = f"{advice_for_space()} or choose another --dir"
    return _require(f"disk space in {directory}", disk_bytes(spec) + lacking, free, advice, "disk")


def _devices(options: ComputeOptions) -> tuple[str, ...]:
    """Returns the learner's devices. A node has none if a user's script is its learner."""
    return () if options.attach else (options.device, *options.more_devices)


def ways_to_fit(
    spec: RunSpec, options: ComputeOptions, traits: DeviceTraits, shortage: Shortage
) -> list[str]:
    """Returns the ways in which the user could make this run fit into memory."""
    wanted = options.preferences
    ways = ["raise --memory" if shortage.kind == "limit" else "close other programs"]
    if shortage.kind == "host" and wsl.is_wsl():
        ways.insert(0, wsl.MORE_MEMORY)
    if not options.attach:
        if options.more_devices and not options.shard and wanted.precision != "4bit":
            ways.insert(0, "add --shard")
        unfixed = Preferences(may_quantize=wanted.may_quantize)
        least = learner_bytes(spec, smallest_fit(spec, unfixed, traits), traits)
        if least < learner_bytes(spec, smallest_fit(spec, wanted, traits), traits):
            ways.append(
                "let the node choose --precision, --micro-batch and --gradient-checkpointing"
            )
        if spec.adapter and not spec.rl and find_spec("bitsandbytes") is None:
            ways.append(f"let it quantize the base ({install_command('bitsandbytes')})")
    if could_load_in_4bit(spec):
        ways.append("have the owner start the run with --set rl.load_in_4bit=true (QLoRA)")
    if spec.traits.rolls_out:
        ways.append("have the owner start it with a shorter --max-length")
    return ways


async def free_gpu_bytes(device: str) -> int:
    """Returns a GPU's free memory. Raises UserError if the GPU does not work."""
    try:
        return await call_in_child(FREE_GPU_BYTES, device, GPU_TIMEOUTS)
    except ChildFailed as error:
        raise UserError(
            f"{device} does not work ({error}); check its driver, or choose another --device"
        ) from error


def _ask_gpu(device: str) -> int:
    """Returns the GPU's free memory, after a test multiplication under ROCm.

    ROCm also lists GPUs for which it has no kernels. On those, the multiplication fails or crashes.
    """
    import torch

    free = free_memory_bytes(device)
    if torch.version.hip:
        ones = torch.ones(8, 8, device=device)
        (ones @ ones).sum().item()
    return free


if __name__ == "__main__":
    serve(FREE_GPU_BYTES, lambda device, _: _ask_gpu(device))
