"""Configures torch's allocator on an NVIDIA GPU for passes of changing sizes.

By default, it takes a new segment for each tensor that is larger than its free ones, and the rest
of a segment is lost to larger tensors. An expandable segment grows and shrinks by pages instead.
"""

import os

import torch

from p2pdiloco.errors import one_line
from p2pdiloco.models.hardware.accelerators import has_unified_memory
from p2pdiloco_daemon.system.wsl import is_wsl

_USER_VARIABLES = ("PYTORCH_ALLOC_CONF", "PYTORCH_CUDA_ALLOC_CONF")
_PROBE_BYTES = 1 << 25
"""The size of a tensor for which the allocator must map several pages."""


def expand_segments(device: str) -> str | None:
    """Turns on expandable segments, before a model is loaded. Returns a warning if they fail.

    An allocator that the user has configured stays as it is. So does one under WSL or on an
    integrated GPU, whose drivers are reported to fail with such segments, and not always at once.
    Rounding the sizes of allocations is not worthwhile there either: on the tests' simulated GPU,
    the default settings waste under 0.1 GB.
    """
    is_nvidia = device.startswith("cuda") and torch.version.cuda
    is_configured = any(os.environ.get(name) for name in _USER_VARIABLES)
    if not is_nvidia or is_configured or is_wsl() or has_unified_memory(device):
        return None
    _configure("expandable_segments:True")
    try:
        torch.empty(_PROBE_BYTES, dtype=torch.uint8, device=device)
    except RuntimeError as error:
        _configure("expandable_segments:False")
        return f"this GPU has no expandable segments, so it may waste VRAM: {one_line(error)}"
    torch.cuda.empty_cache()
    return None


def _configure(settings: str) -> None:
    # torch may have read its variables already.
    torch._C._accelerator_setAllocatorSettings(settings)
