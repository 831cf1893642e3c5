"""The contexts in which a model in training is evaluated.

A task evaluates a bare model, and knows nothing of the loop that trains it. The loop therefore
registers the context of its passes here: its autocast, its fused layers and its attention.
"""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from weakref import WeakKeyDictionary, WeakMethod

import torch

PassContext = Callable[[], AbstractContextManager[object]]

_CONTEXTS: WeakKeyDictionary[torch.nn.Module, WeakMethod[PassContext]] = WeakKeyDictionary()


def register_pass_context(model: torch.nn.Module, method: PassContext) -> None:
    """Makes `as_in_training` call this method of a loop, for as long as the loop exists."""
    _CONTEXTS[model] = WeakMethod(method)


def as_in_training(model: torch.nn.Module) -> AbstractContextManager[object]:
    """Returns the context of the model's training passes, which is empty if no loop trains it.

    It must not be entered within a step. All ranks of a sharded model must enter it together,
    because the loop may first have to probe its shortcuts.
    """
    method = _CONTEXTS[model]() if model in _CONTEXTS else None
    return method() if method else nullcontext()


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
