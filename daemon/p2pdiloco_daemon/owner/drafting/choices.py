"""Chooses a run's draft from the options and the facts about its model and data.

Everything here is pure. The draft is made in four steps:

    1. The model, the data and the task give a first draft, to which `--set` is applied.
    2. The columns to learn from are named.
    3. The task, the length and the adapter's targets are fitted to the data's tokens.
    4. A fine-tuning run without an end gets a default number of epochs.

`described_run` takes the first two, and `choose_draft` all four. The data can only be read by a
draft, so `described_run` is also called early, with facts that are not `is_sampled` yet.
"""

from contextlib import suppress
from dataclasses import replace

from p2pdiloco.data.classification.folders import LAYOUT
from p2pdiloco.data.tables.columns import ColumnChoice, as_flags, names_in
from p2pdiloco.errors import UserError
from p2pdiloco.recipes import with_defaults
from p2pdiloco.recipes.drafts import (
    FINE_TUNING_EPOCHS,
    fine_tuning,
    for_images,
    for_rl,
    for_task,
    new_model,
    sequence_length_for,
    with_rl_rate,
)
from p2pdiloco.spec import (
    TRAJECTORY_TOKENS_MAX,
    VISION_PRESETS,
    AdapterSpec,
    DataSpec,
    EndSpec,
    InnerSpec,
    Preset,
    RunSpec,
)
from p2pdiloco.spec.data import TOKENS_MAX
from p2pdiloco.spec.task import checked_data_task, task_traits
from p2pdiloco.spec.toml import with_keys
from p2pdiloco_daemon.owner.drafting.facts import DataFacts, ModelFacts
from p2pdiloco_daemon.owner.drafting.options import COLUMN_KEYS, DraftOptions, with_settings
from p2pdiloco_daemon.owner.preflight.launch import Survey, with_targets
from p2pdiloco_daemon.system.terminal import Detail
from p2pdiloco_daemon.training.column_choice import doubt_about_pictures

TEXT_ALONE = "To learn the text alone, add --task chat or --task text"


_IN_4BIT = "rl.load_in_4bit"
_PROMPT_TOKENS = 512
"""The room for the prompt beside a script's `max_completion_length`."""
_DEFAULT_END = (
    "the run ends after {}, and its learning rate decays towards that end; --epochs or "
    "--end-tokens chooses another"
)
_NO_END = (
    "the run has no end, so its learning rate does not decay and the model will be worse; set "
    "--epochs or --end-tokens"
)


def choose_draft(
    options: DraftOptions, name: str, model: ModelFacts | None, data: DataFacts
) -> tuple[RunSpec, list[str]]:
    """Returns the draft, and notes that tell the owner what was chosen for them.

    `model` is None for a new model. Raises UserError for options that do not suit the facts.
    """
    draft = described_run(options, name, model, data)
    notes = list(model.notes) if model else []
    if not (draft.traits.has_sequences or options.task):
        notes.append(
            "the task is taken to be vision, which classifies images; --task chooses another"
        )
    if draft.traits.takes_pictures and data.is_sampled and data.pictures:
        notes += _picture_notes(options, data.pictures)
    notes += data.notes
    if data.tokens:
        draft = _fitted(draft, data.tokens)
        # How the first example is read is only a detail here, since `train`'s summary shows it.
        notes += [*data.tokens.notes, *map(Detail, data.tokens.reading)]
    if "inner.learning_rate" in options.settings and with_defaults(draft).inner.optimizer == "muon":
        notes.append("this run trains its hidden matrices at inner.muon_learning_rate, not at --lr")
    end, end_notes = _end(options, draft.end, data.tokens)
    notes += end_notes
    if draft.data.dataset:
        notes.append(
            f"{draft.data.dataset} is no file here, so it is taken for a dataset on the hub"
        )
    return draft.model_copy(update={"end": end}), notes


