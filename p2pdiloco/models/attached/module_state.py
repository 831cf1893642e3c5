"""The tensors of any `nn.Module`, under the names that a run knows them by.

Wrappers (DDP, torch.compile, activation checkpointing) are left out of the names, and a tied tensor
counts once, under its first name. A tensor is trained if it requires a gradient, and merged as a
buffer if it is a persistent buffer of finite floats. All others stay fixed.
"""

from collections.abc import Iterator, Mapping
from typing import Literal

import torch
from torch import Tensor, nn
from torch.nn.parallel import DataParallel, DistributedDataParallel

from p2pdiloco.errors import UserError
from p2pdiloco.models.fragment_tensors import local_shard

Role = Literal["trained", "buffer", "fixed"]

_WRAPPED_AS = ("_orig_mod", "_checkpoint_wrapped_module")
"""The attributes in which torch's wrappers hold their module."""


class ModuleState(Mapping[str, Tensor]):
    """A module's tensors by name. `aliases` maps the other names of a tied tensor to its first."""

    def __init__(self, model: nn.Module) -> None:
        self.aliases: dict[str, str] = {}
        self._parameters: dict[str, Tensor] = {}
        self._buffers: dict[str, tuple[nn.Module, str]] = {}
        self._embeddings: set[str] = set()
        first_names: dict[int, str] = {}
        for prefix, module in _modules(model, ""):
            for attribute, tensor in _own_tensors(module):
                name = prefix + attribute
                _require_values(name, tensor)
                first = first_names.setdefault(id(tensor), name)
                if first != name:
                    self.aliases[name] = first
                elif attribute in module._parameters:
                    self._parameters[name] = tensor
                else:
                    self._buffers[name] = module, attribute
                if isinstance(module, nn.Embedding | nn.EmbeddingBag):
                    self._embeddings.add(first)

    def __getitem__(self, name: str) -> Tensor:
        if name in self._parameters:
            return self._parameters[name]
        buffer: Tensor = getattr(*self._buffers[name])
        return buffer

    def __iter__(self) -> Iterator[str]:
        return iter([*self._parameters, *self._buffers])

    def __len__(self) -> int:
        return len(self._parameters) + len(self._buffers)

    def role(self, name: str) -> Role:
        """Returns the role of the named tensor, as the module's docstring defines it."""
        tensor = self[name]
        if name in self._parameters:
            return "trained" if tensor.requires_grad else "fixed"
        is_number = tensor.is_floating_point() and bool(local_shard(tensor).isfinite().all())
        return "buffer" if is_number else "fixed"

    def is_embedding(self, name: str) -> bool:
        return name in self._embeddings


def unwrapped(model: nn.Module) -> nn.Module:
    """Returns the module inside any number of wrappers."""
    if isinstance(model, DistributedDataParallel | DataParallel):
        return unwrapped(model.module)
    inner = next((model._modules[name] for name in _WRAPPED_AS if name in model._modules), None)
    return model if inner is None else unwrapped(inner)


def _modules(module: nn.Module, prefix: str) -> Iterator[tuple[str, nn.Module]]:
    """Yields the module and its submodules without wrappers, each with its name's prefix."""
    module = unwrapped(module)
    if "_fsdp_wrapped_module" in module._modules:
        raise UserError(
            "the model is wrapped in FullyShardedDataParallel, which hides its tensors; use "
            "torch.distributed.fsdp.fully_shard or DistributedDataParallel"
        )
    yield prefix, module
    for name, child in module._modules.items():
        if child is not None:
            yield from _modules(child, f"{prefix}{name}.")


def _own_tensors(module: nn.Module) -> Iterator[tuple[str, Tensor]]:
    """Yields the module's own parameters and persistent buffers, except empty ones."""
    tensors: dict[str, Tensor | None] = {**module._parameters, **module._buffers}
    for name, tensor in tensors.items():
        if tensor is None or name in module._non_persistent_buffers_set:
            continue
        if nn.parameter.is_lazy(tensor) or tensor.numel():
            yield name, tensor


def _require_values(name: str, tensor: Tensor) -> None:
    if nn.parameter.is_lazy(tensor):
        raise UserError(f"{name} has no shape yet; call the model once first")
    if tensor.is_meta:
        raise UserError(f"{name} is on the meta device; call model.to_empty(device=...) first")
    if tensor.requires_grad and (tensor.is_complex() or tensor.layout != torch.strided):
        raise UserError(f"{name} is complex or sparse; only dense real tensors can be merged")
