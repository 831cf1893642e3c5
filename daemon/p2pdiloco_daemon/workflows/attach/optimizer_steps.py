"""Decides which optimizer step ends an iteration of a script's training loop.

Merges change the weights at that point, so it must not lie in the middle of an iteration. A GAN,
for example, still needs its generator's graph after its discriminator has stepped. The decision
depends only on counts of steps, so all ranks agree on it.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from weakref import WeakKeyDictionary

from torch import Tensor
from torch.optim import Optimizer

from p2pdiloco.errors import UserError

STAND_IN_STEPS = 16
"""If the last optimizer has not stepped for this many steps of an optimizer of other parameters,
those steps end iterations instead. A GAN's critic takes about five steps per iteration."""


@dataclass(slots=True)
class _Seen:
    """What is known about one optimizer's parameters, cached until their number changes."""

    num_parameters: int
    own: set[int]
    """The ids of its parameters that are the model's."""


class OptimizerSteps:
    """Finds the optimizer step that ends an iteration.

    `last` is the optimizer that steps last in an iteration. If the script replaces it by another
    optimizer of the same parameters, that one becomes `last`.
    """

    def __init__(self, tensors: Iterable[Tensor], given: Sequence[Optimizer]) -> None:
        self.last = given[-1] if given else None
        self._own = {id(tensor) for tensor in tensors}
        self._seen: WeakKeyDictionary[Optimizer, _Seen] = WeakKeyDictionary()
        self._counts: WeakKeyDictionary[Optimizer, int] = WeakKeyDictionary()
        """The steps of each other optimizer since `last` has stepped."""
        self._heir: Optimizer | None = None
        """The optimizer that becomes `last` if a new iteration begins without a step of `last`."""

    def is_own(self, optimizer: Optimizer) -> bool:
        """Returns whether the optimizer updates any of the model's parameters."""
        return bool(self._own_of(optimizer))

    def ends_step(self, optimizer: Optimizer) -> bool:
        """Returns whether the step that `optimizer` has just taken ends an iteration.

        Call this after every step of an optimizer for which `is_own` is true.
        """
        if optimizer is self.last:
            self._counts.clear()
            self._heir = None
            return True
        count = self._counts.get(optimizer, 0) + 1
        self._counts[optimizer] = count
        of_last = self._own_of(self.last) if self.last else set()
        if of_last and of_last.isdisjoint(self._own_of(optimizer)):
            return count >= STAND_IN_STEPS
        if count > 1 and self._heir:  # a new iteration has begun, so the one before ended the last
            self.last = self._heir
            self._heir = None
            self._counts.clear()
            return optimizer is self.last
        self._heir = optimizer
        return False

    def _own_of(self, optimizer: Optimizer) -> set[int]:
        seen = self._seen.get(optimizer)
        num = num_parameters(optimizer)
        if seen is None or seen.num_parameters != num:
            own = self._own.intersection(map(id, parameters_of(optimizer)))
            seen = self._seen[optimizer] = _Seen(num, own)
        return seen.own


def optimizers_in(given: object) -> list[Optimizer]:
    """Returns the optimizers in the argument of `attach`. Raises UserError for anything else."""
    if given is None:
        return []
    if isinstance(given, list | tuple) and given:
        return [_unwrapped(each) for each in given]
    return [_unwrapped(given)]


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
