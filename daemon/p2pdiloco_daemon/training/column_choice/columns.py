"""Chooses which columns of a table are learnt, by inspecting the data or by asking."""

import asyncio
import sys
from contextlib import suppress
from pathlib import Path
from types import NoneType

from pydantic import BaseModel

from p2pdiloco.data.tables.columns import (
    ColumnChoice,
    Keys,
    as_flags,
    choose_columns,
    choose_other_tables,
    completion_keys,
    names_in,
    names_under,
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
from p2pdiloco_daemon.training.column_choice import column_questions

SURVEY_S = 180
"""The time limit of a child process that inspects the data.

It allows for imports on a busy machine, and for downloading a tokenizer and the start of a dataset.
"""


class _Request(BaseModel):
    """The arguments of `choose_columns`, or a request to look for pictures."""

    data: DataSpec
    base: Path
    named: Keys
    wants_pairs: bool = False
    may_lack_header: bool = False
    wants_pictures: bool = False


_CHOICE = ChildFunction(
    "p2pdiloco_daemon.training.column_choice.columns", _Request, NoneType, ColumnChoice
)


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
        return {}, [f"warning: {column_questions.doubt_about_file(choice)}"]
    keys = choice.keys if choice.is_clear else _confirmed(choice, request, cache)
    _require_whole(keys)
    for key in named.keys() & keys.keys():  # Keep typed names, by which `train` finds its file.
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
    if not column_questions.has_keyboard():
        raise UserError(column_questions.doubt(choice))
    if "header" in choice.keys and column_questions.has_header(choice):
        choice = _inspect(request.model_copy(update={"may_lack_header": False}), cache)
        if not choice.keys:
            return {"header": True}  # The spec records the answer, which the check would ask for.
    return column_questions.asked_columns(choice)


def _not_found(names: list[str], choice: ColumnChoice) -> str:
    """Returns the message for named columns that the data does not have."""
    missing = [name for name in names if name not in choice.examples]
    if not missing:
        return f"no table in the data has all of the columns {escaped(', '.join(names))}"
    problem = f"the data has no column {missing[0]!r}, but:\n{column_questions.listing(choice)}"
    if missing[0].isdecimal():
        return f"{problem}\nif the table has no header, --no-header numbers its columns from 1"
    return problem


def _require_whole(keys: Keys) -> None:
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


if __name__ == "__main__":
    serve(_CHOICE, lambda request, _: _choose(request, SampleCache()))
