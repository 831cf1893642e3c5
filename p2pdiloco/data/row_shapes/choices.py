"""Shows a row's choices with their marks, and turns an answer that is an index into its mark.

    {"question": Q, "choices": ["red", "blue"], "answer": 1}
    is learnt as the answer "B" to
    Q

    A. red
    B. blue

In this module, a *mark* is the letter or label before a choice. A number has three *readings*: it
counts from 0, it counts from 1, or it is itself a choice's text. No single row tells which holds.
Each row therefore notes which it rules out, and `checks/refusals.py` decides on all rows.
"""

import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from string import ascii_uppercase

from pydantic import JsonValue

from p2pdiloco.data.cells import ClassNumber, as_text, is_blank, structured
from p2pdiloco.data.chat.conversations import Cells
from p2pdiloco.data.column_names import CHOSEN, COMPLETIONS, OPTIONS
from p2pdiloco.data.limits import RowError
from p2pdiloco.data.records import DataReport
from p2pdiloco.data.row_shapes.nested_values import marked_options, option_lines
from p2pdiloco.spec.data import AnswerNumbers

_CHOICE = r"(.*_)?(choice|option|ending|candidate|alternative|answer|solution)"
_ALL_CHOICES = re.compile(rf"{_CHOICE}(s|s?_list)")
_ONE_CHOICE = re.compile(rf"({_CHOICE}|ans|sol|opt?)_?([a-j]|\d\d?)")
_MAY_BE_ANSWERS = re.compile(r"(.*_)?(answer|solution)(s|s?_list|_?\d+)")
"""Matches the columns that may as well hold further right answers, which a prompt must not show."""
_AMOUNT = re.compile(r"(.*_)?(rating|score|stars|grade|count)")
"""Matches the name of an answer that is a small number or a letter in its own right."""
_LETTERS = set(ascii_uppercase[:10])
_NUMBER = re.compile(r"(-?\d{1,3})(\.0)?")
_LETTER = re.compile(r"\(?([A-Za-z])[.)]?")
_QUOTED = re.compile(r"""'((?:[^'\\]|\\.)*)'|"((?:[^"\\]|\\.)*)\"""")
"""Matches an item of a list as Python or numpy prints it, and pandas writes it into a CSV file."""


@dataclass(frozen=True, slots=True)
class Choices:
    """The choices of a row."""

    columns: tuple[str, ...]
    by_mark: Mapping[str, str]
    answer_column: str | None


def may_hold_choices(name: str, *, is_pair: bool = False) -> bool:
    """Returns whether a column is named like choices or one of them.

    The `candidates` or `answers` beside a preference pair are those that it was selected from.
    """
    is_named = _ALL_CHOICES.fullmatch(name) or _ONE_CHOICE.fullmatch(name)
    is_selection = is_pair and any(word in name for word in ("candidate", "answer", "solution"))
    return name.upper() in _LETTERS or (bool(is_named) and not is_selection)


def choices_in(cells: Cells, answer_column: str | None) -> Choices | None:
    """Returns the choices of which the row's answer is one, by its mark, number or text.

    A list `choices` or `options` belongs to its question whatever the answer is, unless that is a
    label. A task of RL may have no answer.
    """
    if _AMOUNT.fullmatch(answer_column or ""):
        return None
    answer = _answer_in(cells, answer_column)
    choices = _candidates(cells, answer_column, answer)
    if choices is None:
        return None
    first = choices.columns[0]
    is_list = first in OPTIONS and isinstance(cells[first], list | dict)
    if is_list and answer_column in (None, *COMPLETIONS, *CHOSEN):
        return choices
    if len(choices.by_mark) < 2:
        return None
    if answer in choices.by_mark.values():
        return None if any(map(_MAY_BE_ANSWERS.fullmatch, choices.columns)) else choices
    return choices if _NUMBER.fullmatch(answer) or _mark_named(answer, choices) else None


