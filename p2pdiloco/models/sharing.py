"""Copies a model without copying its frozen base, so that one base serves several sets of weights.

A copy has modules, hooks and a config of its own. It can therefore be given another attention, or
be cast, without any effect on the original.
"""

import copy

import torch
from torch import Tensor
from torch.nn import Module, Parameter

from p2pdiloco.models.presets import trained_parameters
from p2pdiloco.patching import patched


def view_of[M: Module](model: M, dtype: torch.dtype | None = None) -> M:
    """Returns a copy whose tensors share their memory with the original's.

    With a `dtype`, the frozen weights that are not quantized have that type. Those of another type
    are then copied.
    """

    def view(parameter: Parameter) -> Parameter:
        is_cast = dtype and parameter.is_floating_point() and not parameter.requires_grad
        values = parameter.data.to(dtype) if is_cast else parameter.data
        return Parameter(values, parameter.requires_grad)

    # A quantized weight is of a subclass that holds its scales, and is never cast or replaced.
    parameters = {
        id(each): view(each) if type(each) is Parameter else each for each in model.parameters()
    }
    # Tensors also stand outside the parameters: scales, packed experts, and tables on the host.
    with patched(Tensor, "__deepcopy__", _itself), patched(Parameter, "__deepcopy__", _itself):
        return copy.deepcopy(model, parameters)


def with_own_weights[M: Module](model: M, dtype: torch.dtype | None = None) -> M:
    """Returns a copy that has its own trained weights, and shares the frozen ones.

    With a `dtype`, all weights that are not quantized have that type.
    """
    twin = view_of(model, dtype)
    for parameter in trained_parameters(twin).values():
        parameter.data = parameter.data.to(dtype or parameter.dtype, copy=True)
    return twin


def _itself(tensor: Tensor, _memo: object) -> Tensor:
    return tensor
