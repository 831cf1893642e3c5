"""Chooses which columns of a table a new run learns from, by inspecting the data or by asking."""

import asyncio
import sys
from contextlib import suppress
from itertools import islice
from pathlib import Path
from types import NoneType

from pydantic import BaseModel

from p2pdiloco.data.columns import (
    ColumnChoice,
    Keys,
    as_flags,
    choose_columns,
    names_in,
    names_under,
)
from p2pdiloco.data.reader import read_records
from p2pdiloco.data.records import DataReport
from p2pdiloco.data.rows import BAD_ROWS_MAX
from p2pdiloco.data.table_sample import CHARACTERS_MAX
from p2pdiloco.display import escaped
from p2pdiloco.errors import UserError, one_line
from p2pdiloco.spec import DataSpec
from p2pdiloco_daemon.cli.drafting import column_questions
from p2pdiloco_daemon.cli.drafting.fitting import SURVEY_S
from p2pdiloco_daemon.system.processes.call import (
    ChildFailed,
    ChildFunction,
    Timeouts,
    call_in_child,
    serve,
)
from p2pdiloco_daemon.system.signals import interruptible
from p2pdiloco_daemon.system.terminal import Detail


class _Request(BaseModel):
    """The arguments of `choose_columns`."""

    data: DataSpec
    base: Path
    named: Keys
    wants_pairs: bool
    may_lack_header: bool


_CHOICE = ChildFunction("p2pdiloco_daemon.cli.drafting.columns", _Request, NoneType, ColumnChoice)


def settled_columns(
    data: DataSpec, base: Path, named: Keys, *, wants_pairs: bool, must_settle: bool
) -> tuple[Keys, list[str]]:
    """Returns the keys of [data] that select the columns, and notes for the owner.

    `named` holds the keys that the owner has given, and the rest are inferred from the data. An
    uncertain guess must be confirmed at the terminal. Without a terminal, UserError is raised.

    If no column is named and `must_settle` is false, an uncertain guess gives only a warning and no
    keys, so that the owner can edit the file.
    """
    names = names_in(named)
    twice = [name for name in names if names.count(name) > 1]
    if twice:
        raise UserError(f"column {escaped(twice[0])} is named twice; a column has one use")
    request = _Request(
        data=data,
        base=base,
        named=named,
        wants_pairs=wants_pairs,
        may_lack_header="header" not in data.model_fields_set,
    )
    choice = _choice(request)
    if choice.refusal:
        raise UserError(choice.refusal)
    if not choice.is_found:
        raise UserError(_not_found(names, choice))
    error = None if named or choice.examples else read_error(data, base)
    if error:
        if must_settle:
            raise error
        return {}, [f"warning: no columns are chosen, because {one_line(error)}"]
    if not (choice.is_clear or must_settle or named):
        return {}, [f"warning: {column_questions.doubt(choice)}"]
    keys = choice.keys if choice.is_clear else _confirmed(choice, request)
    _require_whole(keys)
    for key in named.keys() & keys.keys():  # Keep typed names, by which `train` finds its file.
        if names_under(key, named) == names_under(key, keys):
            keys[key] = named[key]
    if not names_in(keys):
        return keys, []
    return keys, [Detail(f"{_meaning(keys)} ({as_flags(keys)})")]


def _choice(request: _Request) -> ColumnChoice:
    """Inspects the data, and returns the columns that it suggests.

    A dataset on the hub is read in a child process, unless `datasets` is imported already. The
    child has a deadline, and keeps the heavy imports out of this process.
    """
    if not request.data.dataset or "datasets" in sys.modules:
        return _choose(request)
    with suppress(ChildFailed), interruptible():  # The preflight check reports the cause.
        return asyncio.run(call_in_child(_CHOICE, request, Timeouts(total_s=SURVEY_S)))
    return ColumnChoice(request.named)


def _choose(request: _Request) -> ColumnChoice:
    return choose_columns(**dict(request))


def read_error(data: DataSpec, base: Path) -> UserError | None:
    """Returns the error from reading the start of local data files, or None if there is none.

    Unreadable files may still be a table. A spec that was written for them now would name no
    columns, and would be used like that once the files are repaired.
    """
    if not data.paths:
        return None
    num_characters = 0
    try:
        for record in islice(read_records(data, base, DataReport()), BAD_ROWS_MAX):
            num_characters += len(str(record))
            if num_characters > CHARACTERS_MAX:
                break
    except UserError as error:
        return error
    return None


def _confirmed(choice: ColumnChoice, request: _Request) -> Keys:
    """Asks the owner to confirm or correct a guess. Raises UserError if there is no terminal."""
    if not column_questions.has_keyboard():
        raise UserError(column_questions.doubt(choice))
    if "header" in choice.keys and column_questions.has_header(choice):
        choice = _choice(request.model_copy(update={"may_lack_header": False}))
    return column_questions.asked_columns(choice) if choice.keys else {}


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
    serve(_CHOICE, lambda request, _: _choose(request))