def with_choices(
    cells: Cells,
    inputs: Sequence[str],
    choices: Choices,
    numbers: AnswerNumbers | None,
    report: DataReport,
    origin: str,
) -> tuple[Cells, str]:
    """Returns the cells with the answer as it is learnt, and the lines that the prompt lacks.

    `inputs` are the columns of the prompt. Raises RowError if the answer is a number that points
    to no choice.
    """
    prompt = "\n".join(str(cells[name]) for name in inputs if name not in choices.columns)
    # A question that lists its choices below its first line has marks of its own, or none.
    below = prompt.partition("\n")[2] + "\n"
    endings = (f" {text}\n" for text in choices.by_mark.values())
    is_listed = all(ending in below for ending in endings)
    lines = "" if is_listed else option_lines(choices.by_mark)
    column = choices.answer_column
    if column is None:
        return cells, lines
    answer = _answer_in(cells, column)
    mark = _mark_named(answer, choices)
    if mark and not _NUMBER.fullmatch(answer):
        is_text = answer in choices.by_mark.values()
        return cells | {column: answer if is_text or is_listed else mark}, lines
    if isinstance(cells[column], ClassNumber):
        numbers = "from-0"
    mark = _mark_at(answer, choices, numbers, column, report, origin)
    if mark is None:
        return cells, lines
    return cells | {column: choices.by_mark[mark] if is_listed else mark}, lines


def _answer_in(cells: Cells, column: str | None) -> str:
    """Returns the answer as text, or "" if there is no single one."""
    value = cells.get(column or "")
    return "" if isinstance(value, list | dict) else as_text(value, "the answer").strip()


def _mark_named(answer: str, choices: Choices) -> str | None:
    """Returns the mark that the answer is, as "(b)" is the mark B."""
    letter = _LETTER.fullmatch(answer)
    spellings = (letter[1].upper(), letter[1].lower()) if letter else (answer,)
    return next((mark for mark in spellings if mark in choices.by_mark), None)


def _mark_at(
    answer: str,
    choices: Choices,
    numbers: AnswerNumbers | None,
    column: str,
    report: DataReport,
    origin: str,
) -> str | None:
    """Returns the mark of the choice that a number points to, or None if it is learnt as it is.

    `numbers` is the reading that the spec sets. Without one, the first reading that fits is used,
    and the report gets what this row shows about each.
    """
    number = _NUMBER.fullmatch(answer)
    if not number:
        return None
    marks = dict(enumerate(choices.by_mark))
    index = int(number[1])
    readings: dict[AnswerNumbers, str | None] = {}
    if answer in (*choices.by_mark, *choices.by_mark.values()):
        readings["text"] = None
    if index in marks:
        readings["from-0"] = marks[index]
    if index - 1 in marks:
        readings["from-1"] = marks[index - 1]
    if numbers is None:  # Until all rows have been seen, any reading that fits will do.
        if readings:
            report.answer_numbers.add(column, readings, origin)
        if answer not in choices.by_mark:  # A mark that the prompt shows is evidently meant.
            others = (each for each, mark in readings.items() if _is_other(mark, answer, choices))
            report.answer_numbers.rivals_of_text.update(dict.fromkeys(others, origin))
        return next(iter(readings.values()), None)
    if numbers not in readings and numbers != "text" and "text" not in readings:
        raise RowError(f"column {column} points to none of the choices, counted {numbers}")
    return readings.get(numbers)


def _is_other(mark: str | None, answer: str, choices: Choices) -> bool:
    """Returns whether a mark is that of a choice whose text is not the answer."""
    return mark is not None and choices.by_mark[mark] != answer


def _candidates(row: Cells, answer_column: str | None, answer: str) -> Choices | None:
    """Finds choices in a column that lists them, or in one column each."""
    cells = {name: cell for name, cell in row.items() if name != answer_column}
    for name, cell in cells.items():
        options = marked_options(_as_list(cell), answer) if _ALL_CHOICES.fullmatch(name) else None
        if options:
            return Choices((name,), options, answer_column)
    names = [name for name in cells if _ONE_CHOICE.fullmatch(name)]
    # Beside a number, the columns a, b and c are as likely to be the terms of a calculation.
    if cells.keys() >= set("abcd" if _NUMBER.fullmatch(answer) else "abc"):
        names = [name for name in cells if name.upper() in _LETTERS]
    if not names or any(isinstance(cells[name], list | dict) for name in names):
        return None
    # Each column keeps its letter, even if an earlier one is empty.
    names.sort(key=lambda name: (len(name), name))
    marked = zip(ascii_uppercase, (cells[name] for name in names), strict=False)
    texts = {mark: as_text(cell, "a choice").strip() for mark, cell in marked if not is_blank(cell)}
    return Choices(tuple(names), texts, answer_column)


def _as_list(cell: JsonValue) -> JsonValue:
    """Returns the list that a cell of a table holds as text."""
    if not isinstance(cell, str):
        return cell
    with suppress(RowError):
        return structured(cell, "the choices")
    if cell.startswith("["):
        return [single or double for single, double in _QUOTED.findall(cell)]
    return [item.strip() for item in re.split(r"[|\n]", cell) if item.strip()]
