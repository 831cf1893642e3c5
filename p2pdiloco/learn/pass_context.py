"""Lets the evaluation of a model in training compute as its steps do.

A task evaluates a bare model, and knows nothing of the loop that trains it. The loop therefore
registers the context of its passes here: its autocast, its fused layers and its attention.
"""

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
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
