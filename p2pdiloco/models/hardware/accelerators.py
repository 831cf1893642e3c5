"""Finds a device's row in the table of `devices.py` by asking torch, and sets torch up for it."""

import gc
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace

import torch

from p2pdiloco.models.hardware import devices
from p2pdiloco.models.hardware.devices import DeviceTraits, FloatType

_MPS_FRACTION_MAX = 2.0
_CDNA_ARCHITECTURES = ("gfx90a", "gfx94", "gfx95")
_RDNA3_ARCHITECTURES = ("gfx11", "gfx12")

_avoids_fp16 = False
_measured_types: dict[str, FloatType] = {}


def traits_of(device: torch.device | str) -> DeviceTraits:
    """Returns the traits by which this process plans, loads and computes on the device."""
    row = row_of(device)
    if has_unified_memory(str(device)):
        row = replace(row, shares_host_memory=True)
    if row.kind in _measured_types:
        row = replace(row, precision=_measured_types[row.kind])
    return row.without_fp16() if _avoids_fp16 else row


def prefer_type(kind: str, measured: FloatType) -> None:
    """Makes `traits_of` name this as the fastest type of a kind of device, in this process."""
    _measured_types[kind] = measured


def avoid_fp16(avoids: bool = True) -> None:
    """Makes `traits_of` leave out fp16 in this process.

    The memory plan, the loader and autocast all call that function, so they stay in agreement. A
    model that is already loaded must be loaded again.
    """
    global _avoids_fp16
    _avoids_fp16 = avoids


@contextmanager
def avoiding_fp16() -> Iterator[None]:
    """Applies `avoid_fp16` during the block."""
    before = _avoids_fp16
    avoid_fp16()
    try:
        yield
    finally:
        avoid_fp16(before)


def row_of(device: torch.device | str) -> DeviceTraits:
    """Returns the device's row of the table, without creating a context on the device."""
    device = torch.device(device)
    if device.type == "xpu":
        has_units = torch.xpu.get_device_properties(device).has_subgroup_matrix_multiply_accumulate
        return devices.XPU if has_units else devices.OLDER_XPU
    if device.type != "cuda":
        return devices.best_traits(device.type)
    gpu = torch.cuda.get_device_properties(device)
    if not torch.version.hip:
        if gpu.major >= 8:
            return devices.AMPERE
        return devices.VOLTA if gpu.major == 7 else devices.PASCAL
    if gpu.gcnArchName.startswith(_CDNA_ARCHITECTURES):
        return devices.CDNA
    return devices.RDNA3 if gpu.gcnArchName.startswith(_RDNA3_ARCHITECTURES) else devices.OLDER_AMD


def has_native_bf16(device: torch.device) -> bool:
    """Returns whether the device is known to multiply bf16 matrices in hardware."""
    if device.type != "cpu":
        return traits_of(device).precision == "bf16"
    return bool(torch.cpu.get_capabilities().get("avx512_bf16"))


def float_type(precision: str) -> torch.dtype:
    """Returns torch's type for a `devices.FloatType`."""
    return {"bf16": torch.bfloat16, "fp16": torch.float16}.get(precision, torch.float32)


def select(device: torch.device | str) -> None:
    """Makes this the calling thread's current device."""
    device = torch.device(device)
    module = torch.get_device_module(device)
    if device.index is not None and hasattr(module, "set_device"):
        module.set_device(device)


def synchronize(device: torch.device) -> None:
    """Waits until the device has done the work that is queued, so that a clock can measure it."""
    if device.type == "mps":
        torch.mps.synchronize()
    else:
        torch.get_device_module(device).synchronize(device)


def activate(device: torch.device | str, *, is_exact: bool = False) -> None:
    """Makes this the process's current device, so that libraries take no memory on the first GPU.

    Products in float32 may round their inputs to TF32, unless `is_exact` is set. A GPU gets no more
    than the VRAM that is free now.
    """
    select(device)
    limit_vram(device)
    if traits_of(device).has_tf32:
        torch.backends.cuda.matmul.allow_tf32 = not is_exact
        torch.backends.cudnn.allow_tf32 = not is_exact


def limit_vram(device: torch.device | str, reserved_bytes: int = 0) -> None:
    """Makes the current GPU fail beyond the VRAM that is free now, less `reserved_bytes`.

    Under Windows and WSL, its driver would otherwise lend host memory instead of failing, and steps
    would be several times slower.
    """
    device = torch.device(device)
    if device.type in ("cuda", "xpu") and not has_unified_memory(str(device)):
        module = torch.get_device_module(device)
        with suppress(RuntimeError):  # An Intel GPU under WSL does not tell its free memory.
            free, total = module.mem_get_info(device)
            available = max(0, free + module.memory_reserved() - reserved_bytes)
            module.set_per_process_memory_fraction(min(1.0, available / total))


def limit_memory(device: torch.device | str, num_bytes: int) -> None:
    """Makes a GPU that uses the host's memory fail beyond `num_bytes`. Others have `limit_vram`.

    By default it may take all RAM, so the machine would swap before the learner could repeat a step
    in smaller parts.
    """
    if torch.device(device).type == "mps":
        fraction = max(1, num_bytes) / torch.mps.recommended_max_memory()  # 0 would lift the limit
        torch.mps.set_per_process_memory_fraction(min(fraction, _MPS_FRACTION_MAX))
    elif has_unified_memory(str(device)):
        total_bytes = torch.cuda.get_device_properties(device).total_memory
        torch.cuda.set_per_process_memory_fraction(min(1.0, num_bytes / total_bytes))


def forget_shapes(device: torch.device) -> None:
    """Frees the graphs of a device that `caches_shapes`, if this torch can."""
    module = torch.get_device_module(device)
    for name in ("clear_graph_cache", "empty_cache"):
        if hasattr(module, name):
            getattr(module, name)()


def free_unused_memory(device: torch.device | str) -> None:
    """Returns the memory of dropped models to the device, so that a plan counts it as free."""
    gc.collect()
    module = torch.get_device_module(torch.device(device))
    if hasattr(module, "empty_cache"):
        module.empty_cache()


def is_out_of_memory(error: Exception) -> bool:
    """Returns whether an error means that memory has run out.

    Only CUDA has an exception type for that. Other allocators are recognized by their messages.
    """
    words = ("can't allocate memory", "out of memory", "std::bad_alloc")
    is_typed = isinstance(error, MemoryError | torch.OutOfMemoryError)
    return is_typed or any(word in str(error) for word in words)


def has_unified_memory(device: str) -> bool:
    """Returns whether this is an integrated GPU of NVIDIA. It creates no context.

    Its driver counts cached files as used, such as a model that was just downloaded, so the host's
    free memory applies instead. AMD's integrated GPUs are left out, because their firmware may set
    aside RAM that the host does not count.
    """
    if not device.startswith("cuda") or torch.version.hip or not torch.version.cuda:
        return False
    return bool(getattr(torch.cuda.get_device_properties(device), "is_integrated", False))
