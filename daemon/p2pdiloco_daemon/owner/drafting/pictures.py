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
from p2pdiloco.data.tables.columns import ColumnChoice, Keys, as_flags, names_in
from p2pdiloco.data.tables.survey import DataSurvey, SampleCache
from p2pdiloco.display import escaped
from p2pdiloco.errors import UserError
from p2pdiloco.spec import DataSpec
from p2pdiloco.spec.toml import read_tables
from p2pdiloco.spec.traits import task_traits
from p2pdiloco_daemon.owner.drafting.drafts import config_of, data_of, suggests_vision
from p2pdiloco_daemon.owner.drafting.options import DraftOptions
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
from p2pdiloco_daemon.training.column_choice.column_questions import listing
from p2pdiloco_daemon.training.column_choice.columns import SURVEY_S

TEXT_ALONE = "To learn the text alone, add --task chat or --task text"

_VISION_LANGUAGE_MODELS = ("ForConditionalGeneration", "ForImageTextToText")
_TEXT_MODELS = ("ForCausalLM", "LMHeadModel")


class _Request(BaseModel):
    data: DataSpec
    named: Keys


class _Found(BaseModel):
    choice: PictureChoice | None = None


_FIND = ChildFunction("p2pdiloco_daemon.owner.drafting.pictures", _Request, NoneType, _Found)


def with_picture_task(options: DraftOptions, file: Path, cache: SampleCache) -> DraftOptions:
    """Sets the task to pictures if none is given, and both the model and the data have pictures.

    Raises UserError if the run of a new spec `file` could not learn them. An existing file keeps
    its task, and a dataset on the hub is not inspected for it.
    """
    if options.task or not options.data:
        return options
    data = data_of(options.data, None, is_own=options.own_data)
    is_new = not os.path.lexists(file)
    if not (is_new or (data.paths and _is_picture_run(file))):
        return options
    # Local data is quicker to inspect than the model, and a dataset is slower.
    if data.dataset and not _takes_pictures(options.model):
        return options
    choice = _inspect(data, options, cache)
    if choice is None:
        return options
    is_taken = _takes_pictures(options.model)
    obstacle = _obstacle(options) if is_taken else _obstacle_of_text_model(options, choice)
    if obstacle and is_new:
        raise UserError(f"the data has pictures, but {obstacle}. {TEXT_ALONE}")
    return replace(options, task="pictures") if is_taken else options


def has_pictures(options: DraftOptions, cache: SampleCache) -> bool:
    """Returns whether the data is on this machine and has rows with pictures."""
    data = data_of(options.data, None, is_own=options.own_data)
    survey = DataSurvey(data, Path(), cache)
    return bool(data.paths and find_pictures(survey, _named(options)))


def picture_columns(
    options: DraftOptions, cache: SampleCache
) -> tuple[dict[str, object], list[str]]:
    """Returns the settings with which the task pictures reads the data, and notes for the owner.

    Raises UserError if it is not clear which columns to learn from.
    """
    data = data_of(options.data, None, is_own=options.own_data)
    choice = _inspect(data, options, cache) if options.data else None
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


def _is_picture_run(file: Path) -> bool:
    """Returns whether the file describes such a run, which resumes without its picture files."""
    with suppress(UserError):
        task = read_tables(file).get("task") if os.path.isfile(file) else None
        return task_traits(str(task)).takes_pictures
    return False


def _obstacle(options: DraftOptions) -> str | None:
    """Returns why the options rule out a run with pictures, or None."""
    if options.adapter == "none":
        return "they cannot be learnt with --adapter none"
    if options.needs_text_model:
        return "--gguf, --ollama and --rollouts take no pictures"
    return None


def _obstacle_of_text_model(options: DraftOptions, choice: PictureChoice) -> str | None:
    """Returns the obstacle if the run would learn text, although its pictures matter.

    A model whose config is unknown is left to the check.
    """
    model = options.model
    classifies = suggests_vision(options.data, model, options.preset)
    reads_text = _has_architecture(config_of(model), _TEXT_MODELS) if model else not classifies
    if choice.is_link or not reads_text:
        return None
    return (
        f"{model or 'a new model'} reads only text; name a vision-language model, such as --model "
        "HuggingFaceTB/SmolVLM-256M-Instruct, or train a classifier of images with --task vision"
    )


def _takes_pictures(model: str | None) -> bool:
    """Returns whether the model's config is that of a vision-language model."""
    config = config_of(model) if model else {}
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


def _inspect(data: DataSpec, options: DraftOptions, cache: SampleCache) -> PictureChoice | None:
    """Finds the columns to use with the data's pictures. There is no choice without pictures.

    A dataset on the hub is read in a child process, unless `datasets` is imported already. The
    child has a deadline, and keeps the heavy imports out of this process.
    """
    request = _Request(data=data, named=_named(options))
    if not data.dataset or "datasets" in sys.modules:
        with timer("looking for pictures"):
            return _find(request, cache).choice
    with suppress(ChildFailed), interruptible():  # The preflight check reports the cause.
        return asyncio.run(call_in_child(_FIND, request, Timeouts(total_s=SURVEY_S))).choice
    return None


def _find(request: _Request, cache: SampleCache) -> _Found:
    survey = DataSurvey(request.data, Path(), cache)
    choice = find_pictures(survey, request.named)
    if not (choice or request.named):
        choice = find_picture_folder(survey)
    return _Found(choice=choice)


def _doubt(choice: PictureChoice) -> str:
    """Returns the message that lists unclear columns, and suggests flags that choose among them."""
    columns = listing(ColumnChoice(examples=choice.examples))
    return (
        f"it is not clear what to learn about the pictures in these columns:\n{columns}\n"
        "name the answer with --completion-column, a question with --prompt-column, and the "
        f"pictures with --set data.image_column=NAME. {TEXT_ALONE}. "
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