def described_run(
    options: DraftOptions, name: str, model: ModelFacts | None, data: DataFacts
) -> RunSpec:
    """Returns the draft after the first two steps, which says how the data is to be read."""
    if model and model.is_adapter:
        options = replace(options, adapter=options.adapter or "lora")
    if options.is_rl:
        draft = _rl_draft(options, name, model, data)
    else:
        draft = _data_draft(
            replace(options, task=_task_of(options, model, data)), name, model, data
        )
    if model:
        draft = _with_start(draft, model)
    if options.is_rl and options.has_deadline:
        # RL's rate is otherwise constant, since most of its runs have no end to decay towards.
        draft = with_settings(draft, {"inner.schedule": "linear"})
    if options.max_tokens:
        draft = _with_max_tokens(draft, options.max_tokens)
    if data.eval_paths:
        draft = _with_eval_paths(draft, data.eval_paths)
    end = EndSpec(tokens=options.end_tokens, epochs=options.epochs)
    settings = {key: value for key, value in options.settings.items() if key not in COLUMN_KEYS}
    draft = with_settings(draft.model_copy(update={"end": end}), settings)
    draft = _with_script(draft, options, model, data)
    if not data.is_sampled:
        return draft
    if draft.traits.takes_pictures:
        return with_settings(draft, _picture_settings(options, data.pictures))
    draft = with_settings(draft, _reading_settings(draft, options, data))
    # All members of an RL run hold the base as the owner's node does.
    is_implied = options.loads_in_4bit is not None and _IN_4BIT not in options.settings
    if is_implied and draft.rl and draft.adapter:
        return with_settings(draft, {_IN_4BIT: options.loads_in_4bit})
    return draft


def refuse_contradictions(options: DraftOptions) -> None:
    """Raises UserError for options that exclude each other, whatever the model and the data."""
    if not options.is_rl:
        return
    if options.task and not task_traits(options.task).rolls_out:
        raise UserError(f"--code and --prompts are for --task rl, not for {options.task}")
    if options.data or options.own_data:
        raise UserError("an RL run learns from its own rollouts; name its tasks with --prompts")
    if options.epochs:
        raise UserError("--epochs cannot be counted in an RL run; use --end-tokens")


def require_learnable_pictures(
    options: DraftOptions, model: ModelFacts | None, data: DataFacts
) -> None:
    """Raises UserError if no task is named, and the run could not learn the data's pictures.

    A model whose config is unknown is left to the check.
    """
    if options.task or not data.pictures:
        return
    obstacle = None
    reads_text = model.reads_only_text if model else not _task_of(options, model, data)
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


def with_implied(options: DraftOptions) -> DraftOptions:
    """Treats `--set task=...` like `--task`, and any key of the adapter like `--adapter lora`.

    The task and the adapter decide the draft's learning rate, so they must be known before the
    other settings are applied.
    """
    if "task" in options.settings:
        with suppress(ValueError):  # `with_settings` reports an invalid task.
            options = replace(options, task=checked_data_task(str(options.settings["task"])))
    if options.model and any(key.startswith("adapter.") for key in options.settings):
        options = replace(options, adapter=options.adapter or "lora")
    return options


def fixed_keys(options: DraftOptions) -> list[str]:
    """Returns the keys that the options decide, which are not fitted to the data."""
    implied = [] if options.loads_in_4bit is None else [_IN_4BIT]
    return [*options.settings, *implied]


def vision_draft(
    name: str,
    model: ModelFacts | None,
    preset: Preset | None,
    data: DataSpec,
    adapter: AdapterSpec | None,
) -> RunSpec:
    """Returns a draft that classifies images, with the pretrained `model` or else a new one."""
    if model and model.is_adapter:
        raise UserError("--model is an adapter; for images, name the merged classifier")
    if not (data.paths or data.dataset):
        sample = ", as a sample that fixes the classes" if data.source == "own" else ""
        raise UserError(f"the task vision needs --data{sample}: a folder that has {LAYOUT}")
    if model:
        return for_images(_pretrained_draft(name, model, data, adapter))
    if preset and preset not in VISION_PRESETS:
        raise UserError(
            f"--preset {preset} is a language model; for images choose "
            f"{' or '.join(VISION_PRESETS)}"
        )
    return new_model(name, preset, data, "vision")


