"""Finds the steps of a script's training loop, and counts their tokens.

Merges change the weights when an iteration ends, so `OptimizerSteps` must not put that point in the
middle of one. A GAN, for example, still needs its generator's graph after its discriminator has
stepped. The decision depends only on counts of steps, so all ranks agree on it.

The tokens determine the script's weight in a merge. Unless the script reports them, `StepTokens`
estimates them from the shapes of the model's inputs in the first steps. The hooks for that are then
removed, so they cost nothing later. If the loop calls only parts of the model, as a GAN's does, the
first part that it calls stands for the model. The same hooks fingerprint the first batches.
"""

import hashlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from p2pdiloco.errors import UserError
from p2pdiloco.models.attached import digest_of

STAND_IN_STEPS = 16
"""If the last optimizer has not stepped for this many steps of an optimizer of other parameters,
those steps end iterations instead. A GAN's critic takes about five steps per iteration."""

SAMPLED_STEPS = 8
"""The number of first steps from which the tokens per step are estimated."""
TAGGED_BATCHES = 4
"""The number of first batches that the fingerprint covers."""

_SAMPLING: WeakKeyDictionary[nn.Module, StepTokens] = WeakKeyDictionary()
"""The counter of each hooked module. The hook itself is a plain function without state, so a copy
of the model is harmless and counts nothing."""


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

        If `last` is unknown or no longer steps, it is learnt from the order of the steps. In the
        order A, B, A, the second step of A shows that a new iteration has begun, so B is `last`.
        An optimizer of other parameters than those of `last` never takes its place.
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
        has_new_iteration_begun = count > 1
        if has_new_iteration_begun and self._heir:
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


def num_parameters(optimizer: Optimizer) -> int:
    return sum(len(group["params"]) for group in optimizer.param_groups)


class StepTokens:
    """Counts or estimates the tokens of each step of one model."""

    def __init__(self, model: nn.Module) -> None:
        self.batches_tag = 0
        """A digest of the first batches. It is 0 until they are seen, and if they are all equal."""
        self._reported: int | None = None
        self._sampled = 0
        """The tokens that the hooks have seen, summed over the sampled steps."""
        self._num_calls = self._num_steps = 0
        self._digests: list[str] = []
        self._hooks = {
            id(module): module.register_forward_pre_hook(_sample, with_kwargs=True)
            for module in _entries(model)
        }
        _SAMPLING.update(dict.fromkeys(_entries(model), self))

    @property
    def is_unknown(self) -> bool:
        """Whether the sampled steps have just ended without a report or a call of the model."""
        return self._num_steps == SAMPLED_STEPS and not self._sampled and self._reported is None

    def report(self, tokens: int) -> None:
        """Adds tokens to the current step. From then on, reports take precedence over
        the estimate."""
        self._reported = (self._reported or 0) + tokens

    def take(self) -> int:
        """Ends a step, and returns its tokens: at least 1."""
        self._num_steps += 1
        if self._num_steps == SAMPLED_STEPS:
            self.stop()
        tokens = self._reported or self._sampled // min(self._num_steps, SAMPLED_STEPS)
        if self._reported is not None:
            self._reported = 0
        return max(1, tokens)

    def count_calls_as_steps(self) -> None:
        """Ends the sampling for a loop whose steps are invisible, taking each call as one step."""
        if self._hooks and self._num_calls:
            self._sampled = SAMPLED_STEPS * self._sampled // self._num_calls
            self._num_steps = SAMPLED_STEPS
        self.stop()

    def stop(self) -> None:
        while self._hooks:
            self._hooks.popitem()[1].remove()

    def _count(self, module: nn.Module, inputs: object) -> None:
        """Counts a call of a hooked module. The first module to be called keeps the only hook."""
        batch = _batch_in(inputs)
        if batch is None or id(module) not in self._hooks:
            return
        for other in self._hooks.keys() - {id(module)}:
            self._hooks.pop(other).remove()
        self._sampled += tokens_in(batch)
        self._num_calls += 1
        if self._num_calls <= TAGGED_BATCHES:
            with suppress(RuntimeError, TypeError):  # it is sparse, nested, or under vmap
                self._digests.append(digest_of(batch.contiguous()))
        if self._num_calls == TAGGED_BATCHES and len(set(self._digests)) > 1:
            digest = hashlib.sha256("".join(self._digests).encode()).digest()
            self.batches_tag = int.from_bytes(digest[:4])


def tokens_in(inputs: object) -> int:
    """Returns the number of elements of the first tensor if it holds token ids, or else
    its rows."""
    batch = _batch_in(inputs)
    if batch is None:
        return 0
    are_ids = batch.ndim <= 2 and batch.dtype in (torch.int32, torch.int64)
    return batch.numel() if are_ids else len(batch)


def parameters_of(optimizer: Optimizer) -> list[Tensor]:
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]


def _unwrapped(given: object) -> Optimizer:
    """Returns the inner optimizer, since the wrappers of accelerate and Lightning call no hooks."""
    optimizer = getattr(given, "optimizer", given)
    if not (isinstance(optimizer, Optimizer) and hasattr(optimizer, "_optimizer_step_post_hooks")):
        raise UserError(f"attach takes a torch.optim.Optimizer, got {type(given).__name__}")
    return optimizer


def _batch_in(inputs: object) -> Tensor | None:
    """Finds the first nonempty tensor in nested inputs, preferring token ids and pixels."""
    match inputs:
        case Tensor() if inputs.ndim and inputs.numel():
            return inputs
        case Mapping():
            main = [inputs.get("input_ids"), inputs.get("pixel_values")]
            return _batch_in([*main, *inputs.values()])
        case list() | tuple():
            return next((each for each in map(_batch_in, inputs) if each is not None), None)
    return None


def _entries(module: nn.Module, is_root: bool = True) -> Iterator[nn.Module]:
    """Yields the model and its direct parts, looking through containers such as ModuleList.

    TorchScript modules are skipped, because they take no hooks.
    """
    if isinstance(module, torch.jit.ScriptModule):
        return
    is_container = type(module).forward is nn.Module.forward and "forward" not in vars(module)
    if not is_container:
        yield module
    # A model with `_orig_mod` is the wrapper of torch.compile, whose parts are left alone.
    if is_container or (is_root and "_orig_mod" not in module._modules):
        for child in module.children():
            yield from _entries(child, is_root=False)


def _sample(module: nn.Module, args: tuple[object, ...], kwargs: dict[str, object]) -> None:
    if torch.compiler.is_compiling() or not torch.is_grad_enabled():
        return
    counter = _SAMPLING.get(module)
    if counter:
        counter._count(module, [args, kwargs])
