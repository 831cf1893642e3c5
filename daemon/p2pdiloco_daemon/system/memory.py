"""Reads the free memory of the host, a container or a GPU. All calls block."""

import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import psutil

from p2pdiloco.models.hardware.devices import best_traits
from p2pdiloco_daemon.system.cgroups import cgroups, text_of

MAC_FREE_SHARE = 2 / 3
"""The share of a Mac's memory that a run may use. Metal recommends it, and macOS and a browser take
about the rest."""

_SYSCTL_S = 3.0
_ROOT = Path("/")
_CGROUP_FILES = (
    ("memory.max", "memory.current", ""),
    ("memory.limit_in_bytes", "memory.usage_in_bytes", "total_"),
)
"""For cgroups v2 and v1: the limit, the usage, and the prefix of the keys in memory.stat."""


def free_host_bytes(root: Path = _ROOT) -> int:
    """Returns the free memory of the machine, or of our cgroups if they have less left.

    Reclaimable cache counts as free.
    """
    free = [max(psutil.virtual_memory().available, _free_on_mac(root))]
    for group in cgroups("memory", root):
        stat = _counters(group / "memory.stat")
        for limit, usage, prefix in _CGROUP_FILES:
            cache = stat.get(f"{prefix}active_file", 0) + stat.get(f"{prefix}inactive_file", 0)
            with suppress(ValueError):  # The file is missing, or says "max".
                free.append(int(text_of(group / limit)) - int(text_of(group / usage)) + cache)
    return max(0, min(free))


def _free_on_mac(root: Path) -> int:
    """Returns the free memory that macOS's `memory_pressure` reports, or 0 on other systems. psutil
    counts only free and inactive pages, which may be half of that."""
    if sys.platform == "darwin":
        with suppress(OSError, ValueError, subprocess.SubprocessError):
            command = [str(root / "usr/sbin/sysctl"), "-n", "kern.memorystatus_level"]
            percent = int(subprocess.check_output(command, timeout=_SYSCTL_S))
            return int(psutil.virtual_memory().total * percent / 100)
    return 0


def reclaimable_bytes() -> int:
    """Returns the memory that a run can get even if less is free. macOS compresses and swaps other
    programs to make room, whereas Linux would kill one."""
    return int(MAC_FREE_SHARE * total_host_bytes()) if sys.platform == "darwin" else 0


def system_makes_room(needed_bytes: int) -> bool:
    """Returns whether a run can get this much memory even if less is free."""
    return needed_bytes <= reclaimable_bytes()


def free_memory_bytes(device: str) -> int:
    """Returns the bytes that a device can still allocate.

    On a GPU, this creates a context for this process. For a device that reports no figure, the
    host's is returned.
    """
    if device == "cpu":
        return free_host_bytes()
    import torch

    from p2pdiloco.models.hardware.unified_memory import has_unified_memory

    if device.startswith("mps") and torch.mps.is_available():
        return min(free_host_bytes(), torch.mps.recommended_max_memory())
    module = torch.get_device_module(device)
    uses_host = best_traits(device).shares_host_memory or has_unified_memory(device)
    if uses_host or not hasattr(module, "mem_get_info"):
        return free_host_bytes()
    return int(module.mem_get_info(device)[0])


def container_limit_bytes(root: Path = _ROOT) -> int | None:
    """Returns the lowest memory limit of our cgroups, or None unless it is below the machine's."""
    texts = (
        text_of(group / files[0]) for group in cgroups("memory", root) for files in _CGROUP_FILES
    )
    limits = (int(text) for text in texts if text.strip().isdecimal())
    return min((each for each in limits if each < psutil.virtual_memory().total), default=None)


def total_host_bytes() -> int:
    """Returns the memory limit of the container, or else the machine's memory."""
    return container_limit_bytes() or psutil.virtual_memory().total


def count_oom_kills(root: Path = _ROOT) -> int:
    """Returns how many processes were killed for lack of memory, or 0 if that is unknown.

    The count is that of our cgroup if it has one, and otherwise the machine's.
    """
    names = ("memory.events", "memory.oom_control")
    paths = [group / name for group in cgroups("memory", root) for name in names]
    counters = map(_counters, [*paths, root / "proc/vmstat"])
    return next((each["oom_kill"] for each in counters if "oom_kill" in each), 0)


def _counters(path: Path) -> dict[str, int]:
    """Parses a kernel file whose lines each have a name and a number."""
    rows = (line.partition(" ") for line in text_of(path).splitlines())
    return {key: int(value) for key, _, value in rows if value.isdecimal()}
