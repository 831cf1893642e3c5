"""Muon for a sharded model, which gathers each whole matrix in turn."""

from collections.abc import Iterable

import torch
from torch import Tensor

from p2pdiloco.learn.muon import MOMENTUM, STATE_KEY, make_muon
from p2pdiloco.models.fragment_tensors import local_shard, shard_like, whole


class ShardedMuon(torch.optim.Optimizer):
    """Muon with momentum that is sharded like the weights. Every rank computes every update."""

    def __init__(
        self, matrices: Iterable[Tensor], lr: float, weight_decay: float, momentum: float = MOMENTUM
    ) -> None:
        super().__init__(matrices, {"lr": lr, "weight_decay": weight_decay, "momentum": momentum})

    @torch.no_grad()
    def step(self) -> None:  # type: ignore[override]
        """Updates the matrices that have a gradient."""
        for group in self.param_groups:
            for matrix in group["params"]:
                if matrix.grad is not None:
                    self._update(matrix, group["lr"], group["weight_decay"], group["momentum"])

    def _update(self, matrix: Tensor, *settings: float) -> None:
        assert matrix.grad is not None
        state = self.state[matrix]
        if STATE_KEY not in state:
            state[STATE_KEY] = torch.zeros_like(matrix)
        sharded = matrix, matrix.grad, state[STATE_KEY]
        if matrix.ndim == 2:
            weights, gradient, momentum = map(whole, sharded)
            _step(weights, gradient, momentum, *settings)
            local_shard(matrix).copy_(shard_like(weights, matrix))
            local_shard(state[STATE_KEY]).copy_(shard_like(momentum, matrix))
        elif local_shard(matrix).numel():  # a shard of a stack consists of whole experts
            weights, gradient, momentum = map(local_shard, sharded)
            _step(weights, gradient, momentum, *settings)


def _step(weights: Tensor, gradient: Tensor, momentum: Tensor, *settings: float) -> None:
    """Changes the weights and the momentum in place; `settings` are those of `make_muon`."""
    weights.grad = gradient
    optimizer = make_muon([weights], *settings)
    optimizer.state[weights][STATE_KEY] = momentum
    optimizer.step()
