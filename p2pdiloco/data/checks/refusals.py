"""Refuses data that is ambiguous or has many bad rows, by the report of a reading of all of it."""

from typing import get_args

from p2pdiloco.data.checks.split_doubts import found_split_column, require_clear_splits
from p2pdiloco.data.limits import ACCEPT_BAD_ROWS
from p2pdiloco.data.paths import shown
from p2pdiloco.data.records import DataReport, LabelUse
from p2pdiloco.errors import UserError
from p2pdiloco.spec.data import AnswerNumbers, DataSpec

BAD_SHARE_MAX = 0.01
"""The share of bad rows that is skipped without the user's word. Most large data has a few."""

_LABEL_FLAGS = (
    "add --label-means class to learn all rows, or --label-means verdict to leave those out "
    "(data.label_means)"
)


def settled(data: DataSpec, report: DataReport) -> DataSpec:
    """Returns `data` with what its rows have shown, or raises UserError if they leave a doubt.

    A column of splits changes which rows count, so they must be read again to settle the rest.
    """
    split_column = found_split_column(data, report)
    if split_column:
        return data.model_copy(update={"split_column": split_column})
    require_clear_splits(data, report)
    require_few_bad_rows(data, report)
    _require_clear_labels(report.labels)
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
    """Returns the one reading of numeric answers that all rows allow, or None if there are none."""
    found = report.answer_numbers
    if not found.column:
        return None
    readings: list[AnswerNumbers] = [
        each for each in get_args(AnswerNumbers) if each not in found.ruled_out
    ]
    if "text" in readings or len(readings) == 1:
        return readings[0]
    doubt = f"no row tells whether it counts from 0 or from 1, as in {found.first_place}"
    if not readings:
        doubt = (
            f"it does not count from 0 in {found.ruled_out['from-0']}, nor from 1 in "
            f"{found.ruled_out['from-1']}"
        )
    raise UserError(
        f"column {shown(found.column)} seems to hold the number of the right choice, but {doubt}; "
        "add --answer-numbers from-0 or from-1, or --answer-numbers text to learn the numbers as "
        "they are (data.answer_numbers)"
    )


def _require_clear_labels(labels: dict[str, LabelUse]) -> None:
    """Raises UserError if the column `label` may mean something else than it was taken for.

    Booleans were taken for verdicts, and all else for classes. A label is evidently a class if it
    is a number with a third value, or if it always comes with the same answer.
    """
    zero = labels.get("0")
    if zero and "2" not in labels and not _decide_answers(zero, labels.get("1")):
        raise _unclear(zero)
    no = labels.get("no")
    if no and not _decide_answers(no, labels.get("yes")):
        raise _unclear(no)
    false = labels.get("false")
    true = labels.get("true")
    if false and ("other" in labels or (true and _decide_answers(false, true))):
        raise _unclear(false)


def _decide_answers(negative: LabelUse, positive: LabelUse | None) -> bool:
    """Returns whether each of two labels has one answer of its own, which its rows repeat."""
    if positive is None:
        return negative.count > 1 and negative.answer is not None
    answers = {negative.answer, positive.answer}
    return min(negative.count, positive.count) > 1 and None not in answers and len(answers) == 2


def _unclear(use: LabelUse) -> UserError:
    return UserError(
        f"column label is {shown(use.first_value)} or the like in {use.count:,} of the rows, first "
        f"in {use.first_place}. That may be a class, or a verdict that the answer is bad; "
        f"{_LABEL_FLAGS}"
    )