def _data_draft(
    options: DraftOptions, name: str, model: ModelFacts | None, data: DataFacts
) -> RunSpec:
    """Returns the first draft of a run that learns from data, which is any run but RL."""
    preset = options.preset
    task = options.task
    traits = task_traits(task)
    adapter = AdapterSpec() if options.adapter == "lora" else None
    if traits.takes_pictures:
        if model is None or options.adapter == "none":
            raise UserError(
                "chats with pictures train an adapter on a pretrained vision-language model; name "
                "one with --model, and leave out --adapter none"
            )
        adapter = AdapterSpec()
    if adapter and model is None:
        raise UserError("--adapter needs --model, the pretrained model to adapt")
    # A reference, as in DPO, is the base below the adapter, with which the loss compares the model.
    if traits.has_reference and not adapter:
        missing = "--adapter lora" if model else "--model and --adapter lora"
        raise UserError(f"--task {task} needs {missing}")
    if traits.classifies_images:
        draft = vision_draft(name, model, preset, data.source, adapter)
    elif preset in VISION_PRESETS:
        raise UserError(f"--preset {preset} classifies images; use it with --task vision")
    elif model:
        draft = for_task(_pretrained_draft(name, model, data.source, adapter), task)
    else:  # The task validates only the finished draft.
        draft = new_model(name, preset, data.source, None)
    return draft.model_copy(update={"task": task})


def _rl_draft(
    options: DraftOptions, name: str, model: ModelFacts | None, data: DataFacts
) -> RunSpec:
    """Returns the first draft of an RL run."""
    if not (model and options.code):
        raise UserError(
            "--task rl needs --model, a pretrained model, and --code, a Python file with the "
            "rewards; for a built-in environment, leave out --task and add [rl] to the spec"
        )
    adapter = AdapterSpec() if options.adapter == "lora" else None
    pretrained = _pretrained_draft(name, model, DataSpec(), adapter)
    return with_rl_rate(for_rl(pretrained, **data.rl_files), model.width)


def _with_script(
    draft: RunSpec, options: DraftOptions, model: ModelFacts | None, data: DataFacts
) -> RunSpec:
    """Returns the draft with the settings of a script for TRL, except where an option has one."""
    keys = {f"rl.{key}": value for key, value in data.script_settings.items()}
    keys = {key: value for key, value in keys.items() if key not in options.settings}
    if not (keys and model):
        return draft
    answer_tokens = keys.get("rl.answer_tokens_max")
    if isinstance(answer_tokens, int):
        length = draft.data.sequence_length
        if "data.sequence_length" not in options.settings:
            positions = model.config.get("max_position_embeddings")
            limit = positions if isinstance(positions, int) else TRAJECTORY_TOKENS_MAX
            length = max(length, min(answer_tokens + _PROMPT_TOKENS, limit, TRAJECTORY_TOKENS_MAX))
            keys["data.sequence_length"] = length
        if answer_tokens >= length:  # The trajectory's limit comes first.
            del keys["rl.answer_tokens_max"]
    return with_keys(draft, keys, f"the arguments for TRL in {options.code}")


def _pretrained_draft(
    name: str, model: ModelFacts, data: DataSpec, adapter: AdapterSpec | None
) -> RunSpec:
    length = sequence_length_for(model.config)
    return fine_tuning(name, model.checkpoint, data, adapter, length, model.width)


def _with_start(draft: RunSpec, model: ModelFacts) -> RunSpec:
    """Returns the draft with the adapter and the tokenizer that it starts from.

    If the model's width is unknown, so is its rate, which `resolve_draft` then chooses.
    """
    data = draft.data.model_copy(update={"tokenizer": model.tokenizer} if model.tokenizer else {})
    inner = draft.inner if model.width else InnerSpec()
    adapter = model.adapter or draft.adapter
    return draft.model_copy(update={"adapter": adapter, "data": data, "inner": inner})


def _with_max_tokens(draft: RunSpec, count: int) -> RunSpec:
    if draft.traits.rolls_out or not draft.traits.has_sequences:
        raise UserError("--max-tokens is for text and chats, not for images or RL; leave it out")
    if count > TOKENS_MAX:
        raise UserError(f"--max-tokens: a run has room for {TOKENS_MAX:,} tokens, got {count:,}")
    data = draft.data.model_copy(update={"max_tokens": count})
    return draft.model_copy(update={"data": data})


