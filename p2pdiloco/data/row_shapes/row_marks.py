"""Reads a row's *marks*, the columns that say whether it is learnt, and judges its `label`.

A `label` may be a *verdict* on the answer, as in data for KTO, where false means that the row is
not learnt. It may also be a *class*, which does not affect that. Unless `data.label_means` says
which, true and false are taken for verdicts, and any other label for a class. Each label is noted
in the report, and `require_clear_labels` refuses the data if all of them together leave a doubt.

- Labels are clearly classes if the answers contain them, if they include numbers besides 0 and 1,
  or if they are three or more words of which none says no.
- There is a doubt if any other label says no, such as 0 or "bad", or if one of just two labels is
  an unknown word.
- True and false leave a doubt if there is a third label, or if each has one answer of its own.
"""

import re
from contextlib import suppress
from zlib import crc32

from pydantic import JsonValue

from p2pdiloco.data.cells import as_stored, column_name, is_blank
from p2pdiloco.data.chat.conversations import Cells, holds_messages
from p2pdiloco.data.chat.turns import read_turns
from p2pdiloco.data.column_names import METADATA
from p2pdiloco.data.limits import NothingToLearnError, RowError
from p2pdiloco.data.marks import NUMBER, VERDICTS, label_truth, read_marks
from p2pdiloco.data.paths import shown
from p2pdiloco.data.records import NOTES_MAX, DataReport, LabelUse
from p2pdiloco.data.row_shapes.rows import Layout
from p2pdiloco.errors import UserError
from p2pdiloco.spec.data import LabelMeaning

_BOOLEANS = {"false", "true"}


def marks_of_row(
    cells: Cells, layout: Layout, meaning: LabelMeaning | None, report: DataReport, origin: str
) -> dict[str, bool]:
    """Returns the columns that mark the row, each with whether it says to learn.

    The fields of a column such as `metadata` count as columns, except for a `label`.
    """
    fields = {name: cells[name] for name in layout.marks}
    label = fields.pop("label", None)
    marks = read_marks(fields)
    for name, cell in fields.items():
        if name in METADATA and isinstance(cell, dict):
            inner = {column_name(key): item for key, item in cell.items() if key != "label"}
            marks |= {f"{name}.{key}": said for key, said in read_marks(inner).items()}
    if is_blank(label):
        return marks
    value = str(as_stored(label)).strip()[:50]
    _note_label(value, _last_text(cells[layout.shape[-1]]), report.labels, origin)
    if meaning or value.lower() in _BOOLEANS:
        said = label_truth(label)
        if said is not None:
            marks["label"] = said
    return marks


def require_learnt(marks: dict[str, bool]) -> None:
    """Raises NothingToLearnError if any of a row's marks says not to learn it."""
    for name, is_learnt in marks.items():
        if not is_learnt:
            what = "its answer as undesirable" if name in VERDICTS else "it not to be learnt"
            advice = "add --label-means class" if name == "label" else "rename the column"
            raise NothingToLearnError(f"column {shown(name)} marks {what} (if not, {advice})")


def require_clear_labels(labels: dict[str, LabelUse], meaning: LabelMeaning | None) -> None:
    """Raises UserError if the column `label` may mean something else than it was taken for."""
    if meaning == "verdict" and any(label_truth(value) is not None for value in labels):
        return
    use = next(iter(labels.values()), None) if meaning else _doubtful_label(labels)
    if use is None:
        return
    verdict = "--label-means verdict to leave those out (data.label_means)"
    if label_truth(use.first_value) is None:
        verdict = "else write the verdicts as true and false"
    raise UserError(
        f"column label is {shown(use.first_value)} in {use.count:,} of the rows, first in "
        f"{use.first_place}. That may be a class, or a verdict on the answer; add --label-means "
        f"class to learn all rows, or {verdict}"
    )


def _doubtful_label(labels: dict[str, LabelUse]) -> LabelUse | None:
    """Returns a label that may be a verdict although it was taken for a class, or the reverse."""
    if labels.keys() <= _BOOLEANS:
        # Classes would each come with one answer of their own.
        answers = {use.answer for use in labels.values() if use.count > 1} - {None}
        return labels["false"] if len(answers) == 2 else None
    unknown = [value for value in labels if label_truth(value) is None]
    are_amounts = any(map(NUMBER.fullmatch, unknown))
    for value, use in labels.items():
        says_no = label_truth(value) is False
        # Of two words in another language, either may say no.
        may_say_no = says_no or (value in unknown and len(labels) == 2)
        if may_say_no and not (use.is_stated or (are_amounts and NUMBER.fullmatch(value))):
            return use
    return None


def _note_label(value: str, answer: str, labels: dict[str, LabelUse], origin: str) -> None:
    key = value.lower()
    # A word that says no always gets a place, since there are few such words.
    says_no = label_truth(value) is False and not NUMBER.fullmatch(value)
    if len(labels) >= NOTES_MAX and key not in labels and not says_no:
        return
    checksum = crc32(answer.strip().casefold().encode())
    use = labels.setdefault(key, LabelUse(origin, value, checksum))
    use.count += 1
    if use.answer != checksum:
        use.answer = None
    is_in_answer = re.search(rf"(?i)(?<!\w){re.escape(value)}(?!\w)", answer)
    use.is_stated &= bool(is_in_answer) and key not in _BOOLEANS


def _last_text(cell: JsonValue) -> str:
    """Returns the answer in a cell: its text, or that of its last message."""
    if holds_messages(cell):
        with suppress(RowError):
            return str(read_turns(cell, "")[-1].message["content"])
    return str(cell)
