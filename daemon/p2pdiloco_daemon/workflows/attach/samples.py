"""Samples a few values of a tensor, to detect cheaply whether the tensor has changed.

The tensor's version counter is not enough, because writes through `.data` do not increase it.
"""

from collections.abc import Iterable, Sequence

import torch
from torch import Tensor, nn

from p2pdiloco.models.attached.module_file import digest_of
from p2pdiloco.models.fragment_tensors import local_shard

SAMPLE_VALUES = 64


class LastWeights:
    """Detects whether a model's trained parameters were changed or replaced since the last `note`.

    It compares the version counters of all parameters, and sampled values of a few.
    """

    def __init__(self, model: nn.Module) -> None:
        self._slots = [
            (module._parameters, name, each)
            for module in model.modules()
            for name, each in module.named_parameters(recurse=False)
            if each.requires_grad
        ]
        self._sampled = few_of([each for _, _, each in self._slots])
        self.note()

    def note(self) -> None:
        """Remembers the current weights as the reference for `have_changed`."""
        self._noted = self._versions()
        self._samples = [sample_of(each) for each in self._sampled]

    def have_changed(self) -> bool:
        pairs = zip(self._samples, map(sample_of, self._sampled), strict=True)
        are_same = all(torch.equal(before.cpu(), now.cpu()) for before, now in pairs)
        return not are_same or self._noted != self._versions()

    def _versions(self) -> list[int | None]:
        """Returns the version counters, with None for a parameter that was replaced by another.

        `load_state_dict(assign=True)` replaces parameters in that way.
        """
        return [p._version if held.get(name) is p else None for held, name, p in self._slots]


def few_of(tensors: Sequence[Tensor]) -> list[Tensor]:
    """Returns the first, middle and last of the matrices, or of all tensors if none is a matrix."""
    tensors = [each for each in tensors if each.ndim > 1] or tensors
    places = {0, len(tensors) // 2, len(tensors) - 1} if tensors else ()
    return [tensors[place] for place in sorted(places)]


def sample_of(tensor: Tensor) -> Tensor:
    """Copies evenly spaced values from this rank's part of a tensor, on the tensor's device.

    The sample is empty unless the tensor is a plain, dense one.
    """
    local = local_shard(tensor)
    if type(local) is not Tensor or local.layout != torch.strided or local.is_quantized:
        return torch.empty(0)
    stride = local.numel() // SAMPLE_VALUES | 1  # an even one tends to stay in one column
    return local.reshape(-1)[::stride].clone(memory_format=torch.contiguous_format)


def fingerprints(tensors: Iterable[Tensor]) -> list[str]:
    """Returns a digest of a sample of each tensor. This waits for the device."""
    return [digest_of(each) if len(each) else "" for each in map(sample_of, tensors)]
