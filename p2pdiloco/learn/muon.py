"""Muon: Nesterov momentum, orthogonalized by Newton-Schulz iterations.

`torch.optim.Muon` iterates in bf16, which is slow where the hardware has to emulate it.
`Float32Muon` is the same algorithm with the same state, so a checkpoint fits either. It also
takes stacks of experts, [N, R, C], and treats each expert's matrix by itself.

Shapes: N matrices, R rows, C columns.
"""

import math
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence

import torch
from torch import Tensor

from p2pdiloco.models.fragment_tensors import local_shard, shard_like, whole

MOMENTUM = 0.8
"""The momentum of runs whose spec names none."""
STATE_KEY = "momentum_buffer"

_QUINTIC = (3.4445, -4.7750, 2.0315)
_NUM_ITERATIONS = 5
_NORM_MIN = 1e-7
"""These three are the defaults of `torch.optim.Muon`."""

_BF16_VALUES_MIN = 1 << 15
"""On a CPU, smaller matrices are faster stacked in float32 than one by one in bf16."""
_BATCH_VALUES_MAX = 1 << 17
"""Small matrices are stacked up to this size, at which the iteration still fits the cache."""


def make_muon(
    matrices: Sequence[Tensor],
    learning_rate: float,
    weight_decay: float,
    momentum: float = MOMENTUM,
) -> torch.optim.Optimizer:
    """Returns the faster implementation for the matrices' device. Older torch has no Muon, and
    none takes stacks."""
    torch_can = hasattr(torch.optim, "Muon") and all(each.ndim == 2 for each in matrices)
    is_small = matrices[0].device.type == "cpu" and all(
        m.numel() < _BF16_VALUES_MIN for m in matrices
    )
    if torch_can and not is_small and has_native_bf16(matrices[0].device):
        return torch.optim.Muon(matrices, learning_rate, weight_decay, momentum)
    return Float32Muon(matrices, learning_rate, weight_decay, momentum)


def has_native_bf16(device: torch.device) -> bool:
    """Whether the device is known to multiply bf16 matrices in hardware."""
    if device.type == "cuda":
        return bool(torch.cuda.is_bf16_supported(including_emulation=False))
    capabilities: dict[str, object] = getattr(torch.cpu, "get_capabilities", dict)()
    return device.type == "cpu" and bool(capabilities.get("avx512_bf16"))


class Float32Muon(torch.optim.Optimizer):
    """`torch.optim.Muon` in float32, batched over matrices of equal shape."""

    def __init__(
        self, matrices: Iterable[Tensor], lr: float, weight_decay: float, momentum: float
    ) -> None:
        super().__init__(matrices, {"lr": lr, "weight_decay": weight_decay, "momentum": momentum})

    @torch.no_grad()
    def step(self) -> None:  # type: ignore[override]
        """Updates the matrices that have a gradient."""
        for group in self.param_groups:
            for batch in _batches(group["params"]):
                rate = group["lr"] * _shape_factor(batch[0])
                directions = torch.stack([self._advance(each, group["momentum"]) for each in batch])
                for matrix, update in zip(batch, orthogonalize(directions), strict=True):
                    matrix.mul_(1 - group["lr"] * group["weight_decay"]).sub_(update, alpha=rate)
            for stack in group["params"]:
                if stack.ndim == 3 and stack.grad is not None:
                    directions = self._advance(stack, group["momentum"])
                    _step_experts(stack, directions, group["lr"], group["weight_decay"])

    def _advance(self, matrix: Tensor, momentum: float) -> Tensor:
        """Adds the gradient to the moving average, and returns Nesterov's direction."""
        assert matrix.grad is not None
        state = self.state[matrix]
        if STATE_KEY not in state:
            state[STATE_KEY] = torch.zeros_like(matrix)
        return matrix.grad.lerp(state[STATE_KEY].lerp_(matrix.grad, 1 - momentum), momentum)


class ShardedMuon(torch.optim.Optimizer):
    """Muon for a sharded model, with momentum that is sharded like the weights. An update depends
    on the whole matrix, so each is gathered in turn, and every rank computes every update."""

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
            _step_with_momentum(weights, gradient, momentum, *settings)
            local_shard(matrix).copy_(shard_like(weights, matrix))
            local_shard(state[STATE_KEY]).copy_(shard_like(momentum, matrix))
        elif local_shard(matrix).numel():  # a shard of a stack consists of whole experts
            weights, gradient, momentum = map(local_shard, sharded)
            _step_with_momentum(weights, gradient, momentum, *settings)


def _step_with_momentum(
    weights: Tensor, gradient: Tensor, momentum: Tensor, *settings: float
) -> None:
    """Changes the weights and the momentum in place; `settings` are those of `make_muon`."""
    weights.grad = gradient
    optimizer = make_muon([weights], *settings)
    optimizer.state[weights][STATE_KEY] = momentum
    optimizer.step()


def orthogonalize(x_nrc: Tensor) -> Tensor:
    """Moves the singular values of each matrix close to 1. A matrix of zeros stays as it is."""
    linear, cubic, quintic = _QUINTIC
    is_tall = x_nrc.shape[1] > x_nrc.shape[2]
    x_nrc = x_nrc / torch.linalg.matrix_norm(x_nrc, keepdim=True).clamp(min=_NORM_MIN)
    for _ in range(_NUM_ITERATIONS):
        gram = x_nrc.mT @ x_nrc if is_tall else x_nrc @ x_nrc.mT  # the smaller of the two
        factor = torch.baddbmm(gram, gram, gram, beta=cubic, alpha=quintic)
        factor.diagonal(dim1=1, dim2=2).add_(linear)
        x_nrc = x_nrc @ factor if is_tall else factor @ x_nrc
    return x_nrc


def _step_experts(stack_nrc: Tensor, directions_nrc: Tensor, lr: float, decay: float) -> None:
    """Steps a stack of experts. One that got no token stays as it is, while its momentum fades.

    Orthogonalizing ignores length, so the fading momentum would move it at full speed for dozens of
    steps. Weight decay alone would shrink it to zero, where it gets no gradient ever again.
    """
    assert stack_nrc.grad is not None
    used = stack_nrc.grad.flatten(1).any(dim=1).nonzero().flatten()
    dtype = torch.bfloat16 if has_native_bf16(stack_nrc.device) else torch.float32
    is_cpu = stack_nrc.device.type == "cpu"
    size = max(1, _BATCH_VALUES_MAX // stack_nrc[0].numel()) if is_cpu else len(stack_nrc)
    for first in range(0, len(used), size):
        experts = used[first : first + size]
        updates = orthogonalize(directions_nrc[experts].to(dtype))
        decayed = stack_nrc[experts].mul_(1 - lr * decay)
        stack_nrc[experts] = decayed.sub_(updates, alpha=lr * _shape_factor(stack_nrc))


def _shape_factor(matrix: Tensor) -> float:
    rows, columns = matrix.shape[-2:]
    return math.sqrt(max(1, rows / columns))


def _batches(matrices: Iterable[Tensor]) -> Iterator[list[Tensor]]:
    by_shape: defaultdict[torch.Size, list[Tensor]] = defaultdict(list)
    for matrix in matrices:
        if matrix.ndim == 2 and matrix.grad is not None:
            by_shape[matrix.shape].append(matrix)
    for shape, equal in by_shape.items():
        size = max(1, _BATCH_VALUES_MAX // shape.numel())
        for first in range(0, len(equal), size):
            yield equal[first : first + size]
