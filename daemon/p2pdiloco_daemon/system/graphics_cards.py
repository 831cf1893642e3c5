"""Finds a Linux machine's GPUs, whether or not torch can use them. All calls block."""

import re
from contextlib import suppress
from pathlib import Path
from typing import Literal

from p2pdiloco_daemon.system import wsl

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


def card_makers(root: Path = Path("/")) -> list[Maker]:
    """Returns the makers of this machine's discrete GPUs."""
    makers = {_maker(each) for each in root.glob("sys/bus/pci/devices/*")}
    # WSL shows no GPU on the PCI bus.
    if any((root / name).exists() for name in _NVIDIA_DRIVER_FILES):
        makers.add("NVIDIA")
    elif wsl.is_wsl():
        query = "(Get-CimInstance Win32_VideoController).Name"
        names = wsl.ask("powershell.exe", "-NoProfile", "-Command", query)
        makers |= {maker for maker, name in _CARD_NAMES.items() if re.search(name, names, re.I)}
    return [each for each in _MAKERS.values() if each in makers]


def _maker(device: Path) -> Maker | None:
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
