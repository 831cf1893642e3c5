"""Reads rows from Parquet and Arrow files in small batches."""

from collections.abc import Iterable, Iterator
from itertools import chain
from typing import IO, Any, NamedTuple

from pydantic import JsonValue

from p2pdiloco.data.cells import Row, column_name
from p2pdiloco.data.formats.arrow_values import BINARY, RowValues
from p2pdiloco.data.formats.excerpts import Quota
from p2pdiloco.data.formats.reservoir import evenly_spaced, reservoir, until_full
from p2pdiloco.data.formats.unpacking import UnpackedSize, damaged, seekable
from p2pdiloco.data.limits import (
    CHUNK_BYTES,
    PICTURE_BYTES_MAX,
    ROW_CHARACTERS_MAX,
    TOO_LARGE,
    RowError,
)
from p2pdiloco.data.row_shapes.rows import Shapes
from p2pdiloco.errors import UserError

BATCH_ROWS = 32
"""The rows that are read at once. They are few, because each row may be a whole book."""

PICTURE_BATCH_ROWS = 4
"""The rows that are read at once if they have pictures, since each may hold several photos."""

ROW_BYTES_MIN = 128
"""To skip even the shortest row takes about as long as to unpack this many bytes."""

_TOO_MANY_BYTES = f"its pictures have more than {PICTURE_BYTES_MAX:,} bytes; scale them down"


def arrow_rows(
    stream: IO[bytes], shapes: Shapes, place: str, size: UnpackedSize, quota: Quota | None = None
) -> Iterator[Row]:
    """Yields the rows of a Parquet or Arrow file, or with a `quota` some from all over it.

    Columns that cannot matter are not read, and appear as null. Pictures are not read either unless
    the shapes take them, and a stand-in takes their place.
    """
    import pyarrow

    row_bytes_max = PICTURE_BYTES_MAX if shapes.takes_pictures else ROW_CHARACTERS_MAX

    def rows_of(batch: _Batch) -> Iterator[JsonValue]:
        batch.rows.validate(full=True)
        for row in _converted(batch.rows, row_bytes_max):
            yield None if row is None else {**batch.unread, **batch.values.of(row)}

    def keep(batch: _Batch) -> tuple[Iterable[JsonValue], float]:
        return list(rows_of(batch)), Quota.cost(batch.rows.nbytes, len(batch.rows))

    try:
        with seekable(stream) as file:
            batches = _batches(file, shapes, size, quota)
            kept = reservoir(batches, keep, quota.num_bytes) if quota else map(rows_of, batches)
            for number, row in enumerate(chain.from_iterable(kept), 1):
                origin = f"{place}, row {number}"
                if row is not None:
                    yield origin, row
                elif shapes.takes_pictures:
                    yield origin, RowError(_TOO_MANY_BYTES)
                else:
                    raise UserError(f"{origin}: {TOO_LARGE}")
    except (pyarrow.ArrowException, OSError, ValueError, KeyError, OverflowError) as error:
        raise damaged(place, error) from error


class _Batch(NamedTuple):
    unread: dict[str, str | None]
    """The stand-ins for the columns that are not read."""
    values: RowValues
    rows: Any


def _batches(
    file: IO[bytes], shapes: Shapes, size: UnpackedSize, quota: Quota | None
) -> Iterator[_Batch]:
    """Yields small batches. A `quota` limits them to evenly spaced row groups."""
    from pyarrow import ipc, parquet

    magic = file.read(4)
    file.seek(0)
    if magic == b"PAR1":
        table = parquet.ParquetFile(file, buffer_size=CHUNK_BYTES, pre_buffer=False)
        wanted, unread = _columns(table.schema_arrow, shapes)
        values = RowValues(table.schema_arrow, keeps_pictures=shapes.takes_pictures)
        num_rows = _batch_rows(table.schema_arrow, shapes)
        groups = _group_indexes(table.num_row_groups, quota)
        for group in groups:
            size.declare(table.metadata.row_group(group).total_byte_size)
            batches = table.iter_batches(num_rows, [group], wanted, use_threads=False)
            if quota:
                batches = until_full(batches, _effort, quota.num_skipped_bytes / len(groups))
            yield from (_Batch(unread, values, batch) for batch in batches)
        return
    options = ipc.IpcReadOptions(use_threads=False)
    if magic == b"ARRO":
        reader = ipc.open_file(file, options=options)
        batches = map(reader.get_batch, _group_indexes(reader.num_record_batches, quota))
    else:
        reader = ipc.open_stream(file, options=options)
        batches = reader
    wanted, unread = _columns(reader.schema, shapes)
    values = RowValues(reader.schema, keeps_pictures=shapes.takes_pictures)
    num_rows = _batch_rows(reader.schema, shapes)
    if quota:
        batches = until_full(batches, _effort, quota.num_skipped_bytes)
    for batch in batches:
        size.add(batch.get_total_buffer_size())
        for start in range(0, len(batch), num_rows):
            yield _Batch(unread, values, batch.select(wanted).slice(start, num_rows))


def _group_indexes(count: int, quota: Quota | None) -> list[int]:
    return evenly_spaced(count, quota.num_windows if quota else count)


def _effort(batch: Any) -> int:
    return int(max(batch.get_total_buffer_size(), ROW_BYTES_MIN * len(batch)))


def _batch_rows(schema: Any, shapes: Shapes) -> int:
    has_bytes = any("binary" in str(kind) for kind in schema.types)
    return PICTURE_BATCH_ROWS if shapes.takes_pictures and has_bytes else BATCH_ROWS


def _columns(schema: Any, shapes: Shapes) -> tuple[list[str], dict[str, str | None]]:
    """Returns the columns to read, and the value that stands in for each column if it is unread."""
    wanted: list[str] = []
    unread: dict[str, str | None] = dict.fromkeys(schema.names)
    takes_any_binary = shapes.takes_any and shapes.takes_pictures
    for name, kind in zip(schema.names, map(str, schema.types), strict=True):
        if "binary" in kind and not (takes_any_binary or column_name(name) in shapes.columns):
            unread[name] = BINARY if shapes.reads(name) else None
        elif shapes.reads(name) or kind in ("bool", "string", "large_string"):
            wanted.append(name)
        elif "string" in kind and "map<" not in kind:
            wanted.append(name)  # It may hold nested questions.
    return wanted, unread


def _converted(batch: Any, row_bytes_max: int) -> Iterator[Any]:
    """Yields the rows as Python values, and None for one that is too large."""
    if batch.nbytes <= row_bytes_max:
        yield from batch.to_pylist(maps_as_pydicts="strict")
    elif len(batch) == 1:
        yield None
    else:
        for index in range(len(batch)):
            yield from _converted(batch.slice(index, 1), row_bytes_max)
