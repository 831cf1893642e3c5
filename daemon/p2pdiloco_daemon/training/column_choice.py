"""Chooses which columns of a table are learnt, for an owner's new run and for a member's files.

It inspects the data, and asks at the terminal where that leaves a doubt. Where nobody can be asked,
the error has the flags that answer the questions.

A choice is given as `Keys`, which are entries of the spec's [data] table, such as
`{"prompt_column": "question", "completion_column": "answer"}`. `settled_columns` chooses them for
text, `picture_columns` for pictures, and `with_other_tables` for further tables in the same data.
"""

import asyncio
import json
import os
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from types import NoneType

from pydantic import BaseModel

from p2pdiloco.data.cells import abridged, column_name
from p2pdiloco.data.tables.columns import (
    ColumnChoice,
    Keys,
    as_flags,
    choose_columns,
    choose_other_tables,
    completion_keys,
    names_in,
    names_under,
    preference_keys,
)
from p2pdiloco.data.tables.survey import DataSurvey, SampleCache, read_error
from p2pdiloco.display import escaped
from p2pdiloco.errors import UserError, one_line
from p2pdiloco.spec import DataSpec
from p2pdiloco_daemon.system.processes.call import (
    ChildFailed,
    ChildFunction,
    Timeouts,
    call_in_child,
    serve,
)
from p2pdiloco_daemon.system.progress import timer
from p2pdiloco_daemon.system.signals import interruptible
from p2pdiloco_daemon.system.terminal import Detail

SURVEY_S = 180
"""The time limit of a child process that inspects the data.

It allows for imports on a busy machine, and for downloading a tokenizer and the start of a dataset.
"""


COLUMNS_SHOWN_MAX = 30
"""The most columns that are listed, since more would scroll away. Any column can be chosen."""

_NONE = "none"
"""The answer with which the owner chooses no column."""


class _Request(BaseModel):
    """The arguments of `choose_columns`, or a request to look for pictures."""

    data: DataSpec
    base: Path
    named: Keys
    wants_pairs: bool = False
    may_lack_header: bool = False
    wants_pictures: bool = False


_CHOICE = ChildFunction("p2pdiloco_daemon.training.column_choice", _Request, NoneType, ColumnChoice)


def settled_columns(
    data: DataSpec,
    base: Path,
    named: Keys,
    *,
    wants_pairs: bool,
    must_settle: bool,
    cache: SampleCache | None = None,
) -> tuple[Keys, list[str]]:
    """Returns the keys of [data] that select the columns, and notes for the owner.

    `named` holds the keys that the owner has given, and the rest are inferred from the data. An
    uncertain guess must be confirmed at the terminal. Without a terminal, it raises UserError.

    If no column is named and `must_settle` is false, nobody is asked. An uncertain guess then gives
    a warning and no keys, without which the run cannot be signed.
    """
    names = _distinct_names(named)
    cache = cache or SampleCache()
    request = _Request(
        data=data,
        base=base,
        named=named,
        wants_pairs=wants_pairs,
        may_lack_header="header" not in data.model_fields_set,
    )
    with timer("looking at the columns"):
        choice = _inspect(request, cache)
    if choice.refusal:
        raise UserError(choice.refusal)
    if not choice.is_found:
        raise UserError(_not_found(names, choice))
    # Unreadable files may still be a table. A spec that was written for them now would name no
    # columns, and would be used like that once the files are repaired.
    error = None if named or choice.examples or not data.paths else read_error(data, base, cache)
    if error:
        if must_settle:
            raise error
        return {}, [f"warning: no columns are chosen, because {one_line(error)}"]
    if not (choice.is_clear or must_settle or named):
        return {}, [f"warning: {doubt_about_file(choice)}"]
    keys = choice.keys if choice.is_clear else _confirmed(choice, request, cache)
    _require_counterparts(keys)
    for key in named.keys() & keys.keys():
        # Keep the owner's spelling, by which a repeated `train` recognizes its spec file.
        if names_under(key, named) == names_under(key, keys):
            keys[key] = named[key]
    if not names_in(keys):
        return keys, []
    return keys, [Detail(f"{_meaning(keys)} ({as_flags(keys)})")]


def picture_columns(
    data: DataSpec, base: Path, named: Keys, cache: SampleCache
) -> ColumnChoice | None:
    """Returns how to read the data's pictures with their text, or None if it has none."""
    with timer("looking for pictures"):
        choice = _inspect(_Request(data=data, base=base, named=named, wants_pictures=True), cache)
    return choice if choice.has_pictures else None


