"""Reads what this machine has: memory, cores, GPUs and a battery. All calls block.

In a container, the limits of our cgroups count, whether they are of v2 or of v1.
"""

import math
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Literal

import psutil

from p2pdiloco.limits.settings import Machine
from p2pdiloco.models.hardware.devices import best_traits
from p2pdiloco_bootstrap.children import process_tree
from p2pdiloco_daemon.system import wsl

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

_QUOTA_FILES = (("cpu.max",), ("cpu.cfs_quota_us", "cpu.cfs_period_us"))
"""For cgroups v2 and v1: the files that hold the quota and its period."""

Maker = Literal["NVIDIA", "AMD", "Intel"]

AMD_MEMORY_BYTES_MIN = 3 << 30
"""The least memory of a discrete AMD GPU. An integrated GPU reserves less than this, and one that
is worth training on has more."""

_MAKERS: dict[str, Maker] = {"0x10de": "NVIDIA", "0x1002": "AMD", "0x8086": "Intel"}
_DISPLAY_CLASS = "0x03"
_INTEL_BUILT_IN = "0000:00:02."
"""The PCI address of Intel's integrated GPUs."""
_NVIDIA_DRIVER_FILES = ("dev/nvidia0", "usr/lib/wsl/lib/nvidia-smi")
_CARD_NAMES: dict[Maker, str] = {
    "AMD": r"Radeon\S* (RX \d{3}|(AI )?PRO )",
    "Intel": r"Arc\S* (Pro )?[AB]\d",
}
"""Patterns for the names that Windows gives discrete GPUs. Integrated ones have names such as
"Radeon 780M" or "Arc 140V" instead."""


def free_host_bytes(root: Path = _ROOT) -> int:
    """Returns the free memory of the machine, or of our cgroups if they have less left.

    Reclaimable cache counts as free.
    """
    free = [max(psutil.virtual_memory().available, _free_on_mac(root))]
    for group in _cgroups("memory", root):
        stat = _counters(group / "memory.stat")
        for limit, usage, prefix in _CGROUP_FILES:
            cache = stat.get(f"{prefix}active_file", 0) + stat.get(f"{prefix}inactive_file", 0)
            with suppress(ValueError):  # The file is missing, or says "max".
                free.append(int(_text_of(group / limit)) - int(_text_of(group / usage)) + cache)
    return max(0, min(free))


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

    from p2pdiloco.models.hardware.accelerators import has_unified_memory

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
        _text_of(group / files[0]) for group in _cgroups("memory", root) for files in _CGROUP_FILES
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
    paths = [group / name for group in _cgroups("memory", root) for name in names]
    counters = map(_counters, [*paths, root / "proc/vmstat"])
    return next((each["oom_kill"] for each in counters if "oom_kill" in each), 0)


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
    total = 0
    for process in process_tree(pid):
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


def card_makers(root: Path = _ROOT) -> list[Maker]:
    """Returns the makers of this machine's discrete GPUs."""
    makers = {_card_maker(each) for each in root.glob("sys/bus/pci/devices/*")}
    # WSL shows no GPU on the PCI bus.
    if any((root / name).exists() for name in _NVIDIA_DRIVER_FILES):
        makers.add("NVIDIA")
    elif wsl.is_wsl():
        query = "(Get-CimInstance Win32_VideoController).Name"
        names = wsl.ask("powershell.exe", "-NoProfile", "-Command", query)
        makers |= {maker for maker, name in _CARD_NAMES.items() if re.search(name, names, re.I)}
    return [each for each in _MAKERS.values() if each in makers]


def _free_on_mac(root: Path) -> int:
    """Returns the free memory that macOS's `memory_pressure` reports, or 0 on other systems. psutil
    counts only free and inactive pages, which may be half of that."""
    if sys.platform == "darwin":
        with suppress(OSError, ValueError, subprocess.SubprocessError):
            command = [str(root / "usr/sbin/sysctl"), "-n", "kern.memorystatus_level"]
            percent = int(subprocess.check_output(command, timeout=_SYSCTL_S))
            return int(psutil.virtual_memory().total * percent / 100)
    return 0


def _counters(path: Path) -> dict[str, int]:
    """Parses a kernel file whose lines each have a name and a number."""
    rows = (line.partition(" ") for line in _text_of(path).splitlines())
    return {key: int(value) for key, _, value in rows if value.isdecimal()}


def _core_of(cpu: int, root: Path) -> str:
    """Returns a key that all hardware threads of a core share."""
    siblings = root / f"sys/devices/system/cpu/cpu{cpu}/topology/thread_siblings_list"
    return _text_of(siblings) or str(cpu)


def _quotas(root: Path) -> Iterator[float]:
    """Yields the quotas, in cores, of our cgroup and its ancestors."""
    for group in _cgroups("cpu", root):
        for files in _QUOTA_FILES:
            words = " ".join(_text_of(group / file) for file in files).split()
            if len(words) == 2 and all(map(str.isdecimal, words)):  # else "max" or -1
                yield int(words[0]) / int(words[1])


def _card_maker(device: Path) -> Maker | None:
    """Returns the maker of a PCI device if it is a discrete GPU, and otherwise None."""
    with suppress(OSError, ValueError):
        maker = _MAKERS.get((device / "vendor").read_text().strip())
        if maker == "AMD":
            is_card = int((device / "mem_info_vram_total").read_text()) >= AMD_MEMORY_BYTES_MIN
        else:
            is_display = (device / "class").read_text().startswith(_DISPLAY_CLASS)
            is_built_in = maker == "Intel" and device.name.startswith(_INTEL_BUILT_IN)
            is_card = is_display and not is_built_in
        return maker if is_card else None
    return None


def _cgroups(controller: str, root: Path) -> Iterator[Path]:
    """Yields the folder of this process's cgroup for a controller, and then those of its ancestors.

    In a container, only the last folder may exist.
    """
    for line in _text_of(root / "proc/self/cgroup").splitlines():
        _, controllers, name = line.split(":", 2)
        if not controllers or controller in controllers.split(","):
            group = Path(name.lstrip("/"))
            for each in (group, *group.parents):
                yield root / "sys/fs/cgroup" / controllers / each


def _text_of(path: Path) -> str:
    """Returns a file's text, or "" if this kernel does not offer the file."""
    with suppress(OSError):
        return path.read_text(errors="replace")
    return ""
