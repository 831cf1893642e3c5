"""Refuses data in which the word of a split, such as "dev", may as well be a topic."""

from collections.abc import Mapping, Sequence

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


def _refuse(
    data: DataSpec, kind: str, names: Sequence[str], splits: Mapping[str, str | None]
) -> None:
    """Raises UserError for the first of `names`, unless the spec or a dataset defines the split."""
    if names and data.split == TRAIN and not data.dataset:
        others = "-".join(preferred_first({splits[name] for name in names}))
        raise UserError(
            f'the {kind} "{shown(names[0])}" may be the split "{splits[names[0]]}", or ordinary '
            "data, as nothing beside it is called train; add --set data.split=all to train on all "
            f"rows, or --set data.split=all-{others} to hold it out"
        )
