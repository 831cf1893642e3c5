"""Reads and writes a model's tensors as fragments: flat float32 vectors.

A tensor may be on any device, of any floating type, and sharded (a DTensor, as under FSDP2).
Reading a sharded one is a collective operation, which every rank must take part in.

Each transfer from or to an accelerator waits for it, and an adapter has hundreds of small tensors.
They therefore pass through one bounded staging buffer on each side. If the device has no room for
its buffer, the tensors are copied one by one, and the host does the arithmetic. A merge thus never
depends on free memory on the device.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import groupby
from typing import Protocol

import numpy as np
import torch
from torch import Tensor

from p2pdiloco.models.hardware.accelerators import traits_of
from p2pdiloco.optim.fragments import Fragment, TensorSlot
from p2pdiloco.optim.merge import Vector

STAGE_VALUES_MAX = 1 << 23
"""The size of a staging buffer. Its 32 MiB take far longer to cross a bus than a transfer takes to
start."""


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
                download([self._tensors[slot.name].detach() for slot in slots], values)
            else:
                self._read_one(slots[0].name, values.view(slots[0].shape))

    @torch.no_grad()
    def write(self, p: int, values: Vector, share: float = 0.0) -> None:
        for slots, new, is_staged in self._slot_groups(p, values):
            if is_staged:
                upload([self._tensors[slot.name].detach() for slot in slots], new, share)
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
            assign(local, new, share)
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
        return tensor.device if is_plain and can_stage(tensor) else None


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


class LocalFragments:
    """A learner's fragments and their counters.

    `steps[p]` and `tokens[p]` count the training since fragment p was last received.
    """

    def __init__(self, tensors: FragmentAccess) -> None:
        self.tensors = tensors
        self.fragments = tensors.fragments
        self.steps = [0] * len(self.fragments)
        self.tokens = [0] * len(self.fragments)

    def count_step(self, num_tokens: int, num_steps: int = 1) -> None:
        """Adds an update's tokens and steps to the counters of every fragment."""
        for p in range(len(self.fragments)):
            self.steps[p] += num_steps
            self.tokens[p] += num_tokens

    def read_fragment(self, p: int, out: Vector) -> None:
        """Copies fragment p into `out`, f32 [n]."""
        self.tensors.read(p, out)

    def overwrite_fragment(self, p: int, values: Vector) -> None:
        """Sets fragment p to `values`, f32 [n], and its counters to zero."""
        self.rebase_fragment(p, values, 0.0, 0, 0)

    def rebase_fragment(self, p: int, base: Vector, share: float, steps: int, tokens: int) -> None:
        """Sets fragment p to `base`, f32 [n], plus `share` times itself, and sets its counters."""
        self.tensors.write(p, base, share)
        self.steps[p] = steps
        self.tokens[p] = tokens

    def add_to_fragment(self, p: int, values: Vector) -> None:
        """Adds `values`, f32 [n], to fragment p; its counters are kept."""
        self.tensors.write(p, values, 1.0)


def can_stage(tensor: Tensor) -> bool:
    """Returns whether a tensor is contiguous float32 on an accelerator."""
    return tensor.device.type != "cpu" and tensor.dtype == torch.float32 and tensor.is_contiguous()


def download(tensors: Sequence[Tensor], out: Tensor) -> None:
    """Copies tensors of one device that `can_stage` into `out`, f32 [n]."""
    for pieces, span in _transfers(tensors):
        _download(pieces, out[span])


def upload(tensors: Sequence[Tensor], values: Tensor, share: float) -> None:
    """Sets tensors of one device that `can_stage` to `values`, f32 [n], plus `share` times
    themselves."""
    for pieces, span in _transfers(tensors):
        _upload(pieces, values[span], share)


def assign(tensor: Tensor, values: Tensor, share: float) -> None:
    """Sets a tensor to `values` plus `share` times itself, computing on the device of `values`."""
    if share:  # zero times NaN would stay NaN
        values = tensor.to(values.device).mul_(share).add_(values)
    tensor.copy_(values)


def _gathered(local: Tensor, like: Tensor) -> Tensor:
    if not is_sharded(like):
        return local
    from torch.distributed.tensor import DTensor

    assert isinstance(like, DTensor)
    local = local.to(like.device)
    return DTensor.from_local(
        local, like.device_mesh, like.placements, shape=like.shape, stride=like.stride()
    ).full_tensor()


def _download(pieces: list[Tensor], out: Tensor) -> None:
    stage, pinned = _buffers(len(out), pieces[0].device)
    if stage is None:
        for piece, part in zip(pieces, _split_like(out, pieces), strict=True):
            part.copy_(piece)
        return
    torch.cat(pieces, out=stage)
    if pinned is None:
        out.copy_(stage)
    else:
        pinned.copy_(stage)
        out.copy_(pinned)


def _upload(pieces: list[Tensor], values: Tensor, share: float) -> None:
    stage, pinned = _buffers(len(values), pieces[0].device)
    if stage is None:
        for piece, part in zip(pieces, _split_like(values, pieces), strict=True):
            assign(piece, part, share)
        return
    if pinned is None:
        stage.copy_(values)
    else:
        pinned.copy_(values)
        stage.copy_(pinned)
    parts = _split_like(stage, pieces)
    if share:
        torch._foreach_mul_(pieces, share)
        torch._foreach_add_(pieces, parts)
    else:
        torch._foreach_copy_(pieces, parts)


def _split_like(vector: Tensor, pieces: Sequence[Tensor]) -> list[Tensor]:
    return list(vector.split_with_sizes([len(each) for each in pieces]))


def _transfers(tensors: Sequence[Tensor]) -> Iterator[tuple[list[Tensor], slice]]:
    """Yields flat views that fit a buffer together, and their place in the vector."""
    pieces: list[Tensor] = []
    start = stop = 0
    for tensor in tensors:
        for piece in torch.split(tensor.view(-1), STAGE_VALUES_MAX):
            if stop - start + len(piece) > STAGE_VALUES_MAX:
                yield pieces, slice(start, stop)
                pieces = []
                start = stop
            pieces.append(piece)
            stop += len(piece)
    yield pieces, slice(start, stop)


def _buffers(size: int, device: torch.device) -> tuple[Tensor | None, Tensor | None]:
    """Returns a buffer on the device and a pinned one on the host. torch caches both.

    A buffer is None if there is no room for it, and the pinned one also if pinning does not help.
    """
    stage = pinned = None
    with suppress(RuntimeError):  # Only some allocators have a type for out of memory.
        stage = torch.empty(size, dtype=torch.float32, device=device)
        if traits_of(device).pins_memory:
            pinned = torch.empty(size, dtype=torch.float32, device="cpu", pin_memory=True)
    return stage, pinned
