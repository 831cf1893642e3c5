"""A few values of a tensor, which show cheaply whether it has changed.

Its version counter would not, since writes through `.data` leave that as it is.
"""

from collections.abc import Iterable

import torch
from torch import Tensor

from p2pdiloco.models.fragment_tensors import local_shard
from p2pdiloco.models.module_file import digest_of

SAMPLE_VALUES = 64


def sample_of(tensor: Tensor) -> Tensor:
    """A copy on the tensor's device, from this rank's part; empty unless it is a plain tensor."""
    local = local_shard(tensor)
    if type(local) is not Tensor or local.layout != torch.strided or local.is_quantized:
        return torch.empty(0)
    stride = local.numel() // SAMPLE_VALUES | 1  # an even one tends to stay in one column
    return local.reshape(-1)[::stride].clone(memory_format=torch.contiguous_format)


def fingerprints(tensors: Iterable[Tensor]) -> list[str]:
    """Returns a digest of a sample of each tensor. This waits for the device."""
    return [digest_of(each) if len(each) else "" for each in map(sample_of, tensors)]
