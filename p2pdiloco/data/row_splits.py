"""Finds the split to which a row belongs, by a column such as `split` or by its place."""

from collections.abc import Container
from typing import Self

from pydantic import JsonValue

from p2pdiloco.data.cells import ClassNumber, Row, column_name
from p2pdiloco.data.column_names import SPLIT_COLUMNS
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
    row: Row, learnt_columns: Container[str] = (), report: DataReport | None = None
) -> str | None:
    """Returns the split that a row's place or cells name. A column that is learnt names none.

    `report` gets the values of the columns that may as well hold topics.
    """
    origin, value = row
    split = origin.split_name if isinstance(origin, InSplit) else None
    if isinstance(value, dict):
        for key, cell in value.items():
            name = column_name(key)
            if name in SPLIT_COLUMNS and name not in learnt_columns:
                own = _split_of_cell(name, cell)
                split = within(split, own)
                if report and name != "is_test" and "split" not in name:
                    report.note_part(f"{name} value", _text(cell), own)
    return split


def _split_of_cell(column: str, cell: JsonValue) -> str | None:
    """Returns the split that a cell of one of `SPLIT_COLUMNS` names."""
    if column == "is_test":
        return "test" if truth(cell) else TRAIN
    # A column such as `subset` may as well hold topics, such as "unit test generation".
    return split_in(_text(cell)) if "split" in column else split_named(_text(cell))


def _text(cell: JsonValue) -> str:
    """Returns the start of a cell's text or of its class's name, or "" for any other value."""
    name = cell.name if isinstance(cell, ClassNumber) else cell
    return name[:100] if isinstance(name, str) else ""


def within(outer: str | None, inner: str | None) -> str | None:
    """Returns the split of a part of a whole. All that lies in test data is test data."""
    return outer if outer in EVALUATION_SPLITS else inner or outer
