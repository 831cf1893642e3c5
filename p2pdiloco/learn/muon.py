"""Muon: Nesterov momentum, orthogonalized by Newton-Schulz iterations.

It is the algorithm of `torch.optim.Muon` with the same state, but steps matrices of equal shape
together, and iterates in float32 where bf16 is emulated. It also takes stacks of experts,
[N, R, C], and treats each expert's matrix by itself.

Shapes: N matrices, R rows, C columns.
"""

import math
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence

import torch
from torch import Tensor

from p2pdiloco.models.fragment_tensors import is_sharded, local_shard, shard_like, whole
from p2pdiloco.models.hardware.accelerators import has_native_bf16, is_out_of_memory
from p2pdiloco.spec import InnerSpec

MOMENTUM = 0.8
"""The momentum of runs whose spec names none."""
STATE_KEY = "momentum_buffer"

_QUINTIC = (3.4445, -4.7750, 2.0315)
_NUM_ITERATIONS = 5
_NORM_MIN = 1e-7
"""This and the two constants above are the defaults of `torch.optim.Muon`."""

_BF16_VALUES_MIN = 1 << 15
"""The smallest matrix that a CPU orthogonalizes in bf16. Smaller ones are faster in float32."""
_BATCH_VALUES_MAX = 1 << 17
"""On a CPU, matrices are stacked up to this size, at which the iteration still fits the cache."""
_GPU_BATCH_VALUES_MAX = 1 << 24
"""The most values in a batch of matrices on a GPU. Its temporary tensors take up to 0.3 GB."""

_REPORT_PROGRESS = torch.nn.Identity()
"""A learner shows that it is not hung by its calls of modules. A CPU may take minutes for a large
model's updates, so each batch of them passes through this one."""


def make_muon(matrices: Sequence[Tensor], spec: InnerSpec) -> torch.optim.Optimizer:
    """Builds Muon for these matrices, in its sharded form if they are sharded."""
    make = ShardedMuon if is_sharded(matrices[0]) else Muon
    return make(matrices, spec.muon_learning_rate, spec.weight_decay, spec.muon_momentum)


class Muon(torch.optim.Optimizer):
    """Muon, applied to batches of matrices of equal shape.

    A step reads nothing back from the device.
    """

    _batch_size_max: int | None = None
    """The most matrices in a batch. It is None until memory has run out."""

    def __init__(
        self, matrices: Iterable[Tensor], lr: float, weight_decay: float, momentum: float = MOMENTUM
    ) -> None:
        super().__init__(matrices, {"lr": lr, "weight_decay": weight_decay, "momentum": momentum})

    @torch.no_grad()
    def step(self) -> None:  # type: ignore[override]
        """Updates the matrices that have a gradient."""
        for group in self.param_groups:
            lr = group["lr"]
            decay = group["weight_decay"]
            momentum = group["momentum"]
            for batch in _batches(group["params"]):
                self._update_averages(batch, momentum)
                if batch[0].ndim == 3:
                    _step_experts(batch[0], self._directions(batch, momentum)[0], lr, decay)
                else:
                    self._step_matrices(batch, lr, decay, momentum)

    def _step_matrices(
        self, matrices: list[Tensor], lr: float, decay: float, momentum: float
    ) -> None:
        """Steps matrices of equal shape, as many at a time as there is memory for."""
        remaining = matrices
        while remaining:
            updates = self._first_updates(remaining, momentum)
            stepped = remaining[: len(updates)]
            remaining = remaining[len(updates) :]
            torch._foreach_mul_(stepped, 1 - lr * decay)
            torch._foreach_sub_(stepped, updates, alpha=lr * _shape_factor(stepped[0]))
            del updates  # The next updates need this memory.

    def _update_averages(self, matrices: list[Tensor], momentum: float) -> None:
        """Adds the gradients to their moving averages."""
        for matrix in matrices:
            if STATE_KEY not in self.state[matrix]:
                self.state[matrix][STATE_KEY] = torch.zeros_like(matrix)
        torch._foreach_lerp_(self._averages(matrices), _gradients(matrices), 1 - momentum)

    def _averages(self, matrices: list[Tensor]) -> list[Tensor]:
        return [self.state[matrix][STATE_KEY] for matrix in matrices]

    def _directions(self, matrices: list[Tensor], momentum: float) -> list[Tensor]:
        """Returns Nesterov's directions."""
        return list(torch._foreach_lerp(_gradients(matrices), self._averages(matrices), momentum))

    def _first_updates(self, matrices: list[Tensor], momentum: float) -> tuple[Tensor, ...]:
        """Returns the updates of as many of the first matrices as there is memory for.

        This changes no tensor, so it can try again with half as many when memory runs out.
        """
        while True:
            some = matrices[: self._batch_size_max]
            try:
                return _updates(torch.stack(self._directions(some, momentum))).unbind()
            except (MemoryError, RuntimeError) as error:
                if len(some) == 1 or not is_out_of_memory(error):
                    raise
                self._batch_size_max = len(some) // 2


