"""Fragments of a model on two gloo ranks read and write like those of one process."""

import copy
import sys

import numpy as np
import pytest
import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from two_ranks import on_two_ranks

from p2pdiloco.models.fragment_tensors import FragmentAccess, FragmentTensors, whole
from p2pdiloco.optim.fragments import Fragment, TensorSlot
from p2pdiloco_daemon.training.learner.ranks import GroupTensors, Ranks

pytestmark = [
    pytest.mark.loopback,
    pytest.mark.skipif(sys.platform != "linux", reason="the ranks are forked"),
]


class Awkward(torch.nn.Module):
    """It has uneven shards, a first dimension of 1, tied weights and a buffer."""

    def __init__(self) -> None:
        super().__init__()
        self.first = torch.nn.Linear(5, 5)
        self.tied = torch.nn.Linear(5, 5, bias=False)
        self.tied.weight = self.first.weight
        self.last = torch.nn.Linear(5, 1)
        self.register_buffer("offset", torch.zeros(3))

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        return self.last(self.tied(self.first(inputs))) + self.offset


def _tensors(model: torch.nn.Module) -> dict[str, torch.Tensor]:
    return dict(model.named_parameters()) | dict(model.named_buffers())


def _fragments(model: torch.nn.Module) -> list[Fragment]:
    fragments = []
    for p, tensors in enumerate((model.named_parameters(), model.named_buffers())):
        slots, offset = [], 0
        for name, tensor in tensors:
            slots.append(TensorSlot(name, tuple(tensor.shape), offset, False))
            offset += tensor.numel()
        fragments.append(Fragment(p, tuple(slots)))
    return fragments


def _exchange(tensors: FragmentAccess) -> list[list[float]]:
    random, found = np.random.default_rng(0), []
    for fragment in tensors.fragments:
        out = np.empty(fragment.size, np.float32)
        for share in (0.0, 0.5, 1.0):
            tensors.write(fragment.index, random.standard_normal(out.size, np.float32), share)
            tensors.read(fragment.index, out)
            found.append(out.tolist())
    return found


def _compare_with_one_process(ranks: Ranks, is_sharded: bool, dtype: torch.dtype) -> None:
    torch.manual_seed(0)
    alone = Awkward().to(dtype)
    model = wrapped = copy.deepcopy(alone)
    if is_sharded:
        mesh = init_device_mesh("cpu", (2,))
        fully_shard(model.last, mesh=mesh)
        fully_shard(model, mesh=mesh)
    else:
        wrapped = torch.nn.parallel.DistributedDataParallel(model)
    inputs = torch.ones(2, 5, dtype=dtype)
    wrapped(inputs).sum().backward()
    expected = _exchange(FragmentTensors(_tensors(alone), _fragments(alone)))
    group = GroupTensors(FragmentTensors(_tensors(model), _fragments(alone)), ranks)
    if ranks.rank == 0:
        assert _exchange(group) == expected
        ranks.send(0, 2**40, 0.1)
    else:
        assert group.follow() == (0, 2**40, 0.1)
    for name, tensor in _tensors(model).items():
        assert torch.equal(whole(tensor), _tensors(alone)[name]), name
    assert torch.equal(wrapped(inputs), alone(inputs))


def _compare_all() -> None:
    ranks = Ranks()
    for text in ("", "größer"):
        assert ranks.shared_text(text if dist.get_rank() == 0 else "other") == text
    for is_sharded in (False, True):
        for dtype in (torch.float32, torch.bfloat16):
            _compare_with_one_process(ranks, is_sharded, dtype)


def test_replicas_and_shards_hold_what_one_process_holds() -> None:
    on_two_ranks(_compare_all)
