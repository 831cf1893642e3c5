"""Reads rows from Parquet and Arrow files in small batches, and converts them to JSON's types.

Values appear as their author sees them: a float32 keeps its short form, and a date has no time. The
library `datasets` describes each column by a *feature* in the file's metadata, such as ClassLabel
or Image. The names of classes come from there, and not from a dataset's card.
"""

import json
import math
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from functools import partial
from itertools import chain
from typing import IO, Any, NamedTuple
from uuid import UUID

import numpy as np
from pydantic import JsonValue

from p2pdiloco.data.cells import (
    Binary,
    ClassNumber,
    NoText,
    Row,
    Unformatted,
    column_name,
    parse_json,
)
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


BINARY = NoText("binary data", "a picture or other binary data")

_MEDIA = ("Image", "Audio", "Video", "Pdf", "Nifti")
_LISTS = ("List", "LargeList", "Sequence")

_Convert = Callable[[Any], Any]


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


class RowValues:
    """Converts the rows of one table to cells.

    A value's text never depends on other rows, so all files of a dataset spell it alike. With
    `keeps_pictures`, binary values become `Binary` cells.
    """

    def __init__(self, schema: Any, *, keeps_pictures: bool = False) -> None:
        features = _features(schema)
        self._converters = {
            field.name: _column_converter(field.type, features.get(field.name), keeps_pictures)
            for field in schema
        }
        for name, dtype in _periods(schema).items():
            self._converters[name] = partial(_ordinal, dtype)

    def of(self, row: dict[str, Any]) -> dict[str, JsonValue]:
        return {name: self._cell(name, value) for name, value in row.items()}

    def _cell(self, name: str, value: Any) -> Any:
        try:
            return None if value is None else self._converters[name](value)
        except UnicodeDecodeError:
            return BINARY
        except RowError as error:
            return NoText(BINARY, str(error))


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
    """Returns the work of reading a batch, as a number of bytes."""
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


def _column_converter(kind: Any, feature: Any, keeps_pictures: bool) -> _Convert:
    """Returns a column's converter. It omits midnight, since pandas stores dates as timestamps."""
    from pyarrow import types

    if types.is_timestamp(kind) and kind.tz is None:
        return _without_midnight
    return _converter(kind, feature, keeps_pictures)


def _without_midnight(moment: datetime) -> str:
    return str(moment).removesuffix(" 00:00:00")


def _features(schema: Any) -> dict[str, Any]:
    """Returns the description of the columns that the library `datasets` stores in its files."""
    try:
        return dict(json.loads(schema.metadata[b"huggingface"])["info"]["features"])
    except KeyError, TypeError, ValueError, RecursionError:
        return {}


def _periods(schema: Any) -> dict[str, str]:
    """Returns the pandas types of the columns that hold periods, such as months or quarters.

    pandas stores a period as its distance from 1970.
    """
    try:
        dtypes = {each["name"]: each["numpy_type"] for each in schema.pandas_metadata["columns"]}
    except KeyError, TypeError, ValueError, RecursionError:
        return {}
    return {name: dtype for name, dtype in dtypes.items() if str(dtype).startswith("period[")}


def _ordinal(dtype: str, number: int) -> Unformatted:
    return Unformatted(str(number), dtype)


def _converter(kind: Any, feature: Any, keeps_pictures: bool) -> _Convert:
    """Returns the function that converts non-null values of the Arrow type `kind`.

    `feature` is the description that `datasets` stores for the column, if any.
    """
    from pyarrow import types

    match feature:
        case {"_type": "ClassLabel", "names": list(names)} if types.is_integer(kind):
            return partial(_class_number, names)
        case {"_type": "Json"}:
            return _from_json
        case {"_type": "Image"} if keeps_pictures:
            pass  # It is a struct of the picture's bytes and path.
        case {"_type": str(name)} if name in _MEDIA:
            return _refuse_media
    if keeps_pictures and str(kind) in ("binary", "large_binary", "binary_view"):
        return _text_or_binary
    if types.is_dictionary(kind):
        return _converter(kind.value_type, feature, keeps_pictures)
    if types.is_struct(kind):
        fields = {
            each.name: _converter(each.type, _feature_of_field(feature, each.name), keeps_pictures)
            for each in kind
        }
        return partial(_struct, fields)
    if types.is_list(kind) or types.is_large_list(kind) or types.is_fixed_size_list(kind):
        convert_item = _converter(kind.value_type, _feature_of_items(feature), keeps_pictures)
        return partial(_list, convert_item)
    if types.is_float32(kind) or types.is_float16(kind):
        return partial(_shortest, np.float32 if types.is_float32(kind) else np.float16)
    return _plain


def _feature_of_items(feature: Any) -> Any:
    match feature:
        case [item]:
            return item
        case {"_type": str(name), "feature": item} if name in _LISTS:
            return item
    return feature


def _feature_of_field(feature: Any, name: str) -> Any:
    """Returns the feature of a struct's field. Older files describe it inside a list feature."""
    fields = _feature_of_items(feature)
    return fields.get(name) if isinstance(fields, dict) else None


def _class_number(names: list[Any], number: int) -> ClassNumber:
    name = str(names[number]) if 0 <= number < len(names) else None
    return ClassNumber(number, name)


def _from_json(value: Any) -> Any:
    return parse_json(value, "a value that") if isinstance(value, str) else _plain(value)


def _refuse_media(_value: object) -> None:
    raise RowError(BINARY.content)


def _text_or_binary(value: bytes) -> str:
    """Decodes a binary value if it is UTF-8 without zero bytes, and otherwise keeps its bytes.

    Some programs store text in binary columns. Pictures have zero bytes, and text does not.
    """
    if 0 not in value:
        with suppress(UnicodeDecodeError):
            return value.decode()
    return Binary(value)


def _struct(fields: dict[str, _Convert], value: dict[str, Any]) -> dict[str, Any]:
    """Converts a struct, without the nulls that Arrow adds for fields that only other rows have."""
    return {name: fields[name](item) for name, item in value.items() if item is not None}


def _list(convert: _Convert, items: list[Any]) -> list[Any]:
    return [None if item is None else convert(item) for item in items]


def _shortest(precision: Callable[[float], object], number: float) -> Any:
    """Returns the shortest decimal that identifies a number at its stored precision.

    For example, the float32 nearest to 0.1 gives 0.1, where Python would read 0.10000000149.
    """
    return _plain(float(str(precision(number))))


def _plain(value: Any) -> Any:
    """Converts a value to JSON's types. Bytes, decimals, dates and UUIDs become text."""
    match value:
        case dict():
            return {str(key): _plain(item) for key, item in value.items() if item is not None}
        case list():
            return [_plain(item) for item in value]
        case bytes():
            return value.decode()
        case Decimal():
            return format(value, "f")
        case date() | time() | timedelta() | UUID():
            return str(value)
        case float() if not math.isfinite(value):
            return None
    return value
