"""Detects whether a new run's data has pictures, and chooses the columns to learn from."""

import asyncio
import shlex
import sys
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from types import NoneType

from pydantic import BaseModel

from p2pdiloco.data.columns import ColumnChoice, Keys, as_flags, names_in
from p2pdiloco.data.pictures.detection import PictureChoice, find_pictures
from p2pdiloco.display import escaped
from p2pdiloco.errors import UserError
from p2pdiloco.spec import DataSpec
from p2pdiloco_daemon.cli.drafting.column_questions import listing
from p2pdiloco_daemon.cli.drafting.columns import read_error
from p2pdiloco_daemon.cli.drafting.drafts import config_of, data_of
from p2pdiloco_daemon.cli.drafting.fitting import SURVEY_S
from p2pdiloco_daemon.cli.options.draft_options import DraftOptions
from p2pdiloco_daemon.system.processes.call import (
    ChildFailed,
    ChildFunction,
    Timeouts,
    call_in_child,
    serve,
)
from p2pdiloco_daemon.system.signals import interruptible
from p2pdiloco_daemon.system.terminal import Detail

_VISION_LANGUAGE_MODELS = ("ForConditionalGeneration", "ForImageTextToText")
_TEXT_MODELS = ("ForCausalLM", "LMHeadModel")


class _Request(BaseModel):
    data: DataSpec
    named: Keys


class _Found(BaseModel):
    choice: PictureChoice | None


_FIND = ChildFunction("p2pdiloco_daemon.cli.drafting.pictures", _Request, NoneType, _Found)


def with_picture_task(options: DraftOptions, *, may_ask_hub: bool) -> DraftOptions:
    """Sets the task to pictures if none is given, and both the model and the data have pictures.

    A dataset on the hub is inspected only with `may_ask_hub`.
    """
    if options.task or not (options.model and options.data):
        return options
    data = data_of(options.data, None, is_own=options.own_data)
    if data.dataset:  # In each case, the cheaper test comes first.
        may_suit = may_ask_hub and _takes_pictures(options.model)
        is_suitable = may_suit and _choice(data, options) is not None
    else:
        is_suitable = _choice(data, options) is not None and _takes_pictures(options.model)
    return replace(options, task="pictures") if is_suitable else options


def refuse_text_model(options: DraftOptions) -> None:
    """Raises UserError if the model reads only text, and the data is useless without its pictures.

    If the data has pictures but is also usable as text, `check` only warns.
    """
    if options.task or options.columns or not (options.model and options.data):
        return
    data = data_of(options.data, None, is_own=options.own_data)
    choice = _choice(data, options) if data.paths else None
    if choice is None or not choice.is_clear:
        return
    if not _has_architecture(config_of(options.model), _TEXT_MODELS):
        return
    if choice.question:
        has_no_use = choice.keys.get("completion_column") != data.text_column
    else:
        has_no_use = not choice.keys and read_error(data, Path()) is not None
    if has_no_use:
        raise UserError(
            f"the data has pictures, but {options.model} reads only text; name a vision-language "
            "model, such as --model HuggingFaceTB/SmolVLM-256M-Instruct"
        )


def has_pictures(options: DraftOptions) -> bool:
    """Returns whether the data is on this machine and has pictures."""
    data = data_of(options.data, None, is_own=options.own_data)
    return bool(data.paths) and _choice(data, options) is not None


def picture_columns(options: DraftOptions) -> tuple[dict[str, object], list[str]]:
    """Returns the settings with which the task pictures reads the data, and notes for the owner.

    Raises UserError if it is not clear which columns to learn from.
    """
    data = data_of(options.data, None, is_own=options.own_data)
    choice = _choice(data, options) if options.data else None
    if choice is None:  # `check` says what is wrong with the data, if anything is.
        return dict(options.columns), []
    if not choice.is_clear:
        raise UserError(_doubt(choice))
    settings: dict[str, object] = {f"data.{key}": value for key, value in choice.keys.items()}
    notes: list[str] = []
    if names_in(choice.keys):
        notes.append(Detail(f"the columns are read as with {_as_flags(choice.keys)}"))
    if "completion_column" in choice.keys:
        settings["data.labelled"] = options.settings.get("data.labelled", True)
    if choice.question and "data.question" not in options.settings:
        settings["data.question"] = choice.question
        notes.append(
            f'the model is asked "{choice.question}" about each picture; --set data.question=TEXT '
            "chooses another question"
        )
    return settings, notes


def _takes_pictures(model: str) -> bool:
    """Returns whether the model's config is that of a vision-language model."""
    config = config_of(model)
    return "vision_config" in config and _has_architecture(config, _VISION_LANGUAGE_MODELS)


def _has_architecture(config: Mapping[str, object], endings: tuple[str, ...]) -> bool:
    """Returns whether the name of the config's first architecture has one of these endings."""
    match config:
        case {"architectures": [str(name), *_]}:
            return name.endswith(endings)
    return False


def _choice(data: DataSpec, options: DraftOptions) -> PictureChoice | None:
    """Returns the columns to use with the data's pictures, or None if no pictures are found.

    A dataset on the hub is read in a child process, unless `datasets` is imported already. The
    child has a deadline, and keeps the heavy imports out of this process.
    """
    given = [*options.columns, "data.image_column", "data.header"]
    named = {k.removeprefix("data."): options.settings[k] for k in given if k in options.settings}
    request = _Request(data=data, named=named)
    if not data.dataset or "datasets" in sys.modules:
        return _find(request).choice
    with suppress(ChildFailed), interruptible():  # The preflight check reports the cause.
        return asyncio.run(call_in_child(_FIND, request, Timeouts(total_s=SURVEY_S))).choice
    return None


def _find(request: _Request) -> _Found:
    return _Found(choice=find_pictures(request.data, Path(), request.named))


def _doubt(choice: PictureChoice) -> str:
    """Returns the message that lists unclear columns, and suggests flags that choose among them."""
    columns = listing(ColumnChoice(examples=choice.examples))
    return (
        f"it is not clear what to learn about the pictures in these columns:\n{columns}\n"
        "name the answer with --completion-column, a question with --prompt-column, and the "
        f"pictures with --set data.image_column=NAME. For example: {_as_flags(choice.keys)}"
    )


def _as_flags(keys: Keys) -> str:
    """Returns the command-line flags that set these keys of the table [data]."""
    flags = as_flags({key: value for key, value in keys.items() if key != "image_column"})
    if "image_column" not in keys:
        return flags
    assignment = shlex.quote(f"data.image_column={keys['image_column']}")
    return f"--set {escaped(assignment)} {flags}".strip()


if __name__ == "__main__":
    serve(_FIND, lambda request, _: _find(request))
