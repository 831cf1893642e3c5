"""Shards a model by FSDP2 among the ranks of the default process group."""

from collections import Counter
from collections.abc import Iterator

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import FSDPModule, fully_shard

from p2pdiloco.errors import UserError


def shard_model(model: torch.nn.Module, device: str) -> None:
    """Moves this rank's part of a model from the CPU to `device`, one block at a time.

    It needs no communication. Afterwards every rank must take part in every pass.
    """
    _require_shardable(model)
    assert dist.group.WORLD
    mesh = DeviceMesh.from_group(dist.group.WORLD, torch.device(device).type)
    uses = _uses(model)
    for block in list(blocks_of(model)):
        is_tied = any(uses[key] != count for key, count in _uses(block).items())
        if not is_tied:
            fully_shard(block, mesh=mesh)
    fully_shard(model, mesh=mesh)
    assert isinstance(model, FSDPModule)
    model.set_reduce_scatter_unused_params(True)


def reshard(model: torch.nn.Module) -> None:
    """Frees the gathered weights that remain after a forward pass without a backward pass."""
    for module in model.modules():
        if isinstance(module, FSDPModule):
            module.reshard()


def blocks_of(module: torch.nn.Module) -> Iterator[torch.nn.Module]:
    """Yields the members of the outermost module lists, such as a transformer's layers."""
    for child in module.children():
        is_container = isinstance(child, torch.nn.ModuleList | torch.nn.ModuleDict)
        if isinstance(module, torch.nn.ModuleList) and not is_container:
            yield child
        else:
            yield from blocks_of(child)


def _uses(module: torch.nn.Module) -> Counter[int]:
    """Counts how often each parameter occurs in the module, by its id. A tied one occurs
    repeatedly."""
    return Counter(id(each) for _, each in module.named_parameters(remove_duplicate=False))


def _require_shardable(model: torch.nn.Module) -> None:
    scalar = next((name for name, each in model.named_parameters() if not each.ndim), None)
    if scalar:
        raise UserError(f"FSDP2 cannot shard the scalar parameter {scalar}; leave out --shard")
    if any(getattr(module, "layerdrop", 0) for module in model.modules()):
        raise UserError(
            "this model skips layers at random (layerdrop), but under FSDP2 all ranks must run the "
            "same ones; leave out --shard"
        )
