"""Reads and writes a model's tensors as fragments: flat float32 vectors.

A tensor may be on any device, of any floating type, and sharded (a DTensor, as under FSDP2).
Reading a sharded one is a collective operation, which every rank must take part in.
"""

from collections.abc import Iterator, Mapping, Sequence
from itertools import groupby
from typing import Protocol

import numpy as np
import torch
from torch import Tensor

from p2pdiloco.models.hardware import staging
from p2pdiloco.optim.fragments import Fragment, TensorSlot
from p2pdiloco.optim.merge import Vector


class FragmentAccess(Protocol):
    """Reads and writes the fragments of a model."""

    @property
    def fragments(self) -> tuple[Fragment, ...]: ...

    def read(self, p: int, out: Vector) -> None:
        """Copies fragment p into `out`, f32 [n]."""

    def write(self, p: int, values: Vector, share: float = 0.0) -> None:
        """Sets fragment p to `values`, f32 [n], plus `share` times itself."""


class FragmentTensors:
    """Gives access to a model's tensors as fragments.

    The tensors are looked up at every use, since a module may replace its buffers.

    When values are written to a 16-bit tensor, the rounding error is kept in float32, and is added
    back on reading. Otherwise every outer gradient would contain the anchor's rounding error.
    """

    def __init__(self, tensors: Mapping[str, Tensor], fragments: Sequence[Fragment]) -> None:
        self.fragments = tuple(fragments)
        self._tensors = tensors
        self._residuals: dict[str, Tensor] = {}

    def is_sharded(self, p: int) -> bool:
        return any(is_sharded(self._tensors[slot.name]) for slot in self.fragments[p].slots)

    @torch.no_grad()
    def read(self, p: int, out: Vector) -> None:
        for slots, values, is_staged in self._slot_groups(p, out):
            if is_staged:
                staging.download([self._tensors[slot.name].detach() for slot in slots], values)
            else:
                self._read_one(slots[0].name, values.view(slots[0].shape))

    @torch.no_grad()
    def write(self, p: int, values: Vector, share: float = 0.0) -> None:
        for slots, new, is_staged in self._slot_groups(p, values):
            if is_staged:
                staging.upload([self._tensors[slot.name].detach() for slot in slots], new, share)
            else:
                self._write_one(slots[0].name, new.view(slots[0].shape), share)

    def _read_one(self, name: str, out: Tensor) -> None:
        tensor = self._tensors[name]
        local = local_shard(tensor)
        if name in self._residuals:
            local = local.cpu() + self._residuals[name]
        out.copy_(_gathered(local, tensor))

    def _write_one(self, name: str, values: Tensor, share: float) -> None:
        tensor = self._tensors[name]
        local = local_shard(tensor)
        new = shard_like(values, tensor)
        if local.element_size() >= new.element_size():
            staging.assign(local, new, share)
            return
        new = new.cpu()
        if share:
            new = new + share * (local.cpu().float() + self._residuals.get(name, 0.0))
        rounded = new.to(local.dtype)
        local.copy_(rounded)
        self._residuals[name] = new - rounded

    def _slot_groups(
        self, p: int, values: Vector
    ) -> Iterator[tuple[list[TensorSlot], Tensor, bool]]:
        """Yields groups of slots, each with its part of `values` and whether it is staged.

        Neighbouring slots that can be staged on the same device form one group. Any other slot is a
        group by itself.
        """
        fragment = self.fragments[p]
        if values.shape != (fragment.size,) or values.dtype != np.float32:
            raise ValueError(
                f"fragment {fragment.index} is float32 [{fragment.size}], got {values.dtype}"
                f" {list(values.shape)}"
            )
        flat = torch.from_numpy(values)
        for device, neighbours in groupby(fragment.slots, self._staging_device):
            if device:
                slots = list(neighbours)
                yield slots, flat[slots[0].offset : slots[-1].span.stop], True
            else:
                for slot in neighbours:
                    yield [slot], flat[slot.span], False

    def _staging_device(self, slot: TensorSlot) -> torch.device | None:
        tensor = self._tensors[slot.name]
        is_plain = not is_sharded(tensor) and slot.name not in self._residuals
        return tensor.device if is_plain and staging.can_stage(tensor) else None


def is_sharded(tensor: Tensor) -> bool:
    """Returns whether a tensor is a DTensor, without the half second that importing that class
    takes."""
    return hasattr(tensor, "device_mesh")


def local_shard(tensor: Tensor) -> Tensor:
    """Returns this rank's part of a tensor, detached. Writing to it changes the tensor."""
    detached = tensor.detach()
    return detached.to_local() if is_sharded(tensor) else detached  # type: ignore[attr-defined]


def whole(tensor: Tensor) -> Tensor:
    """Returns the whole tensor, detached. A sharded tensor is gathered from all ranks."""
    return _gathered(local_shard(tensor), tensor)


def shard_like(values: Tensor, like: Tensor) -> Tensor:
    """Returns this rank's part of `values`, sharded as `like` is, without communication."""
    if not is_sharded(like):
        return values
    from torch.distributed.tensor import DTensor, distribute_tensor

    assert isinstance(like, DTensor)
    sharded = distribute_tensor(values, like.device_mesh, like.placements, src_data_rank=None)
    return sharded.to_local()


def _gathered(local: Tensor, like: Tensor) -> Tensor:
    if not is_sharded(like):
        return local
    from torch.distributed.tensor import DTensor

    assert isinstance(like, DTensor)
    local = local.to(like.device)
    return DTensor.from_local(
        local, like.device_mesh, like.placements, shape=like.shape, stride=like.stride()
    ).full_tensor()
