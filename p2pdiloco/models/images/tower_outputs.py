"""The output of a frozen tower for one picture, and a cache of such outputs for later epochs."""

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from p2pdiloco.models.memory.dry_run import mapped, tensors_in


@dataclass(frozen=True, slots=True)
class TowerOutput:
    """All that the text model needs of one picture. Its tensors are on the host."""

    kind: type
    """The class of transformers in which the model takes `features`."""
    features: dict[str, Any]
    """The tower's results by name. Each is a tensor, a list of one tensor, or such a list for each
    of several layers."""
    layout: dict[str, Tensor]
    """Inputs of the model from which it numbers the picture's positions."""
    token_types: dict[str, Tensor]
    """For each input that tells pictures from text, the tokens that it marks."""
    num_slots: int
    """The number of tokens whose embeddings the picture replaces."""

    @property
    def num_bytes(self) -> int:
        return sum(each.nbytes for each in tensors_in(list(self.features.values())))


def model_inputs(outputs: Sequence[TowerOutput], tokens_bs: Tensor) -> dict[str, Any]:
    """Returns the model's arguments beside `input_ids`, for rows of tokens that have the slots of
    these pictures in this order."""
    if not outputs:
        return {}
    first = outputs[0]
    device = tokens_bs.device
    features = {}
    for name in first.features:
        joined = _joined([each.features[name] for each in outputs])
        features[name] = mapped(lambda tensor: tensor.to(device), joined)
    inputs: dict[str, Any] = {"mm_encoder_outputs": {"image": first.kind(**features)}}
    for name in first.layout:
        inputs[name] = torch.cat([each.layout[name] for each in outputs]).to(device)
    for name in first.token_types:
        marked = torch.cat([each.token_types[name] for each in outputs]).to(device)
        inputs[name] = torch.isin(tokens_bs, marked).long()
    return inputs


class OutputCache:
    """Keeps the first outputs that fit `bytes_max`.

    It never evicts. Epochs go round the data, so replacing the oldest entry would drop each one
    just before its next use.
    """

    ENTRY_BYTES = 4096
    """An upper bound for the Python objects of one entry."""

    def __init__(self, bytes_max: int) -> None:
        self._outputs: dict[bytes, TowerOutput] = {}
        self._free_bytes = bytes_max

    def get(self, jpeg: bytes) -> TowerOutput | None:
        return self._outputs.get(hashlib.sha256(jpeg).digest())

    def offer(self, jpeg: bytes, output: TowerOutput) -> None:
        """Keeps the picture's output if there is room."""
        num_bytes = output.num_bytes + self.ENTRY_BYTES
        if num_bytes <= self._free_bytes:
            self._outputs[hashlib.sha256(jpeg).digest()] = output
            self._free_bytes -= num_bytes


def _joined(values: Sequence[Any]) -> Any:
    """Joins one feature of several pictures, as the tower would have returned it for all."""
    if isinstance(values[0], Tensor):
        return torch.cat(list(values))
    if isinstance(values[0][0], Tensor):
        return [tensor for value in values for tensor in value]
    return [_joined(of_layer) for of_layer in zip(*values, strict=True)]
