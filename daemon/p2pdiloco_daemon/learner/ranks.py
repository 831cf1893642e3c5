"""Makes the ranks of a torch.distributed job one learner.

Rank 0 alone talks to the daemon. It tells the others each thing that it does to the tensors, and
they do the same, until it sends a signal of the caller's own. All of that travels on a gloo group
of its own, so it never waits for a GPU's queue.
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
"""The others sleep for as long as rank 0 is paused or waits for the first weights."""


class _Operation(IntEnum):
    READ = -1
    WRITE = -2


class Ranks:
    """Broadcasts from rank 0. Every rank of the default process group must create one.

    When a rank dies, the calls of the others raise RuntimeError.
    """

    def __init__(self, patience: timedelta = PATIENCE) -> None:
        self.rank, self.size = dist.get_rank(), dist.get_world_size()
        self._group = dist.new_group(backend="gloo", timeout=_NO_LIMIT if self.rank else patience)
        self._header = torch.zeros(3, dtype=torch.float64, device="cpu")

    def send(self, signal: int, index: int = 0, value: float = 0.0) -> None:
        """Broadcasts a signal from rank 0. The caller's own signals are not negative."""
        self._header.numpy()[:] = signal, index, value
        self.broadcast(self._header)

    def receive(self) -> tuple[int, int, float]:
        """On the other ranks: returns the arguments of the next `send`."""
        self.broadcast(self._header)
        signal, index, value = self._header.tolist()
        return int(signal), int(index), value

    def broadcast(self, tensor: torch.Tensor) -> None:
        """Overwrites a contiguous CPU tensor with that of rank 0."""
        dist.broadcast(tensor, 0, self._group)

    def shared_bytes(self, data: bytes) -> bytes:
        """Returns the bytes of rank 0 on every rank."""
        length = torch.tensor(len(data), device="cpu")
        self.broadcast(length)
        buffer = bytearray(int(length) if self.rank else data)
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
        """Repeats rank 0's operations, and returns the arguments of its next own `Ranks.send`."""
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
