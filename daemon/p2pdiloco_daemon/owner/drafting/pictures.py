"""Detects whether a new run's data has pictures, and chooses the columns to learn from."""

import asyncio
import os
import shlex
import sys
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from types import NoneType

from pydantic import BaseModel

from p2pdiloco.data.image_chat.detection import PictureChoice, find_picture_folder, find_pictures
from p2pdiloco.data.image_chat.fallback import is_usable_as_text, why_unreadable
from p2pdiloco.data.tables.columns import ColumnChoice, Keys, as_flags, names_in
from p2pdiloco.data.tables.fallback_columns import read_error
from p2pdiloco.data.tables.survey import DataSurvey, SampleCache
from p2pdiloco.display import escaped
from p2pdiloco.errors import UserError
from p2pdiloco.spec import DEFAULTS, DataSpec
from p2pdiloco.spec.run import defaults_since
from p2pdiloco.spec.toml import read_spec_file
from p2pdiloco_daemon.owner.drafting.drafts import config_of, data_of
from p2pdiloco_daemon.owner.drafting.options import DraftOptions
from p2pdiloco_daemon.owner.drafting.picture_model import why_untrainable
from p2pdiloco_daemon.system.processes.call import (
    ChildFailed,
    ChildFunction,
    Timeouts,
    call_in_child,
    serve,
)
from p2pdiloco_daemon.system.signals import interruptible
from p2pdiloco_daemon.system.terminal import Detail
from p2pdiloco_daemon.training.column_choice.column_questions import listing
from p2pdiloco_daemon.training.column_choice.columns import SURVEY_S

_VISION_LANGUAGE_MODELS = ("ForConditionalGeneration", "ForImageTextToText")
_TEXT_MODELS = ("ForCausalLM", "LMHeadModel")
_PICTURE_SETTINGS = {"data.image_column", "data.image_size", "data.question"}


class _Request(BaseModel):
    data: DataSpec
    named: Keys
    tries_reading: bool
    """Whether to find out if the data can be read with its pictures and without them."""


class _Found(BaseModel):
    choice: PictureChoice | None = None
    is_usable_as_text: bool = False
    picture_error: str | None = None
    """Why the pictures cannot be read. They are tried only if the data is usable as text."""


_FIND = ChildFunction("p2pdiloco_daemon.owner.drafting.pictures", _Request, NoneType, _Found)


def with_picture_task(
    options: DraftOptions, file: Path, cache: SampleCache
) -> tuple[DraftOptions, list[str]]:
    """Sets the task to pictures if none is given, and both the model and the data have pictures.

    If such a run would be refused, and the text can be learnt alone, the task stays open and a
    warning is returned. A dataset on the hub is inspected only if the spec `file` is new.
    """
    if options.task or not (options.model and options.data):
        return options, []
    data = _data(options)
    # Local data is quicker to inspect than the model, and a dataset is slower.
    is_new = not os.path.lexists(file)
    if data.dataset:
        may_suit = is_new
    else:
        seen = _inspect(data, options, cache)
        # An existing run of text goes on, although an earlier release overlooked its pictures.
        may_suit = seen.choice is not None and (is_new or not _is_older_text_run(file))
    if not (may_suit and _takes_pictures(options.model)):
        return options, []
    is_wanted = bool(options.settings.keys() & _PICTURE_SETTINGS) or _is_picture_run(file)
    found = _inspect(data, options, cache, tries_reading=not is_wanted)
    if found.choice is None:
        return options, []
    obstacle = found.is_usable_as_text and (
        _obstacle(options, found.choice) or found.picture_error or why_untrainable(options.model)
    )
    if obstacle:
        warning = (
            "warning: the data names pictures, but only its text is learnt (--task pictures asks "
            f"for the pictures, and --task chat or --task text for the text): {obstacle}"
        )
        return options, [warning]
    return replace(options, task="pictures"), []


def refuse_text_model(options: DraftOptions, cache: SampleCache) -> None:
    """Raises UserError if the model reads only text, and the data is useless without its pictures.

    If the data has pictures but is also usable as text, `check` only warns.
    """
    if options.task or options.columns or not (options.model and options.data):
        return
    data = _data(options)
    choice = _local_choice(data, options, cache)
    if choice is None or not choice.is_clear:
        return
    if not _has_architecture(config_of(options.model), _TEXT_MODELS):
        return
    if choice.question:
        has_no_use = choice.keys.get("completion_column") != data.text_column
    else:
        has_no_use = not choice.keys and read_error(data, Path()) is not None
    if has_no_use and not is_usable_as_text(DataSurvey(data, Path(), cache), {}, choice):
        raise UserError(
            f"the data has pictures, but {options.model} reads only text; name a vision-language "
            "model, such as --model HuggingFaceTB/SmolVLM-256M-Instruct, or learn only text with "
            "--task chat"
        )


