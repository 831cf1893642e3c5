"""Makes a smaller GGUF file from one that llama.cpp's converter has written.

The converter writes no type of 4 or 5 bits, but it knows which tensors of each architecture may be
quantized. So it writes `SOURCE_TYPE`, and only the tensors of that type are requantized here. The
first rounding is 8 to 16 times as fine as the second, and adds at most 2 % to the squared error.
"""

from collections.abc import Iterator
from pathlib import Path

import gguf
import numpy as np
import torch
from gguf import GGMLQuantizationType, GGUFReader, GGUFValueType, GGUFWriter, ReaderTensor
from torch import Tensor

from p2pdiloco.data.records import Progress
from p2pdiloco.export.gguf_tensors import file_type, tensor_types, write_file
from p2pdiloco.export.streaming import BLOCK_ROWS

SOURCE_TYPE = "q8_0"
"""The type of the converter's file. It takes half the disk space of f16, and cannot overflow."""


def requantize(source: Path, path: Path, kind: str, progress: Progress = lambda *_: None) -> None:
    """Writes the model in the GGUF file `source` to `path` in the type `kind`, with its metadata.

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
