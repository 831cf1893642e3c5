"""Chooses the type of each tensor in a GGUF file, and writes the tensors in those types.

The package `gguf` does the quantization. A tensor is passed around some rows at a time, so that a
large one need not be in memory at once.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from math import prod
from pathlib import Path

import gguf
import numpy as np
import torch
from gguf import GGMLQuantizationType, GGUFReader, GGUFValueType, GGUFWriter, ReaderTensor
from numpy.typing import NDArray
from torch import Tensor

from p2pdiloco.data.records import Progress
from p2pdiloco.export.gguf_types import GGUF_TYPES
from p2pdiloco.export.weights import BLOCK_ROWS

EMBEDDING = "token_embd.weight"
HEAD = "output.weight"

Shapes = Mapping[str, Sequence[int]]
"""The shape of each tensor in torch's order, by the tensor's name in the file."""

_KEPT_IN_FLOAT32 = ("ffn_gate_inp.weight", "position_embd.weight")
"""The routers of experts and the table of positions, which llama.cpp does not quantize either."""


SOURCE_TYPE = "q8_0"
"""The type of the converter's file. It takes half the disk space of f16, and cannot overflow."""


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


def requantize(source: Path, path: Path, kind: str, progress: Progress = lambda *_: None) -> None:
    """Writes the model in the GGUF file `source` to `path` in the type `kind`, with its metadata.

    `source` is from llama.cpp's converter, which writes no type of 4 or 5 bits, but knows which
    tensors of each architecture may be quantized. So only its tensors of `SOURCE_TYPE` change. The
    first rounding is 8 to 16 times as fine as the second, and adds at most 2 % to the squared
    error.

    Only the metadata and one block of rows are in memory. `progress` gets the bytes written and
    their total, and is first called with 0.
    """
    reader = GGUFReader(source)
    # GGUF lists a tensor's dimensions in the reverse of torch's order.
    shapes = {tensor.name: tensor.shape.tolist()[::-1] for tensor in reader.tensors}
    types = tensor_types(shapes, kind)
    for tensor in reader.tensors:
        if tensor.tensor_type != GGMLQuantizationType[SOURCE_TYPE.upper()]:
            types[tensor.name] = tensor.tensor_type
    tensors = ((each.name, _blocks(source, each, types[each.name])) for each in reader.tensors)
    write_file(_writer_like(reader, path, kind), shapes, types, tensors, progress)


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


def _writer_like(reader: GGUFReader, path: Path, kind: str) -> GGUFWriter:
    """Returns a writer that has the reader's metadata, apart from the file's type."""
    writer = GGUFWriter(path, reader.fields[gguf.Keys.General.ARCHITECTURE].contents())
    writer.add_file_type(file_type(kind))
    already_added = (gguf.Keys.General.ARCHITECTURE, gguf.Keys.General.FILE_TYPE)
    for key, field in reader.fields.items():
        # The reader presents the file's version and counts as fields that begin with "GGUF.".
        if key not in already_added and not key.startswith("GGUF."):
            item_type = field.types[-1] if field.types[0] == GGUFValueType.ARRAY else None
            writer.add_key_value(key, field.contents(), field.types[0], item_type)
    return writer


def _blocks(source: Path, tensor: ReaderTensor, wanted: GGMLQuantizationType) -> Iterator[Tensor]:
    """Yields a tensor in blocks of rows: its bytes if it has the wanted type, or else its values.

    The rows are read from the file, because the reader's map of it would keep them all in memory.
    """
    row_bytes = tensor.data.shape[-1] * tensor.data.itemsize
    for start in range(0, tensor.n_bytes, BLOCK_ROWS * row_bytes):
        count = min(BLOCK_ROWS * row_bytes, tensor.n_bytes - start)
        rows = np.fromfile(source, np.uint8, count, offset=tensor.data_offset + start)
        if tensor.tensor_type != wanted:
            rows = gguf.dequantize(rows.reshape(-1, row_bytes), tensor.tensor_type)
        yield torch.from_numpy(rows)
