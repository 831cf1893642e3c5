"""Counts what this process asks of the null GPU.

    with counting() as counts:
        step()
    counts.num_waits, counts.to_host_bytes, counts.launches_of("flash_fwd")

Under `values.py`, torch makes some copies that it otherwise avoids, and the operations that only
the CPU runs wait once. Figures for a report should therefore come from `--no-values`.
"""

import ctypes
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

import torch
from torch.utils._python_dispatch import TorchDispatchMode

from benchmarks.harness.null_gpu.cards import DRIVER

_KERNEL = "kernel "


@dataclass(slots=True)
class Counts:
    num_waits: int = 0
    """How often the host has waited for a stream, an event or the whole card."""
    num_launches: int = 0
    num_allocations: int = 0
    """How often torch's allocator has taken more memory from the driver."""
    to_device_bytes: int = 0
    to_host_bytes: int = 0
    pageable_bytes: int = 0
    """The part of those copies whose host memory was not pinned."""
    pinned_bytes: int = 0
    """The host memory that was newly pinned."""
    kernels: Counter[str] = field(default_factory=Counter, repr=False)
    """The launches by the kernels' mangled names. cuBLAS's products have none."""

    def launches_of(self, part_of_name: str) -> int:
        return sum(count for name, count in self.kernels.items() if part_of_name in name)


@contextmanager
def counting() -> Iterator[Counts]:
    """Yields counts, which are filled in when the block ends. Blocks may be nested."""
    counts = Counts()
    before = _totals()
    try:
        yield counts
    finally:
        for name, count in (_totals() - before).items():
            if name.startswith(_KERNEL):
                counts.kernels[name.removeprefix(_KERNEL)] = count
            else:
                setattr(counts, name, count)


@torch.no_grad()  # In inference mode, composite operations such as `reshape` would arrive whole.
def num_operations(step: Callable[[], object]) -> int:
    """Counts the operations of torch in a step without gradients, except views and allocations."""
    operations = _Operations()  # type: ignore[no-untyped-call]
    with operations:
        step()
    return operations.count


class _Operations(TorchDispatchMode):  # type: ignore[no-untyped-call]
    count = 0

    def __torch_dispatch__(self, op: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        self.count += not (op.is_view or op._opname in ("empty", "_unsafe_view"))
        return op(*args, **kwargs or {})


def _totals() -> Counter[str]:
    read = ctypes.CDLL(DRIVER).null_gpu_counts
    read.restype = ctypes.c_char_p
    lines = (line.partition(" ") for line in read().decode().splitlines())
    return Counter({name: int(count) for count, _, name in lines})
