"""Data parallelism among a learner's ranks, which gives the same gradient as a single device.

Every rank draws the whole batch and computes its own share of it. The ranks are those of
torch.distributed's default group, which must also accept CPU tensors.

The statistics of batch normalization are those of rank 0. In a sharded model, an unused parameter
gets a gradient of zero.
"""

import math
from collections.abc import Callable, Collection, Iterator, Sequence

import torch
import torch.distributed as dist
from torch import Tensor

from p2pdiloco.models.fragment_tensors import local_shard

_NORM_EPSILON = 1e-6
"""The epsilon of `torch.nn.utils.clip_grad_norm_`."""


def deal[E](examples: Sequence[E], cost: Callable[[E], int], num_ranks: int) -> list[list[E]]:
    """Gives each example to the rank that has the least work so far.

    With the costliest examples first, the slowest rank takes at most a third longer than it must.
    """
    shares: list[list[E]] = [[] for _ in range(num_ranks)]
    loads = [0] * num_ranks
    for example in examples:
        rank = loads.index(min(loads))
        shares[rank].append(example)
        loads[rank] += cost(example)
    return shares


def _equal_cost(_example: object) -> int:
    return 1


class Parallelism:
    """The interface of data parallelism, and its implementation for a single device."""

    can_repeat = True
    """Whether a rank that has run out of memory can start its passes again by itself."""
    is_alone = True

    def all_have(self, value: int) -> bool:
        """Returns whether every rank has passed the same value."""
        return True

    def micro_batches[E](
        self, examples: Sequence[E], size: int, cost: Callable[[E], int] = _equal_cost
    ) -> Iterator[tuple[Sequence[E], float]]:
        """Yields this rank's micro-batches, each with a factor for its loss.

        `cost` returns an example's work, and must do so alike on all ranks.
        """
        for first in range(0, len(examples), size):
            yield examples[first : first + size], 1.0

    def combine(self, parameters: Collection[Tensor], loss: float) -> float:
        """Completes the gradients after the last pass, and returns the loss of the whole batch."""
        return loss

    def clip(self, parameters: Collection[Tensor], norm_max: float) -> float:
        """Clips the gradient, and returns its norm before clipping, on which all ranks agree."""
        return torch.nn.utils.clip_grad_norm_(parameters, norm_max).item()


class _Group(Parallelism):
    """The base class for a rank that is one of several."""

    is_alone = False

    def __init__(self) -> None:
        self._rank = dist.get_rank()
        self._size = dist.get_world_size()

    def all_have(self, value: int) -> bool:
        extremes = torch.tensor([value, -value])  # One reduction gives the maximum and the minimum.
        dist.all_reduce(extremes, dist.ReduceOp.MAX)
        return bool(extremes[0] == -extremes[1])

    def micro_batches[E](
        self, examples: Sequence[E], size: int, cost: Callable[[E], int] = _equal_cost
    ) -> Iterator[tuple[Sequence[E], float]]:
        shares = deal(examples, cost, self._size)
        return super().micro_batches(shares[self._rank], size)


class Replicas(_Group):
    """Distributed data parallelism: each rank holds the whole model.

    The gradients are summed after the last pass. torch's wrapper would do so during that pass,
    where a rank that runs out of memory, or has no example, leaves the others waiting.
    """

    def combine(self, parameters: Collection[Tensor], loss: float) -> float:
        """Sums the ranks' gradients. A parameter that no rank has used stays without one."""
        has_gradient = [each.grad is not None for each in parameters]
        total, *num_users = _sum_over_ranks([loss, *has_gradient])
        pending = []
        for parameter, is_used in zip(parameters, num_users, strict=True):
            if is_used:
                if parameter.grad is None:
                    parameter.grad = torch.zeros_like(parameter)
                pending.append(dist.all_reduce(parameter.grad, async_op=True))
        for work in pending:
            work.wait()
        return total


class Shards(_Group):
    """FSDP2, for a model that has been through `p2pdiloco.models.hardware.sharding.shard_model`."""

    can_repeat = False

    def micro_batches[E](
        self, examples: Sequence[E], size: int, cost: Callable[[E], int] = _equal_cost
    ) -> Iterator[tuple[Sequence[E], float]]:
        """Yields this rank's micro-batches, each with a factor for its loss.

        Every pass gathers weights from all ranks, so a rank with fewer examples adds a pass with a
        factor of 0. A real pass has the number of ranks as its factor, which turns FSDP's mean over
        the ranks into a sum. The ranks wait for each other in every pass, so `cost` is ignored.
        """
        own = [part for part, _ in super().micro_batches(examples, size)]
        num_passes = math.ceil(len(examples) / (self._size * size))
        for index in range(num_passes):
            if index < len(own):
                yield own[index], self._size
            else:
                yield examples[-1:], 0.0

    def combine(self, parameters: Collection[Tensor], loss: float) -> float:
        return _sum_over_ranks([loss])[0] / self._size

    def clip(self, parameters: Collection[Tensor], norm_max: float) -> float:
        shards = [local_shard(each.grad) for each in parameters if each.grad is not None]
        nonempty = [shard for shard in shards if shard.numel()]
        own_norm = torch.nn.utils.get_total_norm(nonempty).item()
        (squared_norm,) = _sum_over_ranks([own_norm * own_norm])
        norm = math.sqrt(squared_norm)
        if norm > norm_max:
            for shard in shards:
                shard.mul_(norm_max / (norm + _NORM_EPSILON))
        return norm


def _sum_over_ranks(values: Sequence[float]) -> list[float]:
    sums = torch.tensor(values, dtype=torch.float64)
    dist.all_reduce(sums)
    return sums.tolist()