def with_other_tables(
    data: DataSpec, base: Path, named: Keys, cache: SampleCache
) -> tuple[DataSpec, list[str]]:
    """Returns `data` with the columns of its further tables, and a note on each."""
    if "other_tables" in data.model_fields_set:
        return data, []
    tables = choose_other_tables(DataSurvey(data, base, cache), named)
    notes = [
        f"from a further table, {_meaning(completion_keys(inputs, answer))} (data.other_tables)"
        for *inputs, answer in tables
    ]
    return data.model_copy(update={"other_tables": tuple(tables)}), notes


def doubt_about_pictures(choice: ColumnChoice, alternative: str = "") -> str:
    """Returns the message about unclear columns of pictures, for an owner who cannot be asked.

    `alternative` is a sentence of further advice.
    """
    return (
        f"it is not clear what to learn about the pictures in these columns:\n{_listing(choice)}\n"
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
        f"{_listing(choice)}\n"
        f"name them in its table [data], most likely as follows:\n{keys}\n"
        'For plain text, set text_column instead, or task = "text" if the data is no table. '
        f"`train FILE` also takes flags. For example: {as_flags(choice.keys)}"
    )


def has_keyboard() -> bool:
    """Returns whether this process is in the foreground of a terminal, and so can ask questions."""
    with suppress(OSError, ValueError):
        return sys.stdout.isatty() and os.tcgetpgrp(sys.stdin.fileno()) == os.getpgrp()
    return False


def _distinct_names(named: Keys) -> list[str]:
    """Returns the named columns. Raises UserError if one is named for two uses."""
    names = [name for key in named for name in dict.fromkeys(names_under(key, named))]
    twice = [name for name in names if names.count(name) > 1]
    if twice:
        raise UserError(f"column {escaped(twice[0])} is named twice; a column has one use")
    return names


def _inspect(request: _Request, cache: SampleCache) -> ColumnChoice:
    """Inspects the data, and returns the columns that it suggests.

    A dataset on the hub is read in a child process, unless `datasets` is imported already. The
    child has a deadline, and keeps the heavy imports out of this process.
    """
    if not request.data.dataset or "datasets" in sys.modules:
        return _choose(request, cache)
    with suppress(ChildFailed), interruptible():  # The preflight check reports the cause.
        return asyncio.run(call_in_child(_CHOICE, request, Timeouts(total_s=SURVEY_S)))
    return ColumnChoice(request.named)


def _choose(request: _Request, cache: SampleCache) -> ColumnChoice:
    survey = DataSurvey(request.data, request.base, cache)
    named = request.named
    if not request.wants_pictures:
        return choose_columns(
            survey, named, wants_pairs=request.wants_pairs, may_lack_header=request.may_lack_header
        )
    # imported late: a run of text does not need Pillow
    from p2pdiloco.data.image_chat.detection import find_picture_folder, find_pictures

    choice = find_pictures(survey, named) or (None if named else find_picture_folder(survey))
    return choice or ColumnChoice(named)


def _confirmed(choice: ColumnChoice, request: _Request, cache: SampleCache) -> Keys:
    """Asks the owner to confirm or correct a guess. Raises UserError if there is no terminal."""
    if not has_keyboard():
        raise UserError(_doubt(choice))
    if "header" in choice.keys and _ask_for_header(choice):
        choice = _inspect(request.model_copy(update={"may_lack_header": False}), cache)
        if not choice.keys:
            return {"header": True}  # The spec records the answer, which the check would ask for.
    return _ask_for_columns(choice)


def _not_found(names: list[str], choice: ColumnChoice) -> str:
    """Returns the message for named columns that the data does not have."""
    missing = [name for name in names if name not in choice.examples]
    if not missing:
        return f"no table in the data has all of the columns {escaped(', '.join(names))}"
    problem = f"the data has no column {missing[0]!r}, but:\n{_listing(choice)}"
    if missing[0].isdecimal():
        return f"{problem}\nif the table has no header, --no-header numbers its columns from 1"
    return problem


