"""Compiles a model's layers for training, and continues uncompiled if that fails."""

from collections.abc import Callable
from functools import wraps

import torch

from p2pdiloco.errors import one_line
from p2pdiloco.learn.shortcuts import leave_to_compiler
from p2pdiloco.models.hardware.accelerators import traits_of
from p2pdiloco.models.hardware.sharding import blocks_of


class CompiledLayers:
    """Compiles each layer of a model separately, for inputs of any length.

    Equal layers thus share one compilation, which happens in the first step. Evaluations run
    uncompiled, because they are not worth a second compilation.
    """

    def __init__(self, model: torch.nn.Module, device: str) -> None:
        self.problem: str | None = None
        """The reason why the layers run uncompiled, if they do."""
        if not traits_of(device).compiles:
            self.problem = f"torch cannot compile training for this {device} device"
            return
        blocks = list(blocks_of(model))
        if not blocks:
            self.problem = "the model has no list of layers"
            return
        _compile_backward_with_forward()
        leave_to_compiler(model)
        for block in blocks:
            block.forward = self._compiled(block.forward)

    def _compiled(self, forward: Callable[..., object]) -> Callable[..., object]:
        """Wraps a layer's `forward` so that training runs it compiled, unless compiling fails."""
        try:
            compiled = torch.compile(forward, dynamic=True, options={"compile_threads": 1})
        except RuntimeError as error:  # for example, if this Python is too new for torch
            self.problem = one_line(error)
            return forward

        @wraps(forward)
        def run(*args: object, **kwargs: object) -> object:
            if self.problem is None and torch.is_grad_enabled():
                try:
                    return compiled(*args, **kwargs)
                except torch._dynamo.exc.TorchDynamoException as error:
                    self.problem = one_line(getattr(error, "inner_exception", error))
            return forward(*args, **kwargs)

        return run


def _compile_backward_with_forward() -> None:
    """Makes torch compile each backward pass together with its forward pass.

    A failure then shows in the forward pass, which can still be repeated uncompiled.
    """
    from torch._functorch import config

    config.force_non_lazy_backward_lowering = True
