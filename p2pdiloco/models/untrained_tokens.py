"""Finds the tokens that a frozen head cannot write, or a frozen embedding cannot tell apart.

A token that was added and never trained has the mean of all rows, zeros, or nearly the row of
another such token. No adapter below the head can then make its logit stand out. Only a few rows of
the checkpoint are read.

The remedy is to adapt the head or the embedding too, so this module also gives the
`adapter.targets` that do so.
"""

import json
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import BinaryIO

import torch
from torch import Tensor
from transformers import PreTrainedModel

from p2pdiloco.models.adapters import linear_layers
from p2pdiloco.models.checkpoint import weight_files

SAMPLE_ROWS = 1024
"""The number of rows that are sampled from the head. The error of their mean is a few percent of a
row's usual distance from the mean."""

NEAR_CENTRE = 0.2
"""A row counts as untrained if it is this close to the mean or to zero. The value is a share of a
row's usual distance from the mean."""

NEAR_OTHER = 0.02
"""A row also counts as untrained if it is this close to another row, in the same unit."""

_FLOATS = {"F32": torch.float32, "F16": torch.float16, "BF16": torch.bfloat16}


def untrained_tokens(
    model: PreTrainedModel,
    folder: Path,
    tokens: Sequence[int],
    added: Collection[int],
    *,
    as_input: bool = False,
) -> list[int]:
    """Returns those of `tokens` that the checkpoint in `folder` has never learnt.

    `added` holds the tokenizer's added tokens. The model need not have weights. The embedding is
    judged if the tokens are read `as_input`, and otherwise the head.
    """
    size = len(model.get_output_embeddings().weight)
    tokens = [token for token in tokens if token < size]
    sample = range(0, size, -(-size // SAMPLE_ROWS))
    # Other untrained rows are likeliest among the added tokens, and at the end of the vocabulary.
    others = {*(token for token in added if token < size), *range(size)[-8:], *sample}
    wanted = [*tokens, *sorted(others - set(tokens))]
    if not tokens:
        return []
    rows = _stored_rows(model, folder, wanted, as_input)
    if rows is None:
        return []
    ours = rows[: len(tokens)]
    sampled = rows[[token in sample for token in wanted]]
    mean = sampled.mean(0)
    radius = (sampled - mean).norm(dim=1).median()
    is_central = torch.minimum((ours - mean).norm(dim=1), ours.norm(dim=1)) <= NEAR_CENTRE * radius
    # `rows` includes ours, so each row is near to at least itself.
    has_twin = (torch.cdist(ours, rows) <= NEAR_OTHER * radius).sum(1) > 1
    verdicts = zip(tokens, is_central | has_twin, strict=True)
    return [token for token, is_untrained in verdicts if is_untrained]


def trains_head(adapted: PreTrainedModel) -> bool:
    return any(each.requires_grad for each in adapted.get_output_embeddings().parameters())


def trains_embedding(adapted: PreTrainedModel) -> bool:
    return any(each.requires_grad for each in adapted.get_input_embeddings().parameters())


def embedding_target(model: PreTrainedModel) -> str:
    """Returns the name of the embedding in `adapter.targets`."""
    return _leaf(model, model.get_input_embeddings())


def targets_with_head(adapted: PreTrainedModel) -> tuple[str, ...]:
    """Returns the `adapter.targets` that name the adapted layers of the text model and its head."""
    linear = set(linear_layers(adapted).values())
    names = set()
    for name, each in adapted.get_decoder().named_modules():
        if hasattr(each, "get_base_layer") and not name.endswith("base_layer"):
            base = each.get_base_layer()  # a router, which peft may adapt, cannot be named
            if base in linear or any(weight.ndim == 3 for weight in base.parameters()):
                names.add(name.rpartition(".")[2])
    return (*sorted(names), _leaf(adapted, adapted.get_output_embeddings()))


def _stored_rows(
    model: PreTrainedModel, folder: Path, tokens: list[int], as_input: bool
) -> Tensor | None:
    """Reads the rows for these tokens from the checkpoint, or returns None if it cannot.

    The embedding stands in for a head that is tied to it, or that is packed in 4 bits.
    """
    shape = list(model.get_output_embeddings().weight.shape)
    embedding = model.get_input_embeddings()
    for end in [embedding] if as_input else [model.get_output_embeddings(), embedding]:
        ending = f".{_leaf(model, end)}.weight"
        for name in (name for name in weight_files(folder) if name.endswith(".safetensors")):
            with (folder / name).open("rb") as file:
                rows = _rows_in(file, ending, shape, tokens)
            if rows is not None:
                return rows
    return None


def _rows_in(file: BinaryIO, ending: str, shape: list[int], tokens: list[int]) -> Tensor | None:
    """Reads rows of the tensor with this shape whose name has this `ending`, if the file has it.

    This seeks in the file directly, since safetensors maps the whole file or reads the whole
    tensor.
    """
    header_bytes = int.from_bytes(file.read(8), "little")
    header = json.loads(file.read(min(header_bytes, 1 << 27)))
    data_start = file.tell()
    for key, stored in header.items():
        if f".{key}".endswith(ending) and stored["shape"] == shape and stored["dtype"] in _FLOATS:
            dtype = _FLOATS[stored["dtype"]]
            tensor_start = data_start + stored["data_offsets"][0]
            row_bytes = shape[1] * dtype.itemsize
            rows = bytearray()
            for token in tokens:
                file.seek(tensor_start + token * row_bytes)
                rows += file.read(row_bytes)
            return torch.frombuffer(rows, dtype=dtype).view(len(tokens), -1).float()
    return None


def _leaf(model: PreTrainedModel, module: torch.nn.Module) -> str:
    """Returns the last part of the module's name in the model."""
    path: str = next(name for name, each in model.named_modules() if each is module)
    return path.rpartition(".")[2]
