"""Converts the values of Arrow's typed columns to those that the table's author sees.

The names of classes come from the Parquet or Arrow file, and not from a dataset's card.
"""

import json
import math
from collections.abc import Callable
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from functools import partial
from typing import Any
from uuid import UUID

import numpy as np
from pydantic import JsonValue

from p2pdiloco.data.cells import Binary, ClassNumber, NoText, Unformatted, parse_json
from p2pdiloco.data.limits import RowError

BINARY = NoText("binary data", "a picture or other binary data")

_MEDIA = ("Image", "Audio", "Video", "Pdf", "Nifti")
_LISTS = ("List", "LargeList", "Sequence")

_Convert = Callable[[Any], Any]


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
