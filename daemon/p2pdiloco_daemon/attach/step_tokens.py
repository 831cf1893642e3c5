"""How many tokens a step of a script has, which decides the script's weight in a merge.

Unless the script reports them, they are estimated from the shapes of the model's inputs in the
first steps. The hook is then removed, so that it costs nothing.
"""

from collections.abc import Mapping
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn

SAMPLED_STEPS = 8

_SAMPLING: "WeakKeyDictionary[nn.Module, StepTokens]" = WeakKeyDictionary()
"""The hook is a plain function, so that a copy of the model is harmless and counts nothing."""


class StepTokens:
    def __init__(self, model: nn.Module) -> None:
        self._reported: int | None = None
        self._sampled = 0
        self._num_steps = 0
        _SAMPLING[model] = self
        self._hook = model.register_forward_pre_hook(_sample, with_kwargs=True)

    @property
    def is_unknown(self) -> bool:
        """Whether the sampled steps have just ended without a report or a call of the model."""
        return self._num_steps == SAMPLED_STEPS and not self._sampled and self._reported is None

    def report(self, tokens: int) -> None:
        self._reported = (self._reported or 0) + tokens

    def take(self) -> int:
        """Ends a step, and returns its tokens: at least 1."""
        self._num_steps += 1
        if self._num_steps == SAMPLED_STEPS:
            self.stop()
        tokens = self._reported or self._sampled // min(self._num_steps, SAMPLED_STEPS)
        self._reported = self._reported and 0
        return max(1, tokens)

    def stop(self) -> None:
        self._hook.remove()


def tokens_in(inputs: object) -> int:
    """Of the first tensor: its elements if it holds token ids, and otherwise its rows."""
    match inputs:
        case Tensor() if inputs.ndim:
            are_ids = inputs.ndim <= 2 and inputs.dtype in (torch.int32, torch.int64)
            return inputs.numel() if are_ids else len(inputs)
        case Mapping():
            main = [inputs.get("input_ids"), inputs.get("pixel_values")]
            return tokens_in([*main, *inputs.values()])
        case list() | tuple():
            return next(filter(None, map(tokens_in, inputs)), 0)
    return 0


def _sample(model: nn.Module, args: tuple[object, ...], kwargs: dict[str, object]) -> None:
    if torch.compiler.is_compiling() or torch.jit.is_tracing():  # type: ignore[attr-defined, no-untyped-call]
        return
    if torch.is_grad_enabled() and (counter := _SAMPLING.get(model)):
        counter._sampled += tokens_in([args, kwargs])
