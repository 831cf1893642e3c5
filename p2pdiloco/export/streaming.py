"""Supplies the tensors of a run's model to an export, without loading a frozen base whole.

In a run with an adapter, the model is a skeleton without the base's weights. Each matrix is read,
merged with the adapter and written one block of rows at a time. A tensor that transformers fuses,
or that is stored in 4 bits, is a single block.
"""

import json
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path

import torch
from torch import Tensor
from transformers.pytorch_utils import Conv1D

from p2pdiloco.export.origin import FLOATS, Origin
from p2pdiloco.export.tensor_names import TensorNames
from p2pdiloco.models.adapters import adapts_an_end
from p2pdiloco.models.run_model import BlocksOf, RunModel, in_memory, rebuild_model, set_weights
from p2pdiloco.models.skeleton import load_skeleton
from p2pdiloco.optim.merge import Vector
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.files import RunFiles

BLOCK_ROWS = 512
"""The rows in a block. At the widths of an 8B model, a block takes 8 to 29 MB in float32."""


def trained_model(
    spec: RunSpec, files: RunFiles, anchors: Sequence[Vector]
) -> tuple[RunModel, BlocksOf]:
    """Returns the model with these fragments, and a function that reads its unadapted tensors."""
    base, blocks_of = _stored_base(spec, files) if spec.adapter else (None, in_memory)
    built = rebuild_model(spec, files, base=base)
    set_weights(built.model, spec, anchors)
    return built, blocks_of


def _stored_base(spec: RunSpec, files: RunFiles) -> tuple[torch.nn.Module, BlocksOf]:
    """Returns a skeleton of the base model, and a function that reads its tensors from the
    files."""
    assert spec.adapter
    model = load_skeleton(str(files.base), lambda _: None, spec.genesis)
    origin = Origin(spec, files)
    names = TensorNames(model, origin.tensors)
    head = model.get_output_embeddings()
    transposed = {each.weight for each in model.modules() if isinstance(each, Conv1D)}
    stored_head = head.weight
    if adapts_an_end(model, spec.adapter):  # The adapter would untie the head by copying it.
        head.weight = torch.nn.Parameter(stored_head.detach())

    def read(tensor: Tensor, name: str) -> Iterator[Tensor]:
        stored = origin.tensors[name]
        if name in origin.packed:  # bitsandbytes keeps a Conv1D as a Linear
            yield origin.tensor(name).T if tensor in transposed else origin.tensor(name)
        elif tensor.ndim == 2 and len(tensor) > BLOCK_ROWS and stored.dtype in FLOATS:
            yield from _read_rows(files.base / stored.file, name)
        else:
            yield origin.tensor(name)

    def blocks_of(tensor: Tensor) -> Iterator[Tensor]:
        loaded_into = stored_head if tensor is head.weight else tensor
        return names.load(loaded_into, partial(read, tensor))

    return model, blocks_of


def _read_rows(path: Path, name: str) -> Iterator[Tensor]:
    """Yields a tensor from a safetensors file in blocks of rows.

    The file is read directly, because for a slice the library would read the whole tensor or map
    the whole file.
    """
    with path.open("rb") as file:
        header_bytes = int.from_bytes(file.read(8), "little")
        entry = json.loads(file.read(header_bytes))[name]
        file.seek(file.tell() + entry["data_offsets"][0])
        num_rows, *rest = entry["shape"]
        for start in range(0, num_rows, BLOCK_ROWS):
            shape = (min(BLOCK_ROWS, num_rows - start), *rest)
            block = torch.empty(shape, dtype=FLOATS[entry["dtype"]])
            read_bytes = file.readinto(block.view(torch.uint8).numpy().data)
            if read_bytes < block.nbytes:
                raise OSError(f"{path} was cut short")
            yield block
