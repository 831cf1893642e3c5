"""Asks the owner at the terminal which columns of a table to learn from.

Where nobody can be asked, `doubt` gives a message with the flags that answer the questions.
"""

import json
import os
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress

from p2pdiloco.data.cells import abridged, column_name
from p2pdiloco.data.tables.columns import (
    ColumnChoice,
    Keys,
    as_flags,
    completion_keys,
    names_in,
    names_under,
    preference_keys,
)
from p2pdiloco.display import escaped
from p2pdiloco.errors import UserError

COLUMNS_SHOWN_MAX = 30
"""The most columns that are listed, since more would scroll away. Any column can be chosen."""

_NONE = "none"
"""The answer with which the owner chooses no column."""


def listing(choice: ColumnChoice) -> str:
    """Returns a numbered line for each column, with one of its values."""
    lines = []
    for number, (name, value) in enumerate(choice.examples.items(), 1):
        label = "" if name == str(number) else f" {escaped(abridged(name))}:"
        lines.append(f"  {number}.{label} {value!r}")
    if len(lines) > COLUMNS_SHOWN_MAX:
        lines[COLUMNS_SHOWN_MAX:] = [f"  and {len(lines) - COLUMNS_SHOWN_MAX:,} more"]
    return "\n".join(lines)


def doubt(choice: ColumnChoice) -> str:
    """Returns the message about unclear columns for an owner who cannot be asked.

    It ends with the flags that would accept the guess.
    """
    if "chosen_column" in choice.keys:
        advice = (
            "name the input with --prompt-column, the better answer with --chosen-column and the "
            "worse one with --rejected-column"
        )
    else:
        advice = (
            "name the input with --prompt-column and the answer with --completion-column, or plain "
            "text with --text-column; --system adds an instruction, and a file that is no table "
            "needs a run with --task text"
        )
    subject = "these columns"
    if "header" in choice.keys:
        subject = "this table, which seems to have no header"
    return (
        f"it is not clear what to learn from {subject}:\n{listing(choice)}\n"
        f"{advice}. For example: {as_flags(choice.keys)}"
    )


def doubt_about_pictures(choice: ColumnChoice, alternative: str = "") -> str:
    """Is like `doubt`, for a table of pictures. `alternative` is a sentence of further advice."""
    return (
        f"it is not clear what to learn about the pictures in these columns:\n{listing(choice)}\n"
        "name the answer with --completion-column, a question with --prompt-column, and the "
        f"pictures with --set data.image_column=NAME. {alternative}"
        f"For example: {as_flags(choice.keys)}"
    )


def doubt_about_file(choice: ColumnChoice) -> str:
    """Returns the message for a spec file that lacks the columns of `choice`."""
    if choice.refusal:
        return choice.refusal
    lines = [
        f"  {key} = {json.dumps(each, ensure_ascii=False)}" for key, each in choice.keys.items()
    ]
    if "completion_column" in choice.keys:
        lines.append("  labelled = true")
    keys = "\n".join(map(escaped, lines))
    return (
        "the run cannot start until its file says what to learn from these columns:\n"
        f"{listing(choice)}\n"
        f"name them in its table [data], most likely as follows:\n{keys}\n"
        'For plain text, set text_column instead, or task = "text" if the data is no table. '
        f"`train FILE` also takes flags. For example: {as_flags(choice.keys)}"
    )


def has_keyboard() -> bool:
    """Returns whether this process is in the foreground of a terminal, and so can ask questions."""
    with suppress(OSError, ValueError):
        return sys.stdout.isatty() and os.tcgetpgrp(sys.stdin.fileno()) == os.getpgrp()
    return False


def has_header(choice: ColumnChoice) -> bool:
    """Asks whether the first row is a header, for a table that seems to have none."""
    print(f"The table begins with this line:\n{listing(choice)}")
    print("If the file is no table, press Ctrl-C. It needs a run with --task text.")
    question = "Is that a header, with the names of the columns?"

    def objection(text: str) -> str | None:
        return None if text in ("y", "yes", "n", "no") else "Answer yes or no."

    return _answer(question, "no", choice, objection).startswith("y")


