"""Reads the free memory of the host, a container or a GPU. All calls block."""

from contextlib import suppress
from pathlib import Path

import psutil

from p2pdiloco.models.devices import best_traits
from p2pdiloco_daemon.system.cgroups import cgroups, text_of

_ROOT = Path("/")
_CGROUP_FILES = (
    ("memory.max", "memory.current", ""),
    ("memory.limit_in_bytes", "memory.usage_in_bytes", "total_"),
)
"""For cgroups v2 and v1: the limit, the usage, and the prefix of the keys in memory.stat."""


def free_host_bytes(root: Path = _ROOT) -> int:
    """The least that the machine and our cgroups have left. Reclaimable cache counts as free."""
    free = [psutil.virtual_memory().available]
    for group in cgroups("memory", root):
        stat = _counters(group / "memory.stat")
        for limit, usage, prefix in _CGROUP_FILES:
            cache = stat.get(f"{prefix}active_file", 0) + stat.get(f"{prefix}inactive_file", 0)
            with suppress(ValueError):  # the file is missing, or says "max"
                free.append(int(text_of(group / limit)) - int(text_of(group / usage)) + cache)
    return max(0, min(free))


def free_memory_bytes(device: str) -> int:
    """The bytes that a device can still allocate. On a card it creates a context for this process.
    The host's figure stands in for that of a device that tells none."""
    if best_traits(device).shares_host_memory:
        return free_host_bytes()
    import torch

    module = torch.get_device_module(device)
    if not hasattr(module, "mem_get_info"):
        return free_host_bytes()
    return int(module.mem_get_info(device)[0])


def container_limit_bytes(root: Path = _ROOT) -> int | None:
    """The lowest limit of our cgroups, if it is below the machine's memory."""
    texts = (
        text_of(group / files[0]) for group in cgroups("memory", root) for files in _CGROUP_FILES
    )
    limits = (int(text) for text in texts if text.strip().isdecimal())
    return min((each for each in limits if each < psutil.virtual_memory().total), default=None)


def total_host_bytes() -> int:
    """The memory of the container, or else of the machine."""
    return container_limit_bytes() or psutil.virtual_memory().total


def count_oom_kills(root: Path = _ROOT) -> int:
    """Processes killed for lack of memory in our cgroup, else on the machine; 0 if unknown."""
    names = ("memory.events", "memory.oom_control")
    paths = [group / name for group in cgroups("memory", root) for name in names]
    counters = map(_counters, [*paths, root / "proc/vmstat"])
    return next((each["oom_kill"] for each in counters if "oom_kill" in each), 0)


def _counters(path: Path) -> dict[str, int]:
    rows = (line.partition(" ") for line in text_of(path).splitlines())
    return {key: int(value) for key, _, value in rows if value.isdecimal()}
