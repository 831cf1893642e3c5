"""Warns of answers that point to a choice by a mark which the prompt does not show.

A mark is a number or a letter, such as the 2 of {"choices": [...], "answer": 2}. No row says
whether its numbers count from 0 or from 1, so the rows are left as they are, and the owner is told
what to change.
"""

import re
import shlex
from collections.abc import Iterator, Sequence
from string import ascii_lowercase

from pydantic import JsonValue

from p2pdiloco.data.cells import WithOptions, as_text, is_blank
from p2pdiloco.data.chat.conversations import Cells
from p2pdiloco.data.column_names import CONTEXTS
from p2pdiloco.data.paths import shown
from p2pdiloco.data.records import Conversation, DataReport

ROWS_JUDGED = 100
"""A file is judged by this many rows with choices, since the warning must not wait for its end."""

POINTING_SHARE_MIN = 0.9
"""The share of the answers that must be within the range of their choices. Amounts seldom are."""

UNSHOWN_SHARE_MIN = 0.1
"""The share of marks that the prompts do not show, from which there is a warning. If five choices
are numbered from 1 and their answers from 0, only a fifth of the marks is missing."""

CHOICES_MAX = 200
"""A row with more texts is no multiple choice, and each of them would take a search."""

COMPARED_CHARACTERS = 12
"""The start of a choice that is looked for in the prompt."""

_CHOICE = r"(.*_)?(choice|option|ending|candidate|alternative|answer|solution)"
_ALL_CHOICES = re.compile(rf"{_CHOICE}(s|s?_list)")
_ONE_CHOICE = re.compile(rf"({_CHOICE}|ans|sol|opt?)_?([a-j]|\d\d?)")
_AMOUNT = re.compile(r"(.*_)?(rating|score|stars|grade|count)")
"""Matches the name of an answer that is a small number or a letter in its own right."""
_MARK = re.compile(r"\(?([a-z]|\d\d?)(\.0|[.)])?")
_SEPARATOR = re.compile(r"""[\n|;,'"\[\]{}]""")
"""Matches what stands between the choices in one text, as in a cell of a CSV file."""


class ChoiceCheck:
    """Looks at the first rows of a file that have choices, and warns at most once."""

    def __init__(self, report: DataReport) -> None:
        self._report = report
        self._num_rows = 0
        self._num_pointing = 0
        self._unshown: list[tuple[str, str]] = []
        """The warning and the origin of each row whose prompt does not show its mark."""

    def add(
        self, cells: Cells, shape: Sequence[str], used: Sequence[str], chat: Conversation
    ) -> None:
        """Counts a row. Its `shape` ends with the answer's column, and `chat` has all of `used`."""
        answer = shape[-1]
        if self._num_rows >= ROWS_JUDGED or _AMOUNT.fullmatch(answer):
            return
        columns = _choices_by_column(cells, answer)
        choices = [text for texts in columns.values() for text in texts]
        if not 2 <= len(choices) <= CHOICES_MAX:
            return
        self._num_rows += 1
        *prompt, reply = (str(message["content"]).strip().lower() for message in chat.messages)
        match = _MARK.fullmatch(reply)
        if match and _is_in_range(match[1], len(choices)):
            self._num_pointing += 1
            if not _is_shown(match[1], choices, "\n".join(prompt)):
                self._unshown.append((_warning(list(columns), shape, used), chat.origin))
        if self._num_rows == ROWS_JUDGED:
            self.conclude()

    def conclude(self) -> None:
        """Warns if the rows so far call for it."""
        are_marks = self._num_pointing >= POINTING_SHARE_MIN * self._num_rows
        are_unshown = len(self._unshown) >= max(1, UNSHOWN_SHARE_MIN * self._num_rows)
        if are_marks and are_unshown:
            self._report.warn(*self._unshown[0])
        self._unshown.clear()


def names_choices(name: str) -> bool:
    """Returns whether a column is named like a list of choices, or like one of them."""
    return bool(_ALL_CHOICES.fullmatch(name) or _ONE_CHOICE.fullmatch(name))


def _choices_by_column(cells: Cells, answer: str) -> dict[str, list[str]]:
    """Returns the texts of a row's choices in lower case, from one column or from one each."""
    filled = {name: cell for name, cell in cells.items() if name != answer and not is_blank(cell)}
    for name, cell in filled.items():
        if isinstance(cell, WithOptions):
            lines = cell.removeprefix(cell.passage).splitlines()
            options = [line.removeprefix("- ").strip().lower() for line in lines if line.strip()]
            if options:
                return {name: options}
        elif _ALL_CHOICES.fullmatch(name):
            items: JsonValue = [*_SEPARATOR.split(cell)] if isinstance(cell, str) else cell
            return {name: list(_texts(items))}
    names = [name for name in filled if _ONE_CHOICE.fullmatch(name)]
    # The columns a and b alone are as likely to be two texts that are compared.
    if filled.keys() >= {"a", "b", "c"}:
        names = [name for name in filled if len(name) == 1]
    return {name: list(_texts(filled[name])) for name in names}


def _texts(value: JsonValue) -> Iterator[str]:
    if isinstance(value, list | dict):
        for item in value.values() if isinstance(value, dict) else value:
            yield from _texts(item)
    elif not is_blank(value):
        yield as_text(value, "a choice").strip().lower()


def _is_in_range(mark: str, num_choices: int) -> bool:
    if mark.isdecimal():
        return int(mark) <= num_choices
    return mark in ascii_lowercase[:num_choices]


def _is_shown(mark: str, choices: Sequence[str], prompt: str) -> bool:
    """Returns whether the mark is a choice itself, or stands before one in the prompt."""
    own_mark = re.compile(rf"\(?{mark}(\.0)?(\Z|\s*[.:)]|\s)")
    for choice in choices:
        start = choice[:COMPARED_CHARACTERS]
        if choice == mark or (own_mark.match(choice) and start in prompt):
            return True
        if re.search(rf"""(?<!\d){mark}["']? ?[.:)\]=-] *["']?{re.escape(start)}""", prompt):
            return True
    return False


def _warning(columns: Sequence[str], shape: Sequence[str], used: Sequence[str]) -> str:
    """Says which flags bring the choices' `columns` into the prompt, or else what to convert."""
    *inputs, answer = shape
    problem = f"column {answer} only points to one of the choices"
    left_out = [name for name in columns if name not in used]
    if not left_out:
        return shown(
            f"{problem}, by a number or letter that the prompt does not show beside them; replace "
            "each answer with the text of its choice, or begin each choice with its number or "
            "letter"
        )
    inputs += [name for name in CONTEXTS if name in used and name not in shape]
    flags = shlex.join(["--prompt-column", *inputs, *left_out, "--completion-column", answer])
    return shown(f"{problem}, which are not in the prompt; add them with {flags}")