def _require_counterparts(keys: Keys) -> None:
    """Raises UserError if a column lacks its counterpart, such as a prompt without a completion."""
    if ("chosen_column" in keys) != ("rejected_column" in keys):
        raise UserError("--chosen-column and --rejected-column belong together; give both")
    if "chosen_column" not in keys and ("prompt_column" in keys) != ("completion_column" in keys):
        raise UserError(
            "--prompt-column and --completion-column belong together; give both, or for "
            "preference pairs, --chosen-column and --rejected-column"
        )


def _meaning(keys: Keys) -> str:
    """Returns a sentence that says what the model learns from these columns."""
    names = {key: " and ".join(names_under(key, keys)) for key in keys}
    if "chosen_column" in names:
        meaning = f"to prefer column {names['chosen_column']} to {names['rejected_column']}"
        if "prompt_column" in names:
            meaning += f", in answer to {names['prompt_column']}"
    elif "prompt_column" in names:
        meaning = f"to answer column {names['prompt_column']} with {names['completion_column']}"
    else:
        meaning = f"column {names_in(keys)[0]}"
    return escaped(f"the model learns {meaning}")


def _listing(choice: ColumnChoice) -> str:
    """Returns a numbered line for each column, with one of its values."""
    lines = []
    for number, (name, value) in enumerate(choice.examples.items(), 1):
        label = "" if name == str(number) else f" {escaped(abridged(name))}:"
        lines.append(f"  {number}.{label} {value!r}")
    if len(lines) > COLUMNS_SHOWN_MAX:
        lines[COLUMNS_SHOWN_MAX:] = [f"  and {len(lines) - COLUMNS_SHOWN_MAX:,} more"]
    return "\n".join(lines)


def _doubt(choice: ColumnChoice) -> str:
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
        f"it is not clear what to learn from {subject}:\n{_listing(choice)}\n"
        f"{advice}. For example: {as_flags(choice.keys)}"
    )


def _ask_for_header(choice: ColumnChoice) -> bool:
    """Asks whether the first row is a header, for a table that seems to have none."""
    print(f"The table begins with this line:\n{_listing(choice)}")
    print("If the file is no table, press Ctrl-C. It needs a run with --task text.")
    question = "Is that a header, with the names of the columns?"

    def objection(text: str) -> str | None:
        return None if text in ("y", "yes", "n", "no") else "Answer yes or no."

    return _answer(question, "no", choice, objection).startswith("y")


def _ask_for_columns(choice: ColumnChoice) -> Keys:
    """Asks which columns are the inputs and answers, and returns the keys of [data] for them.

    Pressing Enter accepts the guess in `choice`.
    """
    print(f"The data has these columns; answer with numbers or names.\n{_listing(choice)}")
    guess = {key: names_under(key, choice.keys) for key in choice.keys}
    header: Keys = {"header": False} if "header" in guess else {}
    question = "Which is the input? Put commas between several."
    if "chosen_column" in guess:
        question += f' "{_NONE}" means that both answers begin with it.'
        likely_inputs = guess.get("prompt_column", [])
        inputs = _ask_which(question, likely_inputs, choice, num_later=2, may_be_none=True)
        [chosen] = _ask_which("Which is the better answer?", guess["chosen_column"], choice, inputs)
        likely = [*guess["rejected_column"], *guess["chosen_column"]]
        [rejected] = _ask_which("Which is the worse answer?", likely, choice, [*inputs, chosen])
        return header | preference_keys(inputs, chosen, rejected)
    names = names_in(choice.keys)
    num_later = min(1, len(choice.examples) - 1)  # A single column can only be plain text.
    inputs = _ask_which(question, guess.get("prompt_column", names), choice, num_later=num_later)
    may_be_text = len(inputs) == 1
    question = "Which is the answer?"
    if may_be_text:
        question += f' "{_NONE}" learns the input as plain text.'
    # The default answer is the last guessed column that is not an input. Several inputs need an
    # answer, so any other column of the table may then be the default.
    likely = names[::-1] if may_be_text else [*names[::-1], *reversed(choice.examples)]
    answers = _ask_which(question, likely, choice, inputs, may_be_none=may_be_text)
    if answers:
        return header | completion_keys(inputs, answers[0])
    only_key = "messages_column" if "messages_column" in guess else "text_column"
    return header | {only_key: inputs[0]}


def _ask_which(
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
            raise UserError(_doubt(choice))
        text = line.strip().lower() or default
        problem = objection(text)
        if problem is None:
            return text
        print(problem)


if __name__ == "__main__":
    serve(_CHOICE, lambda request, _: _choose(request, SampleCache()))
