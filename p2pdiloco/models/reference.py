"""The reference model of DPO: the model that a run began with, sharing the trained model's base.

A new adapter adds nothing, so the reference is usually just the base. If the run began with an
earlier adapter, the run's files include a copy of that adapter.
"""

import copy
from contextlib import AbstractContextManager
from functools import cached_property

import torch
from safetensors.torch import load_file, save_file
from transformers import PreTrainedModel

from p2pdiloco.models.adapters import with_modules, without_adapter
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.files import RunFiles, listed

_FILE = "reference.safetensors"


def save_reference(model: PreTrainedModel, spec: RunSpec, files: RunFiles) -> None:
    """Writes the adapter's initial weights, if the run needs them as its reference."""
    if spec.traits.has_reference and spec.adapter and spec.adapter.start:
        trained = {name: each for name, each in model.named_parameters() if each.requires_grad}
        save_file(trained, files.model / _FILE)


class Reference:
    """Temporarily turns the trained model into the reference.

    It swaps modules rather than values, because FSDP2 and autocast keep copies of the values.
    """

    def __init__(self, model: PreTrainedModel, spec: RunSpec, files: RunFiles) -> None:
        self._model = model
        self._path = files.model / _FILE
        self._is_base = not listed(spec, f"model/{_FILE}")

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
