"""Finds the split to which a row belongs, by a column such as `split` or by its place."""

from collections.abc import Container, Iterator
from typing import Self

from pydantic import JsonValue

from p2pdiloco.data.cells import ClassNumber, Row, column_name, is_blank
from p2pdiloco.data.column_names import FLAG_PREFIX, METADATA, SPLIT_COLUMNS
from p2pdiloco.data.marks import truth
from p2pdiloco.data.records import DataReport
from p2pdiloco.files.splits import EVALUATION_SPLITS, TRAIN, split_in, split_named


class InSplit(str):
    """The origin of a row that lies under a split's name, such as a key of JSON."""

    split_name: str | None

    def __new__(cls, origin: str, split_name: str | None = None) -> Self:
        text = super().__new__(cls, origin)
        text.split_name = split_name
        return text


def split_of_row(
    row: Row,
    learnt_columns: Container[str] = (),
    split_column: str | None = None,
    report: DataReport | None = None,
) -> str | None:
    """Returns the split that a row's place or cells name. A column that is learnt names none.

    `split_column` counts besides `SPLIT_COLUMNS`. `report` gets the values of the columns that may
    as well hold topics, and those of all columns if the row has no split.
    """
    origin, value = row
    split = origin.split_name if isinstance(origin, InSplit) else None
    others = []
    for column, name, cell in _cells(value, learnt_columns):
        if column == split_column or (name in SPLIT_COLUMNS and "split" in name):
            split = within(split, _split_of_cell(name, cell) or split_in(_text(cell)))
        elif name in SPLIT_COLUMNS:  # It may as well hold topics, such as "unit test generation".
            own = _split_of_cell(name, cell)
            split = within(split, own)
            if report and not name.startswith(FLAG_PREFIX):
                report.note_part(f"{column} value", _text(cell), own)
        else:
            others.append((column, name, cell))
    if report and not split:
        for column, name, cell in others:
            if report.may_name_splits(column) and not is_blank(cell):
                report.note_column_split(column, _split_of_cell(name, cell))
    return split


def flagged_split(column: str) -> str | None:
    """Returns the evaluation split to which a column such as `is_test` says yes or no."""
    is_flag = column.startswith(FLAG_PREFIX)
    split = split_named(column.removeprefix(FLAG_PREFIX)) if is_flag else None
    return split if split in EVALUATION_SPLITS else None


def _cells(row: object, learnt_columns: Container[str]) -> Iterator[tuple[str, str, JsonValue]]:
    """Yields the column, its name without the prefix of metadata, and the value of each cell."""
    for key, cell in row.items() if isinstance(row, dict) else ():
        name = column_name(key)
        if name in learnt_columns:
            continue
        if name in METADATA and isinstance(cell, dict):
            for field, value in cell.items():
                yield f"{name}.{column_name(field)}", column_name(field), value
        else:
            yield name, name, cell


def _split_of_cell(name: str, cell: JsonValue) -> str | None:
    """Returns the split that is the whole of a cell, or to which a flag says yes."""
    flagged = flagged_split(name)
    if flagged:
        return flagged if truth(cell) else TRAIN
    return split_named(_text(cell))


def _text(cell: JsonValue) -> str:
    """Returns the start of a cell's text or of its class's name, or "" for any other value."""
    name = cell.name if isinstance(cell, ClassNumber) else cell
    return name[:100] if isinstance(name, str) else ""


def within(outer: str | None, inner: str | None) -> str | None:
    """Returns the split of a part of a whole. All that lies in test data is test data."""
    return outer if outer in EVALUATION_SPLITS else inner or outer
