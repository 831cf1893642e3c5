"""Copies many tensors between an accelerator and one host vector in few transfers.

Each transfer waits for the device, and an adapter has hundreds of small tensors. They therefore
pass through one bounded staging buffer on each side. If the device has no room for its buffer, the
tensors are copied one by one, and the host does the arithmetic. A merge thus never depends on free
memory on the device.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress

import torch
from torch import Tensor

from p2pdiloco.models.hardware.accelerators import traits_of

STAGE_VALUES_MAX = 1 << 23
"""The size of a buffer. Its 32 MiB take far longer to cross a bus than a transfer takes to start.
"""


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
