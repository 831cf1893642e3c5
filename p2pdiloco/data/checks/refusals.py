"""Refuses data that is ambiguous or has many bad rows, by the report of a reading of all of it."""

from typing import get_args

from p2pdiloco.data.limits import ACCEPT_BAD_ROWS
from p2pdiloco.data.paths import shown
from p2pdiloco.data.records import DataReport
from p2pdiloco.data.row_shapes.row_marks import require_clear_labels
from p2pdiloco.data.row_splits import found_split_column, require_clear_splits
from p2pdiloco.errors import UserError
from p2pdiloco.spec.data import AnswerNumbers, DataSpec

BAD_SHARE_MAX = 0.01
"""The share of bad rows that is skipped without the user's word. Most large data has a few."""


def settled(data: DataSpec, report: DataReport) -> DataSpec:
    """Returns `data` with what its rows have shown, or raises UserError if they leave a doubt.

    A column of splits changes which rows count, so they must be read again to settle the rest.
    """
    split_column = found_split_column(data, report)
    if split_column:
        return data.model_copy(update={"split_column": split_column})
    require_clear_splits(data, report)
    require_few_bad_rows(data, report)
    require_clear_labels(report.labels, data.label_means)
    numbers = _answer_numbers(report)
    return data.model_copy(update={"answer_numbers": numbers}) if numbers else data


def require_few_bad_rows(data: DataSpec, report: DataReport) -> None:
    """Raises UserError if too many rows cannot be read, unless `data` accepts their loss."""
    bad = report.bad_rows
    if bad.count > BAD_SHARE_MAX * report.num_rows and not data.skip_bad_rows:
        raise UserError(
            f"{bad.count:,} of the {report.num_rows:,} rows read cannot be used. The first is "
            f"{bad.places[0]}\n{ACCEPT_BAD_ROWS}"
        )


def _answer_numbers(report: DataReport) -> AnswerNumbers | None:
    """Returns how to read the numbers that answer multiple choices, or None if there are none.

    They may be a choice's text, or count from 0 or from 1. Raises UserError unless the rows allow
    only one of these readings, or allow the text and no other reading that contradicts it.
    """
    found = report.answer_numbers
    if not found.column:
        return None
    readings: list[AnswerNumbers] = [
        each for each in get_args(AnswerNumbers) if each not in found.ruled_out
    ]
    rivals = [found.rivals_of_text[each] for each in readings if each in found.rivals_of_text]
    if len(readings) == 1 or ("text" in readings and not rivals):
        return readings[0]  # If "text" is among them, it is the first.
    doubt = f"no row tells whether it counts from 0 or from 1, as in {found.first_place}"
    if "text" in readings:
        doubt = f"it may as well be the text of another choice, as in {rivals[0]}"
    elif not readings:
        doubt = (
            f"it does not count from 0 in {found.ruled_out['from-0']}, nor from 1 in "
            f"{found.ruled_out['from-1']}"
        )
    raise UserError(
        f"column {shown(found.column)} seems to hold the number of the right choice, but {doubt}; "
        "add --answer-numbers from-0 or from-1, or --answer-numbers text to learn the numbers as "
        "they are (data.answer_numbers)"
    )