def _with_eval_paths(draft: RunSpec, paths: tuple[str, ...]) -> RunSpec:
    if draft.traits.rolls_out:
        raise UserError("--eval-data is not for RL, which holds out a part of its own tasks")
    if not draft.traits.has_sequences:
        raise UserError(
            "--eval-data is not for vision; give --data a folder that has the folders train and "
            "val, of which val is held out"
        )
    if draft.data.source == "own":
        raise UserError(
            "--eval-data cannot be combined with --own-data, where each member holds out a part "
            "of its own data"
        )
    data = draft.data.model_copy(update={"eval_paths": paths})
    return draft.model_copy(update={"data": data})


def _reading_settings(draft: RunSpec, options: DraftOptions, data: DataFacts) -> dict[str, object]:
    """Returns the settings for the chosen columns, with the labelling and task that they imply."""
    settings = {f"data.{key}": value for key, value in data.reading.items()}
    if "prompt_column" in data.reading:
        settings["data.labelled"] = options.settings.get("data.labelled", True)
        # A new model without a chat template learns such rows as plain text.
        if not (draft.model.checkpoint or draft.data.chat_template):
            settings["task"] = draft.task or "text"
    return settings


def _fitted(draft: RunSpec, tokens: Survey) -> RunSpec:
    data = draft.data.model_copy(update={"sequence_length": tokens.sequence_length})
    if tokens.class_names:
        data = data.model_copy(update={"class_names": True})
    if tokens.loads_in_4bit:
        draft = with_settings(draft, {_IN_4BIT: True})
    draft = with_targets(draft, tokens.targets)
    return draft.model_copy(update={"data": data, "task": tokens.task})


def _end(options: DraftOptions, end: EndSpec, tokens: Survey | None) -> tuple[EndSpec, list[str]]:
    """Returns the `end` that the options give, or else the default one, and notes on it."""
    notes: list[str] = []
    needs_end = options.model and not options.is_rl and not (end.tokens or end.epochs)
    if needs_end and options.allows_default_end:
        # The owner's sample says nothing about the size of the members' own data.
        fitted_epochs = tokens.epochs if tokens and not options.own_data else None
        epochs = fitted_epochs or FINE_TUNING_EPOCHS
        end = end.model_copy(update={"epochs": float(epochs)})
        why = ", so that its few chats are learnt by heart" if epochs > FINE_TUNING_EPOCHS else ""
        notes.append(Detail(_DEFAULT_END.format(f"{epochs:g} epochs{why}")))
    elif needs_end and not options.has_deadline:
        notes.append(_NO_END)
    if options.own_data and end.epochs:
        unit = "epoch" if end.epochs == 1 else "epochs"
        advice = "" if options.expects_friends else "; with --wait-for N, it waits for N machines"
        notes.append(
            f"the run lasts {end.epochs:g} {unit} of the data of all who have joined{advice}"
        )
    return end, notes


def _task_of(options: DraftOptions, model: ModelFacts | None, data: DataFacts) -> str | None:
    """Returns the task that the options name, or else the one that pictures or images suggest."""
    if options.task:
        return options.task
    if data.pictures and model and model.takes_pictures:
        return "pictures"
    if options.preset:
        return "vision" if options.preset in VISION_PRESETS else None
    return "vision" if data.is_mostly_images or (model and model.classifies_images) else None


def _picture_settings(options: DraftOptions, choice: ColumnChoice | None) -> dict[str, object]:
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


def _picture_notes(options: DraftOptions, choice: ColumnChoice) -> list[str]:
    """Returns the notes that tell the owner of `_picture_settings`."""
    notes: list[str] = []
    if names_in(choice.keys):
        notes.append(Detail(f"the columns are read as with {as_flags(choice.keys)}"))
    if choice.question and "data.question" not in options.settings:
        notes.append(
            f'the model is asked "{choice.question}" about each picture; --set data.question=TEXT '
            "chooses another question"
        )
    return notes
