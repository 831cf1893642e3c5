"""Reads and writes a model's tensors as fragments: flat float32 vectors.

A tensor may be on any device, of any floating type, and sharded (a DTensor, as under FSDP2).
Reading a sharded one is a collective operation, which every rank must take part in.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Protocol

import numpy as np
import torch
from torch import Tensor

from p2pdiloco.optim.fragments import Fragment
from p2pdiloco.optim.merge import Vector


class FragmentAccess(Protocol):
    @property
    def fragments(self) -> tuple[Fragment, ...]: ...

    def read(self, p: int, out: Vector) -> None:
        """Copies fragment p into `out`, f32 [n]."""

    def write(self, p: int, values: Vector, share: float = 0.0) -> None:
        """Sets fragment p to `values`, f32 [n], plus `share` times itself."""


class FragmentTensors:
    """A model's tensors as fragments. They are looked up at every use, since a module may replace
    its buffers.

    What a 16-bit tensor cannot hold of the values written is kept in float32 and added when it is
    read. Otherwise every outer gradient would contain the anchor's rounding error.
    """

    def __init__(self, tensors: Mapping[str, Tensor], fragments: Sequence[Fragment]) -> None:
        self.fragments = tuple(fragments)
        self._tensors = tensors
        self._residuals: dict[str, Tensor] = {}

    def is_sharded(self, p: int) -> bool:
        return any(is_sharded(self._tensors[slot.name]) for slot in self.fragments[p].slots)

    @torch.no_grad()
    def read(self, p: int, out: Vector) -> None:
        for name, view in self._views(p, out):
            tensor = self._tensors[name]
            local = local_shard(tensor)
            if name in self._residuals:
                local = local + self._residuals[name].to(local.device)
            view.copy_(_gathered(local, tensor))

    @torch.no_grad()
    def write(self, p: int, values: Vector, share: float = 0.0) -> None:
        for name, view in self._views(p, values):
            tensor = self._tensors[name]
            local, new = local_shard(tensor), shard_like(view, tensor)
            if local.element_size() < new.element_size():
                self._write_rounded(name, local, new, share)
            elif share:
                local.mul_(share).add_(new.to(local.device))
            else:
                local.copy_(new)  # zero times NaN would stay NaN

    def _write_rounded(self, name: str, local: Tensor, new: Tensor, share: float) -> None:
        new = new.to(local.device)
        if share:
            residual = self._residuals[name].to(local.device) if name in self._residuals else 0.0
            new = new + share * (local.float() + residual)
        local.copy_(new)
        self._residuals[name] = (new - local).cpu()

    def _views(self, p: int, values: Vector) -> Iterator[tuple[str, Tensor]]:
        fragment = self.fragments[p]
        if values.shape != (fragment.size,) or values.dtype != np.float32:
            raise ValueError(
                f"fragment {fragment.index} is float32 [{fragment.size}], got {values.dtype}"
                f" {list(values.shape)}"
            )
        flat = torch.from_numpy(values)
        for slot in fragment.slots:
            yield slot.name, flat[slot.span].view(slot.shape)


def is_sharded(tensor: Tensor) -> bool:
    """Whether it is a DTensor. Importing that class would take half a second."""
    return hasattr(tensor, "device_mesh")


def local_shard(tensor: Tensor) -> Tensor:
    """This rank's part, detached; writing to it changes the tensor."""
    detached = tensor.detach()
    return detached.to_local() if is_sharded(tensor) else detached  # type: ignore[attr-defined]


def whole(tensor: Tensor) -> Tensor:
    """All of the tensor, detached."""
    return _gathered(local_shard(tensor), tensor)


def shard_like(values: Tensor, like: Tensor) -> Tensor:
    """This rank's part of `values`, cut as `like` is. It needs no communication."""
    if not is_sharded(like):
        return values
    from torch.distributed.tensor import DTensor, distribute_tensor

    assert isinstance(like, DTensor)
    mesh, placements = like.device_mesh, like.placements
    return distribute_tensor(values, mesh, placements, src_data_rank=None).to_local()


def _gathered(local: Tensor, like: Tensor) -> Tensor:
    if not is_sharded(like):
        return local
    from torch.distributed.tensor import DTensor

    assert isinstance(like, DTensor)
    return DTensor.from_local(
        local, like.device_mesh, like.placements, shape=like.shape, stride=like.stride()
    ).full_tensor()
