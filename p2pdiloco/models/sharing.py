"""Lets one frozen base serve several sets of weights: a worker's copies, and DPO's reference.

A copy has modules, hooks and a config of its own. It can therefore be given another attention, or
be cast, without any effect on the original.

The reference is the model that a run began with. A new adapter adds nothing, so that is usually
just the base. If the run began with an earlier adapter, the run's files include a copy of it.
"""

import copy
from contextlib import AbstractContextManager
from functools import cached_property

import torch
from safetensors.torch import load_file, save_file
from torch import Tensor
from torch.nn import Module, Parameter
from transformers import PreTrainedModel

from p2pdiloco.models.adapters import with_modules, without_adapter
from p2pdiloco.models.presets import trained_parameters
from p2pdiloco.patching import patched
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.files import RunFiles, listed

_REFERENCE_FILE = "reference.safetensors"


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


def save_reference(model: PreTrainedModel, spec: RunSpec, files: RunFiles) -> None:
    """Writes the adapter's initial weights, if the run needs them as its reference."""
    if spec.traits.has_reference and spec.adapter and spec.adapter.start:
        trained = {name: each for name, each in model.named_parameters() if each.requires_grad}
        save_file(trained, files.model / _REFERENCE_FILE)


class Reference:
    """Temporarily turns the trained model into the reference.

    It swaps modules rather than values, because FSDP2 and autocast keep copies of the values.
    """

    def __init__(self, model: PreTrainedModel, spec: RunSpec, files: RunFiles) -> None:
        self._model = model
        self._path = files.model / _REFERENCE_FILE
        self._is_base = not listed(spec, f"model/{_REFERENCE_FILE}")

    def in_place(self) -> AbstractContextManager[None]:
        """Makes the model compute as the reference does within the `with` block."""
        if self._is_base:
            return without_adapter(self._model)
        return with_modules(self._model, self._first_modules)

    @cached_property
    def _first_modules(self) -> dict[str, torch.nn.Module]:
        """Frozen copies of the adapter's modules with their initial weights, by name."""
        modules = {}
        for name, value in load_file(self._path).items():
            path, _, leaf = name.rpartition(".")
            trained = self._model.get_submodule(path)
            weight = getattr(trained, leaf)
            first = torch.nn.Parameter(value.to(weight.device, weight.dtype), requires_grad=False)
            modules[path] = copy.deepcopy(trained, {id(weight): first})
        return modules


def _itself(tensor: Tensor, _memo: object) -> Tensor:
    return tensor
