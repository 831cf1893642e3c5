"""Copies a model without copying its frozen base, so that one base serves several sets of weights.

A copy has modules, hooks and a config of its own. It can therefore be given another attention, or
be cast, without any effect on the original.
"""

import copy
from typing import TypeVar

import torch
from torch import Tensor
from torch.nn import Module, Parameter

from p2pdiloco.models.presets import cast, trained_parameters
from p2pdiloco.patching import patched

M = TypeVar("M", bound=Module)


def view_of(model: M) -> M:
    """Returns a copy in which every tensor shares its memory with the original's."""
    # A quantized weight is of a subclass that holds its scales, and is never cast or replaced.
    parameters = {
        id(each): Parameter(each.data, each.requires_grad) if type(each) is Parameter else each
        for each in model.parameters()
    }
    # Tensors also stand outside the parameters: scales, packed experts, and tables on the host.
    with patched(Tensor, "__deepcopy__", _itself), patched(Parameter, "__deepcopy__", _itself):
        return copy.deepcopy(model, parameters)


def with_own_weights(model: M, dtype: torch.dtype | None = None) -> M:
    """Returns a copy that has its own trained weights, and shares the frozen ones.

    With a `dtype`, all weights that are not quantized are cast to it. A frozen weight of another
    type is then copied too.
    """
    twin = view_of(model)
    for parameter in trained_parameters(twin).values():
        parameter.data = parameter.data.to(dtype or parameter.dtype, copy=True)
    if dtype:
        cast(twin, dtype)
    return twin


def _itself(tensor: Tensor, _memo: object) -> Tensor:
    return tensor
