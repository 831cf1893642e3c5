"""Counts the tokens of a script's steps, which determine its weight in a merge.

Unless the script reports its tokens, they are estimated from the shapes of the model's inputs in
the first steps. The hooks for that are then removed, so they cost nothing later. If the loop calls
only parts of the model, as a GAN's does, the first part that it calls stands for the model.

The same hooks compute a fingerprint of the first batches.
"""

import hashlib
from collections.abc import Iterator, Mapping
from contextlib import suppress
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn

from p2pdiloco.models.attached.module_file import digest_of

SAMPLED_STEPS = 8
"""The number of first steps from which the tokens per step are estimated."""
TAGGED_BATCHES = 4
"""The number of first batches that the fingerprint covers."""

_SAMPLING: WeakKeyDictionary[nn.Module, StepTokens] = WeakKeyDictionary()
"""The counter of each hooked module. The hook itself is a plain function without state, so a copy
of the model is harmless and counts nothing."""


class StepTokens:
    """Counts or estimates the tokens of each step of one model."""

    def __init__(self, model: nn.Module) -> None:
        self.batches_tag = 0
        """A digest of the first batches. It is 0 until they are seen, and if they are all equal."""
        self._reported: int | None = None
        self._sampled = self._num_calls = self._num_steps = 0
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
    if is_container or (is_root and "_orig_mod" not in module._modules):
        for child in module.children():
            yield from _entries(child, is_root=False)


def _sample(module: nn.Module, args: tuple[object, ...], kwargs: dict[str, object]) -> None:
    if torch.compiler.is_compiling() or not torch.is_grad_enabled():
        return
    counter = _SAMPLING.get(module)
    if counter:
        counter._count(module, [args, kwargs])
