"""Chooses how a run learns the pictures or images in its data. Everything here is pure."""

from p2pdiloco.data.tables.columns import ColumnChoice, as_flags, names_in
from p2pdiloco.errors import UserError
from p2pdiloco.spec import VISION_PRESETS
from p2pdiloco_daemon.owner.drafting.facts import DataFacts, ModelFacts
from p2pdiloco_daemon.owner.drafting.options import DraftOptions
from p2pdiloco_daemon.system.terminal import Detail
from p2pdiloco_daemon.training.column_choice import doubt_about_pictures

TEXT_ALONE = "To learn the text alone, add --task chat or --task text"


def task_of(options: DraftOptions, model: ModelFacts | None, data: DataFacts) -> str | None:
    """Returns the task that the options name, or else the one that pictures or images suggest."""
    if options.task:
        return options.task
    if data.pictures and model and model.takes_pictures:
        return "pictures"
    if options.preset:
        return "vision" if options.preset in VISION_PRESETS else None
    return "vision" if data.is_mostly_images or (model and model.classifies_images) else None


def require_learnable_pictures(
    options: DraftOptions, model: ModelFacts | None, data: DataFacts
) -> None:
    """Raises UserError if no task is named, and the run could not learn the data's pictures.

    A model whose config is unknown is left to the check.
    """
    if options.task or not data.pictures:
        return
    obstacle = None
    reads_text = model.reads_only_text if model else not task_of(options, model, data)
    if model and model.takes_pictures:
        if options.adapter == "none":
            obstacle = "they cannot be learnt with --adapter none"
        elif options.needs_text_model:
            obstacle = "--gguf, --ollama and --serve take no pictures"
    elif reads_text and not data.pictures.is_link:
        obstacle = (
            f"{model.name if model else 'a new model'} reads only text; name a vision-language "
            "model, such as --model HuggingFaceTB/SmolVLM-256M-Instruct, or train a classifier of "
            "images with --task vision"
        )
    if obstacle:
        raise UserError(f"the data has pictures, but {obstacle}. {TEXT_ALONE}")


def picture_settings(options: DraftOptions, choice: ColumnChoice | None) -> dict[str, object]:
    """Returns the settings with which the task pictures reads the data.

    Raises UserError if it is not clear which columns to learn from.
    """
    if choice is None:  # `check` says what is wrong with the data, if anything is.
        return dict(options.columns)
    if not choice.is_clear:
        raise UserError(doubt_about_pictures(choice, f"{TEXT_ALONE}. "))
    settings: dict[str, object] = {f"data.{key}": value for key, value in choice.keys.items()}
    if "completion_column" in choice.keys:
        settings["data.labelled"] = options.settings.get("data.labelled", True)
    if choice.question and "data.question" not in options.settings:
        settings["data.question"] = choice.question
    return settings


def picture_notes(options: DraftOptions, choice: ColumnChoice) -> list[str]:
    """Returns the notes that tell the owner of `picture_settings`."""
    notes: list[str] = []
    if names_in(choice.keys):
        notes.append(Detail(f"the columns are read as with {as_flags(choice.keys)}"))
    if choice.question and "data.question" not in options.settings:
        notes.append(
            f'the model is asked "{choice.question}" about each picture; --set data.question=TEXT '
            "chooses another question"
        )
    return notes
