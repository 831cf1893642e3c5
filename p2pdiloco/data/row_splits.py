"""Finds the split to which a row belongs, and refuses data that leaves a doubt about its splits.

A row's split follows from a column such as `split`, or from the file, sheet or JSON key it is in.

A word such as `dev` may also be a topic: in the name of a file, a sheet or a key, and as a value of
the columns `set`, `subset` and `partition`. Such a name is a split if something beside it is just
called `train`. It is also a split if only that word sets it apart, as with `gsm8k_test.jsonl`
beside `gsm8k.jsonl` or `gsm8k_train.jsonl`, or `test.jsonl` beside `data.jsonl`.
"""

from collections.abc import Container, Iterator, Mapping, Sequence
from typing import Self

from pydantic import JsonValue

from p2pdiloco.data.cells import ClassNumber, Row, column_name, is_blank
from p2pdiloco.data.column_names import FLAG_PREFIX, METADATA, SPLIT_COLUMNS
from p2pdiloco.data.marks import truth
from p2pdiloco.data.paths import shown
from p2pdiloco.data.records import DataReport
from p2pdiloco.errors import UserError
from p2pdiloco.files.splits import (
    EVALUATION_SPLITS,
    TRAIN,
    ambiguous_files,
    ambiguous_names,
    preferred_first,
    split_in,
    split_named,
)
from p2pdiloco.spec.data import DataSpec

FILE_KIND = "file"
"""The kind of name that files have, in `DataReport.part_names`."""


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
    """Returns the split that a row's origin or cells name, or None.

    The spec's `split_column` and the usual `SPLIT_COLUMNS` can name one, unless they are among the
    `learnt_columns`. Two kinds of evidence go into `report`, to be judged after all rows: the
    values of columns that may as well hold topics, for `require_clear_splits`, and whether the
    other columns of a row without a split hold names of splits, for `found_split_column`.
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


def within(outer: str | None, inner: str | None) -> str | None:
    """Returns the split of a part of a whole. All that lies in test data is test data."""
    return outer if outer in EVALUATION_SPLITS else inner or outer


def require_clear_files(data: DataSpec, splits: Mapping[str, str | None]) -> None:
    """Raises UserError if a file would be set aside for a name that is not evidently a split's."""
    _refuse(data, FILE_KIND, ambiguous_files(splits), splits)


def require_clear_splits(data: DataSpec, report: DataReport) -> None:
    """Raises UserError if rows were set aside for a name that is not evidently a split's."""
    for kind, names in report.part_names.items():
        splits = {name: split or None for split in names for name in names[split]}
        ambiguous = ambiguous_files(splits) if kind == FILE_KIND else ambiguous_names(splits)
        set_aside = [name for name in ambiguous if splits[name] in report.other_splits]
        _refuse(data, kind, set_aside, splits)


def found_split_column(data: DataSpec, report: DataReport) -> str | None:
    """Returns a column of splits that the rows have revealed, and that the spec does not name.

    Such a column holds only names of splits, among them train. Raises UserError if there are
    several, or if it is a flag such as `is_valid`.
    """
    if data.split_column and not report.names_splits:
        raise UserError(f"data.split_column: no row has a split in {shown(data.split_column)}")
    columns = [
        column
        for column, splits in report.column_splits.items()
        if TRAIN in splits and len(splits) > 1 and report.may_name_splits(column)
    ]
    if not columns or data.split == "all":
        return None
    if data.split_column:
        raise UserError(
            f"column {shown(columns[0])} names splits in rows that have none in "
            f"{shown(data.split_column)}; give both columns the same name"
        )
    if len(columns) > 1 or columns[0].rpartition(".")[2].startswith(FLAG_PREFIX):
        raise unsettled_column(columns[0])
    return columns[0]


def unsettled_column(column: str) -> UserError:
    return UserError(
        f"column {shown(column)} may say which rows are for validation or testing; add --set "
        f"data.split_column={shown(column)} to hold those out, or --set data.split=all to train on "
        "all rows"
    )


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


def _refuse(
    data: DataSpec, kind: str, names: Sequence[str], splits: Mapping[str, str | None]
) -> None:
    """Raises UserError for the first of `names`, unless the spec or a dataset defines the split."""
    if names and data.split == TRAIN and not data.dataset:
        others = "-".join(preferred_first({splits[name] for name in names}))
        raise UserError(
            f'the {kind} "{shown(names[0])}" may be the split "{splits[names[0]]}", or ordinary '
            "data, as nothing beside it is just called train; add --set data.split=all to train on "
            f"all rows, or --set data.split=all-{others} to hold it out"
        )
