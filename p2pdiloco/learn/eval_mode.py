"""A context manager that puts modules into evaluation mode."""

from collections.abc import Iterator
from contextlib import contextmanager

import torch


@contextmanager
def eval_mode(*modules: torch.nn.Module) -> Iterator[None]:
    """Turns off dropout and the updates of running statistics, but not gradients."""
    modes = [module.training for module in modules]
    for module in modules:
        module.eval()
    try:
        yield
    finally:
        for module, mode in zip(modules, modes, strict=True):
            module.train(mode)