def has_pictures(options: DraftOptions, cache: SampleCache) -> bool:
    """Returns whether the data is on this machine and has rows with pictures."""
    data = _data(options)
    return _local_choice(data, options, cache) is not None


def picture_columns(
    options: DraftOptions, cache: SampleCache
) -> tuple[dict[str, object], list[str]]:
    """Returns the settings with which the task pictures reads the data, and notes for the owner.

    Raises UserError if it is not clear which columns to learn from.
    """
    data = _data(options)
    choice = _inspect(data, options, cache).choice if options.data else None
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


def _data(options: DraftOptions) -> DataSpec:
    """Returns the table [data] with the rules that the draft will get from its recipe."""
    data = data_of(options.data, None, is_own=options.own_data)
    release = options.settings.get("data.rules", options.settings.get("defaults", DEFAULTS))
    has_rules_of_0_7 = str(release) in defaults_since("0.7")
    return data.model_copy(update={"rules": "0.7"}) if has_rules_of_0_7 else data


def _is_picture_run(file: Path) -> bool:
    """Returns whether the file describes such a run, which resumes without its picture files."""
    with suppress(UserError):
        return os.path.isfile(file) and read_spec_file(file).traits.takes_pictures
    return False


def _is_older_text_run(file: Path) -> bool:
    with suppress(UserError):
        spec = read_spec_file(file)
        return spec.defaults not in defaults_since("0.7") and not spec.traits.takes_pictures
    return False


def _obstacle(options: DraftOptions, choice: PictureChoice) -> str | None:
    """Returns why a run with pictures would be refused even if they can be read, or None."""
    if not choice.is_clear:
        return "it is not clear what to learn about them"
    if options.adapter == "none":
        return "pictures cannot be learnt with --adapter none"
    if options.needs_text_model:
        return "--gguf, --ollama and --rollouts take no pictures"
    folder = Path(os.path.expanduser(str(options.model)))
    if folder.is_dir() and not any(folder.glob("*processor_config.json")):
        return "the model's folder has no image processor"
    return None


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


def _named(options: DraftOptions) -> Keys:
    given = [*options.columns, "data.image_column", "data.header"]
    return {k.removeprefix("data."): options.settings[k] for k in given if k in options.settings}


def _local_choice(
    data: DataSpec, options: DraftOptions, cache: SampleCache
) -> PictureChoice | None:
    return find_pictures(DataSurvey(data, Path(), cache), _named(options)) if data.paths else None


def _inspect(
    data: DataSpec, options: DraftOptions, cache: SampleCache, *, tries_reading: bool = False
) -> _Found:
    """Finds the columns to use with the data's pictures. There is no choice without pictures.

    A dataset on the hub is read in a child process, unless `datasets` is imported already. The
    child has a deadline, and keeps the heavy imports out of this process.
    """
    request = _Request(data=data, named=_named(options), tries_reading=tries_reading)
    if not data.dataset or "datasets" in sys.modules:
        return _find(request, cache)
    with suppress(ChildFailed), interruptible():  # The preflight check reports the cause.
        return asyncio.run(call_in_child(_FIND, request, Timeouts(total_s=SURVEY_S)))
    return _Found()


def _find(request: _Request, cache: SampleCache) -> _Found:
    data = request.data
    survey = DataSurvey(data, Path(), cache)
    choice = find_pictures(survey, request.named)
    if not (choice or request.named):
        choice = find_picture_folder(survey)
    if choice and request.tries_reading and is_usable_as_text(survey, request.named, choice):
        error = why_unreadable(data, Path(), choice) if choice.is_clear else None
        return _Found(choice=choice, is_usable_as_text=True, picture_error=error)
    return _Found(choice=choice)


def _doubt(choice: PictureChoice) -> str:
    """Returns the message that lists unclear columns, and suggests flags that choose among them."""
    columns = listing(ColumnChoice(examples=choice.examples))
    return (
        f"it is not clear what to learn about the pictures in these columns:\n{columns}\n"
        "name the answer with --completion-column, a question with --prompt-column, and the "
        "pictures with --set data.image_column=NAME, or learn only text with --task chat. "
        f"For example: {_as_flags(choice.keys)}"
    )


def _as_flags(keys: Keys) -> str:
    """Returns the command-line flags that set these keys of the table [data]."""
    flags = as_flags({key: value for key, value in keys.items() if key != "image_column"})
    if "image_column" not in keys:
        return flags
    assignment = shlex.quote(f"data.image_column={keys['image_column']}")
    return f"--set {escaped(assignment)} {flags}".strip()


if __name__ == "__main__":
    serve(_FIND, lambda request, _: _find(request, {}))
