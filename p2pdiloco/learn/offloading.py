"""Gradient checkpointing that can keep the layers' inputs in RAM until the backward pass.

All passes share one buffer in RAM, which grows to the size of the largest and is kept. It is pinned
as far as the system allows, so a copy is only queued, and the host does not wait for it. The copies
take their turns with the kernels on the device's one stream, which keeps them in order.

transformers offers offloading too, but pins a new tensor for each layer. torch rounds each of them
up to a power of two and keeps it, so their total could not be planned. WSL moreover allows only a
gigabyte or two of pinned memory.
"""

from collections.abc import Callable, Iterator
from contextlib import nullcontext
from dataclasses import dataclass

import torch
from torch import Tensor
from torch.autograd.graph import saved_tensors_hooks
from torch.utils.checkpoint import checkpoint
from transformers import PreTrainedModel

from p2pdiloco.errors import one_line

BLOCK_BYTES = 1 << 26
"""The size of the blocks by which the buffer grows. torch pins a power of two without waste, and
64 MiB take far longer to cross a bus than a copy takes to start."""


@dataclass(frozen=True, slots=True)
class _Offloaded:
    """A tensor whose bytes lie in the buffer from `start` on."""

    start: int
    shape: torch.Size
    dtype: torch.dtype
    device: torch.device


class Offloading:
    """Checkpoints a model's layers, and offloads their inputs in the passes that ask for it.

    Gradients are bit-identical. `remark` receives a sentence for the log if pinning fails.
    """

    def __init__(self, pins_memory: bool, remark: Callable[[str], None]) -> None:
        self._pins_memory = pins_memory
        self._remark = remark
        self._blocks: list[Tensor] = []
        self._used_bytes = 0
        self._is_offloaded = False

    def enable(self, model: PreTrainedModel) -> None:
        """Turns on gradient checkpointing in each of the model's layers."""
        # The public method would also make the embeddings a leaf, which would keep them on the GPU.
        model._set_gradient_checkpointing(True, self._checkpoint)

    def begin_pass(self, is_offloaded: bool) -> None:
        """Reuses the buffer. Call it only after the previous backward pass has been queued."""
        self._is_offloaded = is_offloaded
        self._used_bytes = 0

    def _checkpoint(self, forward: Callable[..., object], *inputs: object) -> object:
        with saved_tensors_hooks(self._store, self._fetch) if self._is_offloaded else nullcontext():
            return checkpoint(forward, *inputs, use_reentrant=False)

    def _store(self, tensor: Tensor) -> _Offloaded:
        stored = _Offloaded(self._used_bytes, tensor.shape, tensor.dtype, tensor.device)
        self._used_bytes += tensor.nbytes
        while len(self._blocks) * BLOCK_BYTES < self._used_bytes:
            self._blocks.append(self._new_block())
        for on_device, in_ram in self._pieces(tensor.detach().contiguous(), stored.start):
            in_ram.copy_(on_device, non_blocking=in_ram.is_pinned())
        return stored

    def _fetch(self, stored: _Offloaded) -> Tensor:
        tensor = torch.empty(stored.shape, dtype=stored.dtype, device=stored.device)
        for on_device, in_ram in self._pieces(tensor, stored.start):
            on_device.copy_(in_ram, non_blocking=in_ram.is_pinned())
        return tensor

    def _pieces(self, tensor: Tensor, start: int) -> Iterator[tuple[Tensor, Tensor]]:
        """Cuts a contiguous tensor's bytes where blocks end. Yields each piece with its place."""
        rest = tensor.as_strided([tensor.numel()], [1]).view(torch.uint8)
        while len(rest):
            index, offset = divmod(start, BLOCK_BYTES)
            place = self._blocks[index][offset : offset + len(rest)]
            yield rest[: len(place)], place
            rest = rest[len(place) :]
            start += len(place)

    def _new_block(self) -> Tensor:
        """Returns a pinned block, or an ordinary one once pinning has failed."""
        if self._pins_memory:
            try:
                return torch.empty(BLOCK_BYTES, dtype=torch.uint8, device="cpu", pin_memory=True)
            except RuntimeError as error:
                self._pins_memory = False
                pinned_gb = len(self._blocks) * BLOCK_BYTES / 1e9
                self._remark(
                    f"only {pinned_gb:.1f} GB of RAM could be pinned, so offloading more "
                    f"activations than that is slower: {one_line(error)}"
                )
        return torch.empty(BLOCK_BYTES, dtype=torch.uint8, device="cpu")
