"""Lets the ranks of a torch.distributed job act as one learner.

Only rank 0 talks to the daemon. It broadcasts each operation on the fragments, and the other ranks
repeat it, until rank 0 sends a signal that the caller has defined. These broadcasts use a separate
gloo group, so they never wait behind work that is queued on a GPU.
"""

from datetime import timedelta
from enum import IntEnum

import numpy as np
import torch
import torch.distributed as dist

from p2pdiloco.models.fragment_tensors import FragmentTensors
from p2pdiloco.optim.merge import Vector

PATIENCE = timedelta(minutes=30)
"""The default time that rank 0 waits for the others, as in any gloo group."""

_NO_LIMIT = timedelta(days=3650)
"""The other ranks have no real timeout, because they sleep for as long as rank 0 is paused or waits
for the first weights."""


class _Operation(IntEnum):
    """The signals of `GroupTensors`. They are negative, so they differ from the caller's own."""

    READ = -1
    WRITE = -2


class Ranks:
    """Broadcasts signals and data from rank 0 to the other ranks.

    Every rank of the default process group must create an instance. When a rank dies, the calls of
    the other ranks raise RuntimeError.
    """

    def __init__(self, patience: timedelta = PATIENCE) -> None:
        self.rank = dist.get_rank()
        self.size = dist.get_world_size()
        group = dist.new_group(backend="gloo", timeout=_NO_LIMIT if self.rank else patience)
        assert isinstance(group, dist.ProcessGroup)
        self._group = group
        self._header = torch.zeros(3, dtype=torch.float64, device="cpu")

    def send(self, signal: int, index: int = 0, value: float = 0.0) -> None:
        """Broadcasts a signal from rank 0. The caller's own signals must not be negative."""
        self._header.numpy()[:] = signal, index, value
        self.broadcast(self._header)

    def receive(self) -> tuple[int, int, float]:
        """Waits for rank 0's next `send`, and returns its arguments. The other ranks call this."""
        self.broadcast(self._header)
        signal, index, value = self._header.tolist()
        return int(signal), int(index), value

    def broadcast(self, tensor: torch.Tensor) -> None:
        """Overwrites a contiguous CPU tensor with rank 0's values."""
        dist.broadcast(tensor, 0, self._group)

    def shared_bytes(self, data: bytes) -> bytes:
        """Returns the bytes of rank 0 on every rank."""
        length = torch.tensor(len(data), device="cpu")
        self.broadcast(length)
        buffer = bytearray(data) if self.rank == 0 else bytearray(int(length))
        if buffer:
            self.broadcast(torch.frombuffer(buffer, dtype=torch.uint8))
        return bytes(buffer)

    def shared_text(self, text: str) -> str:
        return self.shared_bytes(text.encode(errors="backslashreplace")).decode()


class GroupTensors:
    """The fragments of all ranks. Rank 0 reads and writes them while the others `follow`."""

    def __init__(self, tensors: FragmentTensors, ranks: Ranks) -> None:
        self.fragments = tensors.fragments
        self._tensors = tensors
        self._ranks = ranks

    def read(self, p: int, out: Vector) -> None:
        if self._tensors.is_sharded(p):
            self._ranks.send(_Operation.READ, p)
        self._tensors.read(p, out)

    def write(self, p: int, values: Vector, share: float = 0.0) -> None:
        self._ranks.send(_Operation.WRITE, p, share)
        self._ranks.broadcast(torch.from_numpy(values))
        self._tensors.write(p, values, share)

    def follow(self) -> tuple[int, int, float]:
        """Repeats rank 0's reads and writes, until it sends a signal that the caller defines.

        Returns the arguments of that `Ranks.send`.
        """
        while True:
            signal, p, share = self._ranks.receive()
            if signal >= 0:
                return signal, p, share
            values = np.empty(self.fragments[p].size, np.float32)
            if signal == _Operation.READ:
                self._tensors.read(p, values)
            else:
                self._ranks.broadcast(torch.from_numpy(values))
                self._tensors.write(p, values, share)
