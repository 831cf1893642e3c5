"""Compiles a model's layers for training, and continues uncompiled if that fails."""

from collections.abc import Callable
from functools import wraps

import torch

from p2pdiloco.errors import one_line
from p2pdiloco.learn.shortcuts import leave_to_compiler
from p2pdiloco.models.accelerators import traits_of
from p2pdiloco.models.sharding import blocks_of


class CompiledLayers:
    """Each layer by itself, so that equal layers share one compilation, for inputs of any length.
    That happens in the first step. Evaluations are not worth a second one."""

    def __init__(self, model: torch.nn.Module, device: str) -> None:
        self.problem: str | None = None
        """Why the layers run uncompiled."""
        if not traits_of(device).compiles:
            self.problem = f"torch cannot compile training for this {device} device"
        elif not (blocks := list(blocks_of(model))):
            self.problem = "the model has no list of layers"
        else:
            _fail_in_forward_passes()
            leave_to_compiler(model)
            for block in blocks:
                block.forward = self._compiled(block.forward)

    def _compiled(self, forward: Callable[..., object]) -> Callable[..., object]:
        try:
            compiled = torch.compile(forward, dynamic=True, options={"compile_threads": 1})
        except RuntimeError as error:  # as for a Python that is too new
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


def _fail_in_forward_passes() -> None:
    """Has each backward pass compiled with its forward pass, which can still be repeated."""
    from torch._functorch import config

    if hasattr(config, "force_non_lazy_backward_lowering"):  # older torch lacks it
        config.force_non_lazy_backward_lowering = True
