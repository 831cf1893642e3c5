"""Decides whether names and columns stand for splits, and refuses data that leaves a doubt.

A word such as `dev` may also be a topic: in the name of a file, a sheet or a key, and as a value of
the columns `set`, `subset` and `partition`. Such a name is a split if something beside it is just
called `train`. It is also a split if only that word sets it apart, as with `gsm8k_test.jsonl`
beside `gsm8k.jsonl` or `gsm8k_train.jsonl`, or `test.jsonl` beside `data.jsonl`.
"""

from collections.abc import Mapping, Sequence

from p2pdiloco.data.column_names import FLAG_PREFIX
from p2pdiloco.data.paths import shown
from p2pdiloco.data.records import DataReport
from p2pdiloco.errors import UserError
from p2pdiloco.files.splits import TRAIN, ambiguous_files, ambiguous_names, preferred_first
from p2pdiloco.spec.data import DataSpec

FILE = "file"
"""The kind of name that files have, in `DataReport.part_names`."""


def require_clear_files(data: DataSpec, splits: Mapping[str, str | None]) -> None:
    """Raises UserError if a file would be set aside for a name that is not evidently a split's."""
    _refuse(data, FILE, ambiguous_files(splits), splits)


def require_clear_splits(data: DataSpec, report: DataReport) -> None:
    """Raises UserError if rows were set aside for a name that is not evidently a split's."""
    for kind, names in report.part_names.items():
        splits = {name: split or None for split in names for name in names[split]}
        ambiguous = ambiguous_files(splits) if kind == FILE else ambiguous_names(splits)
        set_aside = [name for name in ambiguous if splits[name] in report.other_splits]
        _refuse(data, kind, set_aside, splits)


def found_split_column(data: DataSpec, report: DataReport) -> str | None:
    """Returns the column that holds only names of splits, among them train, if the spec lacks it.

    Raises UserError if there are several, or if it is a flag such as `is_valid`.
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
