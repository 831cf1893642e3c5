"""Chooses the type of each tensor in a GGUF file, and writes the tensors in those types.

The package `gguf` does the quantization. A tensor is passed around some rows at a time, so that a
large one need not be in memory at once.
"""

from collections.abc import Iterable, Mapping, Sequence
from contextlib import closing
from math import prod

import gguf
import numpy as np
import torch
from gguf import GGMLQuantizationType, GGUFWriter
from numpy.typing import NDArray
from torch import Tensor

from p2pdiloco.data.records import Progress
from p2pdiloco.export.gguf_types import GGUF_TYPES

EMBEDDING = "token_embd.weight"
HEAD = "output.weight"

Shapes = Mapping[str, Sequence[int]]
"""The shape of each tensor in torch's order, by the tensor's name in the file."""

_KEPT_IN_FLOAT32 = ("ffn_gate_inp.weight", "position_embd.weight")
"""The routers of experts and the table of positions, which llama.cpp does not quantize either."""


def file_type(kind: str) -> gguf.LlamaFileType:
    """Returns the value by which a file's header names one of `GGUF_TYPES`."""
    return gguf.LlamaFileType[f"MOSTLY_{kind.upper()}"]


def tensor_types(shapes: Shapes, kind: str) -> dict[str, GGMLQuantizationType]:
    """Returns the type of each tensor in a file of the type `kind`."""
    head = HEAD if HEAD in shapes else EMBEDDING
    head_kind = GGUF_TYPES[kind].head_type
    return {
        name: _type(name, shape, head_kind if name == head else kind)
        for name, shape in shapes.items()
    }


def write_file(
    writer: GGUFWriter,
    shapes: Shapes,
    types: Mapping[str, GGMLQuantizationType],
    tensors: Iterable[tuple[str, Iterable[Tensor]]],
    progress: Progress,
) -> list[str]:
    """Writes the GGUF file, and returns the names of the tensors that overflow float16.

    The tensors' data is appended here in blocks, because `GGUFWriter` takes only whole tensors. A
    block of bytes counts as already encoded in its tensor's type.
    """
    total_bytes = 0
    for name, shape in shapes.items():
        num_bytes = prod(gguf.quant_shape_to_byte_shape(shape, types[name]))
        writer.add_tensor_info(name, shape, None, num_bytes, types[name])
        total_bytes += num_bytes
    written_bytes = 0
    progress(written_bytes, total_bytes)
    with closing(writer):
        writer.write_header_to_file()
        writer.write_kv_data_to_file()
        writer.write_ti_data_to_file()
    overflowing = []
    with writer.path.open("ab") as file:
        for name, blocks in tensors:
            writer.write_padding(file, file.tell())
            for block in blocks:
                data = _encoded(block, types[name])
                if data.dtype == np.float16 and not np.isfinite(data.view(np.float16)).all():
                    overflowing.append(name)
                written_bytes += file.write(data.data)
                progress(written_bytes, total_bytes)
        writer.write_padding(file, file.tell())
    return overflowing


def _type(name: str, shape: Sequence[int], kind: str) -> GGMLQuantizationType:
    """Returns the type in which a tensor is stored, which is `kind` if that suits the tensor.

    A quantized type needs rows that divide into its blocks of 32 values. Other matrices get f16.
    """
    if len(shape) == 1 or name.endswith(_KEPT_IN_FLOAT32):
        return GGMLQuantizationType.F32
    wanted = GGMLQuantizationType[kind.upper()]
    values_per_scale = gguf.GGML_QUANT_SIZES[wanted][0]
    rows_divide_evenly = shape[-1] % values_per_scale == 0
    return wanted if rows_divide_evenly else GGMLQuantizationType.F16


def _encoded(block: Tensor, tensor_type: GGMLQuantizationType) -> NDArray[np.generic]:
    if block.dtype == torch.uint8:
        return block.numpy()
    values = block.half() if tensor_type == GGMLQuantizationType.F16 else block.float()
    encoded: NDArray[np.generic] = gguf.quantize(values.contiguous().numpy(), tensor_type)
    return encoded
