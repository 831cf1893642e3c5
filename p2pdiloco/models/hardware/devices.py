"""A table of the types and kernels with which each kind of device computes best.

This module needs no torch, so that a node can plan before it has a learner. `accelerators.py` finds
the row of a given device. The rows follow from torch's source and the makers' documentation, not
from measurements.
"""

from dataclasses import dataclass, replace
from typing import Literal

FloatType = Literal["float32", "bf16", "fp16"]

HALVES: tuple[FloatType, ...] = ("bf16", "fp16")
_ALL: tuple[FloatType, ...] = ("float32", *HALVES)


@dataclass(frozen=True, slots=True)
class DeviceTraits:
    """One row of the table. The defaults assume nothing but torch's basic operations."""

    kind: str
    """The type of a `torch.device`."""
    precision: FloatType = "float32"
    """The type of the device's fastest matrix products, in which a 4-bit base computes too."""
    has_tf32: bool = False
    fuses_adamw: bool = False
    fuses_attention: tuple[FloatType, ...] = ()
    """The types in which training keeps no matrix of attention weights."""
    fuses_grouped_attention: tuple[FloatType, ...] = ()
    """The types in which that also holds for heads that share their keys and values. In other
    types, we repeat the keys and values for each head."""
    pins_memory: bool = False
    """Whether it copies faster to and from page-locked memory."""
    shares_host_memory: bool = False
    heap_waste: float = 0.0
    """The memory that the allocator wastes between the layers' activations, as a share of those."""
    compiles: bool = False
    """Whether `torch.compile` can make kernels for training on it."""
    caches_shapes: bool = False
    """Whether it keeps a compiled graph for every shape that an operation has had."""
    speeds_up_linear_attention: bool = False
    """Whether to recommend flash-linear-attention. Its kernels need Triton, which uses no tensor
    cores before Ampere."""
    fuses_norm: bool = False
    """Whether torch's `rms_norm` is one kernel in each direction."""

    @property
    def half(self) -> FloatType:
        """The 16-bit type in which the device holds a frozen base."""
        return "fp16" if self.precision == "fp16" else "bf16"

    def without_fp16(self) -> DeviceTraits:
        """Returns the row for a model that overflows fp16. A 4-bit base then computes in float32,
        and a base in 16 bits is held in bf16."""
        return replace(self, precision="float32") if self.precision == "fp16" else self


CPU = DeviceTraits(
    "cpu",
    fuses_adamw=True,
    fuses_attention=_ALL,
    fuses_grouped_attention=_ALL,
    shares_host_memory=True,
    heap_waste=0.8,
    compiles=True,
)
"""Any CPU. Its flags do not tell whether bf16 is faster, so a learner measures that. The heap waste
is that of glibc 2.36, as `doctor --device cpu` shows it."""

_CUDA = DeviceTraits("cuda", fuses_adamw=True, pins_memory=True, fuses_norm=True)

AMPERE = replace(
    _CUDA,
    precision="bf16",
    has_tf32=True,
    fuses_attention=_ALL,
    fuses_grouped_attention=HALVES,
    compiles=True,
    speeds_up_linear_attention=True,
)
"""NVIDIA GPUs of compute capability 8.0 or more. Only FlashAttention takes grouped heads, and only
in 16 bits."""
VOLTA = replace(_CUDA, precision="fp16", fuses_attention=("float32", "fp16"), compiles=True)
"""NVIDIA GPUs of compute capability 7.0 and 7.5, which emulate bf16."""
PASCAL = replace(_CUDA, fuses_attention=("float32", "fp16"))
"""NVIDIA GPUs below compute capability 7.0, which Triton does not support."""

CDNA = replace(AMPERE, has_tf32=False)
"""AMD's Instinct GPUs from the MI200 on. ROCm calls its devices `cuda`."""
RDNA3 = replace(_CUDA, precision="bf16", compiles=True, speeds_up_linear_attention=True)
"""Radeon RX 7000 and later. On many of them, torch leaves fused attention off as experimental."""
OLDER_AMD = replace(_CUDA, precision="fp16")

XPU = DeviceTraits("xpu", "bf16", fuses_adamw=True, pins_memory=True, compiles=True)
"""Intel's GPUs with matrix units, such as Arc. Some of them lack float64."""
OLDER_XPU = replace(XPU, precision="float32")

MPS = DeviceTraits("mps", fuses_adamw=True, shares_host_memory=True, caches_shapes=True)
"""Apple silicon, whose fastest type depends on the chip, so a learner measures that."""

TABLE = (CPU, AMPERE, VOLTA, PASCAL, CDNA, RDNA3, OLDER_AMD, XPU, OLDER_XPU, MPS)
"""All rows. Those of each maker are ordered from the most capable to the least."""


def best_traits(device: str) -> DeviceTraits:
    """Returns the first row for a name such as `cuda:1`, or the defaults for an unknown kind."""
    kind = device.partition(":")[0]
    return next((row for row in TABLE if row.kind == kind), DeviceTraits(kind))


def hopeful_traits(device: str) -> DeviceTraits:
    """Returns `best_traits`, plus the fused attention that a learner's probe may find on a Mac."""
    row = best_traits(device)
    return replace(row, fuses_attention=_ALL) if row is MPS else row
