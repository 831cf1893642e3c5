"""Settles which columns of a table a new run learns: by the data, or by asking its owner."""

import asyncio
import os
import shlex
import sys
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from types import NoneType
from typing import Any

from pydantic import BaseModel

from p2pdiloco.data.cells import column_name
from p2pdiloco.data.columns import ColumnChoice, choose_columns
from p2pdiloco.data.table_sample import sample_table
from p2pdiloco.display import escaped
from p2pdiloco.errors import UserError
from p2pdiloco.spec import DataSpec
from p2pdiloco_daemon.cli.drafting.fitting import SURVEY_S
from p2pdiloco_daemon.system.processes.call import (
    ChildFailed,
    ChildFunction,
    Timeouts,
    call_in_child,
    serve,
)
from p2pdiloco_daemon.system.signals import interruptible

COLUMNS_SHOWN_MAX = 30


class _Request(BaseModel):
    data: DataSpec
    base: Path
    prompts: list[str]
    completion: str | None


_CHOICE = ChildFunction("p2pdiloco_daemon.cli.drafting.columns", _Request, NoneType, ColumnChoice)


def settled_columns(
    data: DataSpec, base: Path, given: Mapping[str, Any], *, insists: bool
) -> tuple[dict[str, Any], list[str]]:
    """Returns the `given` keys of [data] with those that they lack, and notes. In doubt it asks or
    raises UserError if it `insists`, and else leaves the choice to an edit of the file."""
    prompts, completion = _names(given.get("prompt_column")), given.get("completion_column")
    answer = next(iter(_names(completion)), None)
    choice = _choice(_Request(data=data, base=base, prompts=prompts, completion=answer))
    for name in (name for value in given.values() for name in _names(value)):
        if choice.examples and name not in choice.examples:
            raise UserError(f"the data has no filled column {name!r}, but:\n{_listing(choice)}")
    if answer in prompts:
        raise UserError(f"column {answer} cannot be both the input and the answer")
    if given and bool(prompts) == bool(answer):
        return dict(given), []
    if given and not choice.keys:
        raise UserError("--prompt-column and --completion-column belong together; give both")
    keys = dict(sorted({**choice.keys, **given}.items(), reverse=True))
    if not choice.is_clear:
        if not (insists or given):
            return {}, [f"warning: {_doubt(choice, keys)}"]
        if choice.lacks_header or not _has_keyboard():
            raise UserError(_doubt(choice, keys))
        keys = _asked(choice, keys)
    return keys, [f"{_meaning(keys)} ({_flags(keys)})"] if keys else []


def _choice(request: _Request) -> ColumnChoice:
    """A dataset is left to a child, which has a deadline and takes its imports with it."""
    if not request.data.dataset or "datasets" in sys.modules:
        return _choose(request)
    with suppress(ChildFailed), interruptible():  # the check of the run reports the cause
        return asyncio.run(call_in_child(_CHOICE, request, Timeouts(total_s=SURVEY_S)))
    return ColumnChoice()


def _choose(request: _Request) -> ColumnChoice:
    rows = sample_table(request.data, request.base)
    return choose_columns(rows, request.prompts, request.completion)


def _names(value: object) -> list[str]:
    return [column_name(str(v)) for v in (value if isinstance(value, list) else [value]) if v]


def _meaning(keys: Mapping[str, Any]) -> str:
    if "prompt_column" not in keys:
        return escaped(f"the model learns column {next(iter(keys.values()))}")
    inputs = " and ".join(_names(keys["prompt_column"]))
    return escaped(f"the model learns to answer column {inputs} with {keys['completion_column']}")


def _flags(keys: Mapping[str, Any]) -> str:
    words = (word for key in keys for word in (f"--{key.replace('_', '-')}", *_names(keys[key])))
    return escaped(shlex.join(words))


def _listing(choice: ColumnChoice) -> str:
    columns = enumerate(list(choice.examples.items())[:COLUMNS_SHOWN_MAX], 1)
    return "\n".join(f"  {n}. {escaped(name[:60])}: {value!r}" for n, (name, value) in columns)


def _doubt(choice: ColumnChoice, keys: Mapping[str, Any]) -> str:
    if choice.lacks_header:
        return "the table seems to have no header; add a first line such as text,label"
    return (
        f"it is not clear what to learn from these columns:\n{_listing(choice)}\n"
        "name the input with --prompt-column and the answer with --completion-column, or plain "
        f"text with --text-column; --system adds an instruction. For example: {_flags(keys)}"
    )


def _has_keyboard() -> bool:
    with suppress(OSError, ValueError):
        return sys.stdout.isatty() and os.tcgetpgrp(sys.stdin.fileno()) == os.getpgrp()
    return False


def _asked(choice: ColumnChoice, keys: Mapping[str, Any]) -> dict[str, Any]:
    known = {str(n): name for n, name in enumerate(choice.examples, 1)}
    known |= {name: name for name in choice.examples}

    def ask(question: str, default: str, valid: Mapping[str, str], most: int) -> list[str]:
        while True:
            print(f"{question} [{escaped(default)}] ", end="", flush=True)
            if not (line := sys.stdin.readline()):
                raise UserError(_doubt(choice, keys))
            words = _names((line.strip() or default).split(","))
            if 0 < len(words) <= most and all(word in valid for word in words):
                return [valid[word] for word in words]

    print(f"The data has these columns; answer with numbers or names.\n{_listing(choice)}")
    likely = ", ".join(_names(keys.get("prompt_column") or next(iter(keys.values()))))
    inputs = ask("Which is the input? Put commas between several.", likely, known, len(known))
    rest = {word: name for word, name in known.items() if name not in inputs} | {"none": ""}
    likely = next(
        (n for value in reversed([*keys.values()]) for n in _names(value) if n in rest), "none"
    )
    [answer] = ask('Which is the answer? "none" learns the input as plain text.', likely, rest, 1)
    if not answer:
        return {"text_column": inputs[0]}
    return {"prompt_column": inputs if inputs[1:] else inputs[0], "completion_column": answer}


if __name__ == "__main__":
    serve(_CHOICE, lambda request, _: _choose(request))
