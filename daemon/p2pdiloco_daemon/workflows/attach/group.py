"""A script's process group: one process, or the ranks of torch.distributed."""

from collections.abc import Callable
from enum import IntEnum

from torch import distributed as dist

from p2pdiloco.errors import P2PDilocoError, UserError
from p2pdiloco.models.fragment_tensors import FragmentAccess, FragmentTensors
from p2pdiloco_daemon.training.learner.ranks import GroupTensors, Ranks


class _Signal(IntEnum):
    DONE = 0
    FAILED = 1


class Group:
    """The ranks of a script, led by rank 0.

    Every rank must make the same calls of `lead` and `broadcast`, in the same order.
    """

    def __init__(self) -> None:
        has_ranks = dist.is_available() and dist.is_initialized() and dist.get_world_size() > 1
        self._ranks = Ranks() if has_ranks else None
        self._tensors: GroupTensors | None = None
        self.size = self._ranks.size if self._ranks else 1
        self.leads = self._ranks is None or self._ranks.rank == 0

    def spread(self, tensors: FragmentTensors) -> FragmentAccess:
        """Wraps `tensors` so that, within `lead`, all ranks repeat rank 0's operations on them."""
        if self._ranks is None:
            return tensors
        self._tensors = GroupTensors(tensors, self._ranks)
        return self._tensors

    def lead(self, work: Callable[[], int | None]) -> int:
        """Calls `work` on rank 0. Every rank gets the result, or an error if it raised
        P2PDilocoError."""
        ranks = self._ranks
        if ranks is None:
            return work() or 0
        if not self.leads:
            return self._follow(ranks)
        try:
            answer = work() or 0
        except P2PDilocoError as error:
            ranks.send(_Signal.FAILED)
            ranks.shared_text(str(error))
            raise
        ranks.send(_Signal.DONE, answer)
        return answer

    def broadcast(self, data: bytes) -> bytes:
        """Returns, on every rank, the bytes that rank 0 has passed."""
        return self._ranks.shared_bytes(data) if self._ranks else data

    def _follow(self, ranks: Ranks) -> int:
        signal, answer, _ = self._tensors.follow() if self._tensors else ranks.receive()
        if signal == _Signal.FAILED:
            raise UserError(ranks.shared_text(""))
        return answer
