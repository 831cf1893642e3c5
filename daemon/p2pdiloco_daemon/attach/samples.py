"""A few values of a tensor, which show cheaply whether it has changed.

Its version counter would not, since writes through `.data` leave that as it is.
"""

from collections.abc import Iterable, Sequence

import torch
from torch import Tensor, nn

from p2pdiloco.models.fragment_tensors import local_shard
from p2pdiloco.models.module_file import digest_of

SAMPLE_VALUES = 64


class LastWeights:
    """Tells whether a model's trained parameters were written to or replaced since `note`. It has
    the version counters of all, and samples of a few."""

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
        self._noted = self._versions()
        self._samples = [sample_of(each) for each in self._sampled]

    def have_changed(self) -> bool:
        pairs = zip(self._samples, map(sample_of, self._sampled), strict=True)
        are_same = all(torch.equal(before.cpu(), now.cpu()) for before, now in pairs)
        return not are_same or self._noted != self._versions()

    def _versions(self) -> list[int | None]:
        """None stands for a parameter that was replaced, as by `load_state_dict(assign=True)`."""
        return [p._version if held.get(name) is p else None for held, name, p in self._slots]


def few_of(tensors: Sequence[Tensor]) -> list[Tensor]:
    """The first, the middle and the last one; of the matrices, if there are any."""
    tensors = [each for each in tensors if each.ndim > 1] or tensors
    places = {0, len(tensors) // 2, len(tensors) - 1} if tensors else ()
    return [tensors[place] for place in sorted(places)]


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
