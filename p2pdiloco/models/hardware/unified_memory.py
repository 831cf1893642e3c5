"""Recognizes a CUDA device without memory of its own, as in a DGX Spark or a Jetson."""

import torch


def has_unified_memory(device: str) -> bool:
    """Returns whether this is an integrated GPU of NVIDIA. It creates no context.

    Its driver counts cached files as used, such as a model that was just downloaded, so the host's
    free memory applies instead. AMD's integrated GPUs are left out, because their firmware may set
    aside RAM that the host does not count.
    """
    if not device.startswith("cuda") or torch.version.hip or not torch.version.cuda:
        return False
    return bool(getattr(torch.cuda.get_device_properties(device), "is_integrated", False))
