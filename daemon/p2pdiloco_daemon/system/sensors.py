"""Reads cores, memory in use and the battery. All calls block."""

import math
import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import psutil

from p2pdiloco.limits.settings import Machine
from p2pdiloco_daemon.system.cgroups import cgroups, text_of
from p2pdiloco_daemon.system.memory import total_host_bytes

_ROOT = Path("/")
_QUOTA_FILES = (("cpu.max",), ("cpu.cfs_quota_us", "cpu.cfs_period_us"))
"""For cgroups v2 and v1: the files that hold the quota and its period."""


def this_machine() -> Machine:
    """Returns this machine's total memory and usable cores."""
    return Machine(total_host_bytes(), usable_cores())


def usable_cores(root: Path = _ROOT) -> int:
    """Counts the physical cores that the affinity and the quotas of our cgroups allow."""
    cores = [psutil.cpu_count(logical=False) or os.cpu_count() or 1, *_quotas(root)]
    if hasattr(os, "sched_getaffinity"):
        cores.append(len({_core_of(cpu, root) for cpu in os.sched_getaffinity(0)}))
    return max(1, math.floor(min(cores)))


def tree_bytes(pid: int | None = None) -> int:
    """Returns the memory of a process and its descendants. On Linux, shared pages count
    once (PSS)."""
    leader = psutil.Process(pid)
    total = 0
    for process in (leader, *leader.children(recursive=True)):
        with suppress(psutil.Error):  # it has just ended
            total += process.memory_full_info().pss if psutil.LINUX else process.memory_info().rss
    return total


def is_on_battery() -> bool | None:
    """Returns None if there is no battery, or the system does not say."""
    with suppress(OSError, ValueError, AttributeError, NotImplementedError):
        battery = psutil.sensors_battery()
        if battery and battery.power_plugged is not None:
            return not battery.power_plugged
    return None


def _core_of(cpu: int, root: Path) -> str:
    """Returns a key that all hardware threads of a core share."""
    siblings = root / f"sys/devices/system/cpu/cpu{cpu}/topology/thread_siblings_list"
    return text_of(siblings) or str(cpu)


def _quotas(root: Path) -> Iterator[float]:
    """Yields the quotas, in cores, of our cgroup and its ancestors."""
    for group in cgroups("cpu", root):
        for files in _QUOTA_FILES:
            words = " ".join(text_of(group / file) for file in files).split()
            if len(words) == 2 and all(map(str.isdecimal, words)):  # else "max" or -1
                yield int(words[0]) / int(words[1])
