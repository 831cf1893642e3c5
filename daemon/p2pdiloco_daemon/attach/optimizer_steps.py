"""Decides which steps of a script's optimizers end a step of the script.

Weights change there, so it must not be in the middle of an iteration: a GAN still needs its
generator's graph after the step of its discriminator. Only counts decide, so all ranks agree.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from weakref import WeakKeyDictionary

from torch import Tensor
from torch.optim import Optimizer

from p2pdiloco.errors import UserError

STAND_IN_STEPS = 16
"""An optimizer of other parameters counts after so many steps without one of the last optimizer.
A critic takes about five."""


@dataclass(slots=True)
class _Seen:
    num_parameters: int
    own: set[int]
    """The ids of its parameters that are the model's."""


class OptimizerSteps:
    """Finds the optimizer step that ends an iteration. `last` steps last in an iteration. Another
    optimizer of its parameters can replace it."""

    def __init__(self, tensors: Iterable[Tensor], given: Sequence[Optimizer]) -> None:
        self.last = given[-1] if given else None
        self._own = {id(tensor) for tensor in tensors}
        self._seen: WeakKeyDictionary[Optimizer, _Seen] = WeakKeyDictionary()
        self._counts: WeakKeyDictionary[Optimizer, int] = WeakKeyDictionary()
        """The steps of the others since that of `last`."""
        self._heir: Optimizer | None = None

    def is_own(self, optimizer: Optimizer) -> bool:
        """Whether it steps any of the model's parameters."""
        return bool(self._own_of(optimizer))

    def ends_step(self, optimizer: Optimizer) -> bool:
        """Returns whether this step ends an iteration. Call it after each step of one that
        `is_own`."""
        if optimizer is self.last:
            self._counts.clear()
            self._heir = None
            return True
        count = self._counts[optimizer] = self._counts.get(optimizer, 0) + 1
        ruled = self._own_of(self.last) if self.last else set()
        if ruled and ruled.isdisjoint(self._own_of(optimizer)):
            return count >= STAND_IN_STEPS
        if count > 1 and self._heir:  # a new iteration has begun, so the one before ended the last
            self.last, self._heir = self._heir, None
            self._counts.clear()
            return optimizer is self.last
        self._heir = optimizer
        return False

    def _own_of(self, optimizer: Optimizer) -> set[int]:
        seen, num = self._seen.get(optimizer), num_parameters(optimizer)
        if seen is None or seen.num_parameters != num:
            own = self._own.intersection(map(id, parameters_of(optimizer)))
            seen = self._seen[optimizer] = _Seen(num, own)
        return seen.own


def optimizers_in(given: object) -> list[Optimizer]:
    """Reads the argument of `attach`. Raises UserError."""
    if given is None:
        return []
    return [*map(_unwrapped, given if isinstance(given, list | tuple) and given else [given])]


def parameters_of(optimizer: Optimizer) -> list[Tensor]:
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]


def num_parameters(optimizer: Optimizer) -> int:
    return sum(len(group["params"]) for group in optimizer.param_groups)


def _unwrapped(given: object) -> Optimizer:
    """Returns the inner optimizer, since the wrappers of accelerate and Lightning call no hooks."""
    optimizer = getattr(given, "optimizer", given)
    if not (isinstance(optimizer, Optimizer) and hasattr(optimizer, "_optimizer_step_post_hooks")):
        raise UserError(f"attach takes a torch.optim.Optimizer, got {type(given).__name__}")
    return optimizer