class ShardedMuon(torch.optim.Optimizer):
    """Muon for a sharded model, whose momentum is sharded like the weights.

    An update depends on the whole matrix, so each matrix is gathered in turn, and every rank
    computes every update.
    """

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
    """Changes the weights and the momentum in place; `settings` are those of `Muon`."""
    weights.grad = gradient
    optimizer = Muon([weights], *settings)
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


def _updates(directions_nrc: Tensor) -> Tensor:
    """Orthogonalizes the directions in the faster type, and returns them in their original type."""
    device = directions_nrc.device
    size = directions_nrc.shape[1:].numel()
    is_small = device.type == "cpu" and size < _BF16_VALUES_MIN
    dtype = torch.bfloat16 if not is_small and has_native_bf16(device) else torch.float32
    updates_nrc: Tensor = _REPORT_PROGRESS(orthogonalize(directions_nrc.to(dtype)))
    return updates_nrc.to(directions_nrc.dtype)


def _step_experts(stack_nrc: Tensor, directions_nrc: Tensor, lr: float, decay: float) -> None:
    """Steps a stack of experts. An expert without tokens is unchanged, but its momentum fades.

    Orthogonalizing ignores magnitude, so the fading momentum would move that expert at full speed
    for dozens of steps. Weight decay alone would shrink it to zero, where it never gets a gradient
    again.
    """
    assert stack_nrc.grad is not None
    rates_n11 = lr * stack_nrc.grad.flatten(1).any(dim=1)[:, None, None]
    size = _batch_size(stack_nrc)
    factor = _shape_factor(stack_nrc)
    for first in range(0, len(stack_nrc), size):
        some = slice(first, first + size)
        decayed = stack_nrc[some].mul_(1 - rates_n11[some] * decay)
        decayed.addcmul_(_updates(directions_nrc[some]), rates_n11[some], value=-factor)


def _gradients(matrices: Sequence[Tensor]) -> list[Tensor]:
    return [matrix.grad for matrix in matrices if matrix.grad is not None]


def _shape_factor(matrix: Tensor) -> float:
    rows, columns = matrix.shape[-2:]
    return math.sqrt(max(1, rows / columns))


def _batch_size(matrix: Tensor) -> int:
    values_max = _BATCH_VALUES_MAX if matrix.device.type == "cpu" else _GPU_BATCH_VALUES_MAX
    return max(1, values_max // matrix.shape[-2:].numel())


def _batches(matrices: Sequence[Tensor]) -> Iterator[list[Tensor]]:
    """Yields the matrices that have a gradient, in batches of equal shape.

    A stack of experts is a batch by itself.
    """
    by_shape: defaultdict[torch.Size, list[Tensor]] = defaultdict(list)
    for matrix in matrices:
        if matrix.grad is not None:
            by_shape[matrix.shape].append(matrix)
    for shape, same_shape in by_shape.items():
        size = _batch_size(same_shape[0]) if len(shape) == 2 else 1
        for first in range(0, len(same_shape), size):
            yield same_shape[first : first + size]
