"""Reads rows from Parquet and Arrow files in small batches."""

import math
from collections.abc import Iterator
from datetime import date, time
from decimal import Decimal
from typing import IO, Any

from p2pdiloco.data.cells import Row
from p2pdiloco.data.limits import CHUNK_BYTES, ROW_CHARACTERS_MAX, TOO_LARGE, RowError
from p2pdiloco.data.rows import Shapes
from p2pdiloco.data.unpacking import UnpackedSize, damaged, seekable
from p2pdiloco.errors import UserError

BATCH_ROWS = 32
"""Small, because each row may be a whole book."""


def arrow_rows(stream: IO[bytes], shapes: Shapes, place: str, size: UnpackedSize) -> Iterator[Row]:
    """Columns that no shape looks at, such as images, are given as null."""
    import pyarrow

    number = 0
    try:
        with seekable(stream) as file:
            for names, batch in _batches(file, shapes, size):
                batch.validate(full=True)
                for row in _converted(batch):
                    number += 1
                    if row is None:
                        raise UserError(f"{place}, row {number}: {TOO_LARGE}")
                    origin = f"{place}, row {number}"
                    try:
                        yield origin, {**dict.fromkeys(names), **plain_value(row)}
                    except UnicodeDecodeError:
                        yield origin, RowError("a cell holds bytes that are not UTF-8 text")
    except (pyarrow.ArrowException, OSError, ValueError, KeyError, OverflowError) as error:
        raise damaged(place, error) from error


def _batches(
    file: IO[bytes], shapes: Shapes, size: UnpackedSize
) -> Iterator[tuple[list[str], Any]]:
    from pyarrow import ipc, parquet

    def wanted(names: list[str]) -> list[str]:
        return list(filter(shapes.reads, names))

    magic = file.read(4)
    file.seek(0)
    if magic == b"PAR1":
        table = parquet.ParquetFile(file, buffer_size=CHUNK_BYTES, pre_buffer=False)
        names = table.schema_arrow.names
        for group in range(table.num_row_groups):
            size.add(table.metadata.row_group(group).total_byte_size)
            for batch in table.iter_batches(BATCH_ROWS, [group], wanted(names), use_threads=False):
                yield names, batch
        return
    options = ipc.IpcReadOptions(use_threads=False)
    if magic == b"ARRO":
        reader = ipc.open_file(file, options=options)
        batches = map(reader.get_batch, range(reader.num_record_batches))
    else:
        reader = batches = ipc.open_stream(file, options=options)
    names = reader.schema.names
    for batch in batches:
        size.add(batch.get_total_buffer_size())
        for start in range(0, len(batch), BATCH_ROWS):
            yield names, batch.select(wanted(names)).slice(start, BATCH_ROWS)


def _converted(batch: Any) -> Iterator[Any]:
    """Yields the rows as Python values, and None for one that is too large."""
    if batch.nbytes <= ROW_CHARACTERS_MAX:
        yield from batch.to_pylist(maps_as_pydicts="strict")
    elif len(batch) == 1:
        yield None
    else:
        for index in range(len(batch)):
            yield from _converted(batch.slice(index, 1))


def plain_value(value: Any) -> Any:
    """Drops the nulls with which Arrow fills the fields that only other rows have."""
    match value:
        case dict():
            return {str(key): plain_value(item) for key, item in value.items() if item is not None}
        case list():
            return [plain_value(item) for item in value]
        case bytes():
            return value.decode()
        case Decimal() | date() | time():
            return str(value)
        case float() if not math.isfinite(value):
            return None
    return value