def asked_columns(choice: ColumnChoice) -> Keys:
    """Asks which columns are the inputs and answers, and returns the keys of [data] for them.

    Pressing Enter accepts the guess in `choice`.
    """
    print(f"The data has these columns; answer with numbers or names.\n{listing(choice)}")
    guess = {key: names_under(key, choice.keys) for key in choice.keys}
    header: Keys = {"header": False} if "header" in guess else {}
    question = "Which is the input? Put commas between several."
    if "chosen_column" in guess:
        question += f' "{_NONE}" means that both answers begin with it.'
        likely_inputs = guess.get("prompt_column", [])
        inputs = _columns(question, likely_inputs, choice, num_later=2, may_be_none=True)
        [chosen] = _columns("Which is the better answer?", guess["chosen_column"], choice, inputs)
        likely = [*guess["rejected_column"], *guess["chosen_column"]]
        [rejected] = _columns("Which is the worse answer?", likely, choice, [*inputs, chosen])
        return header | preference_keys(inputs, chosen, rejected)
    names = names_in(choice.keys)
    num_later = min(1, len(choice.examples) - 1)  # A single column can only be plain text.
    inputs = _columns(question, guess.get("prompt_column", names), choice, num_later=num_later)
    may_be_text = len(inputs) == 1
    question = "Which is the answer?"
    if may_be_text:
        question += f' "{_NONE}" learns the input as plain text.'
    likely = names[::-1] if may_be_text else [*names[::-1], *reversed(choice.examples)]
    answers = _columns(question, likely, choice, inputs, may_be_none=may_be_text)
    if answers:
        return header | completion_keys(inputs, answers[0])
    only_key = "messages_column" if "messages_column" in guess else "text_column"
    return header | {only_key: inputs[0]}


def _columns(
    question: str,
    likely: Sequence[str],
    choice: ColumnChoice,
    taken: Sequence[str] | None = None,
    *,
    num_later: int = 0,
    may_be_none: bool = False,
) -> list[str]:
    """Asks one question, and returns the names of the columns in the answer.

    If `taken` is None, the question is for the inputs, which may be several columns. Otherwise it
    is for one column that is not taken. `likely` supplies the default answer. The answer must leave
    `num_later` columns for the questions that follow.
    """
    by_word = {str(number): name for number, name in enumerate(choice.examples, 1)}
    by_word |= {name: name for name in choice.examples}
    free = {word: name for word, name in by_word.items() if name not in (taken or ())}
    likely = [name for name in likely if name in free]
    if taken is not None:
        likely = likely[:1]

    def named(text: str) -> list[str | None]:
        separator = "," if "," in text else None
        words = [text] if column_name(text) in free else text.split(separator)
        return [free.get(column_name(word)) for word in words]

    def objection(text: str) -> str | None:
        names = set(named(text))
        if None in names:
            is_allowed = may_be_none and text == _NONE
            return None if is_allowed else "Give the number or the name of an unused column."
        if taken is not None and len(names) > 1:
            return "Give one column."
        if len(choice.examples) - len(names) < num_later:
            return "That leaves too few columns for the answers."
        return None

    text = _answer(question, ", ".join(likely) or _NONE, choice, objection)
    return list(dict.fromkeys(filter(None, named(text))))


def _answer(
    question: str, default: str, choice: ColumnChoice, objection: Callable[[str], str | None]
) -> str:
    """Repeats the question until `objection` accepts the answer by returning None.

    Raises UserError if the input ends first.
    """
    while True:
        print(f"{question} [{escaped(default)}] ", end="", flush=True)
        line = sys.stdin.readline()
        if not line:
            print()
            raise UserError(doubt(choice))
        text = line.strip().lower() or default
        problem = objection(text)
        if problem is None:
            return text
        print(problem)
