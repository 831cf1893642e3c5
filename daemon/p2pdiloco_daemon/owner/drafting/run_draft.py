"""Drafts the run that the options of `new` or `train` describe.

The draft of the spec is made in four steps:

    1. The model, the data and the task give a first draft, to which `--set` is applied.
    2. If the data is a table, the columns to learn from are chosen.
    3. The draft's task, lengths and epochs are fitted to a sample of the data.
    4. A fine-tuning run without an end gets a default number of epochs.

Throughout, `base` is the folder of the spec file, to which the draft's paths are relative.
"""

import os
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from p2pdiloco.data.tables.columns import Keys
from p2pdiloco.data.tables.survey import SampleCache
from p2pdiloco.errors import UserError, one_line
from p2pdiloco.recipes import with_defaults
from p2pdiloco.recipes.drafts import FINE_TUNING_EPOCHS, for_task, new_model
from p2pdiloco.spec import VISION_PRESETS, AdapterSpec, EndSpec, RunSpec
from p2pdiloco.spec.data import TOKENS_MAX
from p2pdiloco.spec.task import checked_data_task
from p2pdiloco.spec.traits import task_traits
from p2pdiloco_daemon.owner.drafting.drafts import (
    data_of,
    eval_paths_of,
    pretrained_draft,
    require_config,
    rl_draft,
    suggests_vision,
    vision_draft,
)
from p2pdiloco_daemon.owner.drafting.earlier import find_start
from p2pdiloco_daemon.owner.drafting.fitting import fitted, has_config
from p2pdiloco_daemon.owner.drafting.options import DraftOptions
from p2pdiloco_daemon.owner.drafting.pictures import (
    TEXT_ALONE,
    picture_columns,
    with_picture_task,
)
from p2pdiloco_daemon.owner.drafting.row_check import with_rows_checked
from p2pdiloco_daemon.owner.drafting.settings import COLUMN_KEYS, with_settings
from p2pdiloco_daemon.storage.run_names import name_from
from p2pdiloco_daemon.system.import_failures import import_failure
from p2pdiloco_daemon.system.processes.forkserver import GetForkserver, no_forkserver
from p2pdiloco_daemon.system.progress import timer
from p2pdiloco_daemon.system.terminal import Detail
from p2pdiloco_daemon.training.column_choice.columns import settled_columns, with_other_tables

_DEFAULT_END = (
    "the run ends after {}, and its learning rate decays towards that end; --epochs or "
    "--end-tokens chooses another"
)
_NO_END = (
    "the run has no end, so its learning rate does not decay and the model will be worse; set "
    "--epochs or --end-tokens"
)


def draft_run(
    options: DraftOptions,
    file: Path,
    *,
    must_settle: bool = False,
    get_forkserver: GetForkserver = no_forkserver,
) -> tuple[RunSpec, list[str]]:
    """Returns the draft for `file`, and notes that tell the owner what was chosen for them.

    If the file exists, the caller only compares the draft with it, so the draft is not fitted to
    the data. `must_settle` is for a draft that will be trained unread: the owner is asked about
    unclear columns, and a model or data that cannot be read is an error. Otherwise those give
    notes, and the owner completes the file. Raises UserError.
    """
    options = _with_implied(options)
    cache = SampleCache()
    draft, notes = _described(options, file, cache, must_settle)
    has_end = bool(draft.end.tokens or draft.end.epochs)
    # Fitting may set the epochs. Those are used only below, for a default end.
    end = draft.end
    if not os.path.lexists(file):
        columns, column_notes = _columns(draft, file.parent, options, cache, must_settle)
        with timer("checking the rows"):
            draft = with_rows_checked(with_settings(draft, columns), file.parent)
        implied = _implied_by_node(draft, options)
        draft = with_settings(draft, implied)
        fixed = [*options.settings, *implied]
        try:
            with timer("fitting the settings to the data"):
                draft, fit_notes = fitted(draft, file.parent, fixed, get_forkserver)
        except UserError as error:
            if must_settle and draft.traits.takes_pictures and not options.task:
                raise UserError(f"{error}\n{TEXT_ALONE}") from error
            if must_settle or import_failure(error):
                raise
            fit_notes = [f"the settings are not fitted to the data: {one_line(error)}"]
        notes += column_notes + fit_notes
    if "inner.learning_rate" in options.settings and with_defaults(draft).inner.optimizer == "muon":
        notes.append("this run trains its hidden matrices at inner.muon_learning_rate, not at --lr")
    needs_end = options.model and not options.is_rl and not has_end
    if needs_end and not (options.allows_default_end or options.has_deadline):
        notes.append(_NO_END)
    if needs_end and options.allows_default_end:
        # The owner's sample says nothing about the size of the members' own data.
        fitted_epochs = None if options.own_data else draft.end.epochs
        epochs = fitted_epochs or FINE_TUNING_EPOCHS
        end = end.model_copy(update={"epochs": float(epochs)})
        notes.append(_default_end_note(epochs))
    if options.own_data and end.epochs:
        notes.append(_own_data_note(end.epochs, options.expects_friends))
    if draft.data.dataset:
        notes.append(
            f"{draft.data.dataset} is no file here, so it is taken for a dataset on the hub"
        )
    return draft.model_copy(update={"end": end}), notes


def _with_implied(options: DraftOptions) -> DraftOptions:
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


def _implied_by_node(draft: RunSpec, options: DraftOptions) -> dict[str, bool]:
    """Returns the setting with which all members of an RL run hold the base as the owner's does."""
    key = "rl.load_in_4bit"
    if options.loads_in_4bit is None or key in options.settings or not (draft.rl and draft.adapter):
        return {}
    return {key: options.loads_in_4bit}


def _described(
    options: DraftOptions, file: Path, cache: SampleCache, must_settle: bool
) -> tuple[RunSpec, list[str]]:
    """Returns the draft and its notes, before columns are chosen and the data is sampled.

    If `--model` is the output of an earlier training, this may write a merged model beside `file`.
    """
    start = find_start(options, file.parent, cache)
    notes = list(start.notes)
    if must_settle and start.options.model:
        require_config(start.options.model)
    if options.is_rl:
        draft = _rl_draft(start.options, file)
    else:
        draft = _data_draft(with_picture_task(start.options, file, cache), file)
    draft = start.applied_to(draft)
    if options.max_tokens:
        draft = _with_max_tokens(draft, options.max_tokens)
    if options.eval_data:
        draft = _with_eval_data(draft, options.eval_data, file.parent)
    end = EndSpec(tokens=options.end_tokens, epochs=options.epochs)
    settings = {key: value for key, value in options.settings.items() if key not in COLUMN_KEYS}
    draft = with_settings(draft.model_copy(update={"end": end}), settings)
    if not (draft.traits.has_sequences or options.task):
        notes.append(
            "the task is taken to be vision, which classifies images; --task chooses another"
        )
    return draft, notes


def _default_end_note(epochs: float) -> str:
    why = ", so that its few chats are learnt by heart" if epochs > FINE_TUNING_EPOCHS else ""
    return Detail(_DEFAULT_END.format(f"{epochs:g} epochs{why}"))


def _own_data_note(epochs: float, expects_friends: bool) -> str:
    unit = "epoch" if epochs == 1 else "epochs"
    advice = "" if expects_friends else "; with --wait-for N, it waits for N machines"
    return f"the run lasts {epochs:g} {unit} of the data of all who have joined{advice}"


def _columns(
    draft: RunSpec, base: Path, options: DraftOptions, cache: SampleCache, must_settle: bool
) -> tuple[dict[str, object], list[str]]:
    """Returns the settings that choose the data's columns, and notes on that choice.

    This may read the data, ask the owner, and create the folder `base`.
    """
    if draft.traits.takes_pictures:
        return picture_columns(options, cache)
    named: Keys = {key.removeprefix("data."): value for key, value in options.columns.items()}
    # Columns matter if the owner names some, if the task is still open, or if it learns answers.
    needs_columns = named or not draft.task or draft.traits.marks_answers
    if not (_has_rows(draft, base, must_settle) and needs_columns):
        return _column_settings(draft, options, named), []
    with suppress(OSError):  # `write_draft` reports a folder that cannot be made.
        base.mkdir(parents=True, exist_ok=True)  # The draft's paths are relative to it.
    wants_pairs = draft.task_definition.rows == "pairs"
    data = with_defaults(draft).data
    table_notes: list[str] = []
    if not wants_pairs:
        with timer("looking for tables"):
            data, table_notes = with_other_tables(data, base, named, cache)
    keys, notes = settled_columns(
        data, base, named, wants_pairs=wants_pairs, must_settle=must_settle, cache=cache
    )
    return _column_settings(draft, options, keys, data.other_tables), notes + table_notes


def _has_rows(draft: RunSpec, base: Path, must_settle: bool) -> bool:
    """Returns whether the data has rows of text that can be inspected now."""
    if not draft.traits.has_sequences:
        return False
    if not draft.data.dataset:
        return bool(draft.data.paths)
    # `new` does not wait for a hub that it cannot reach.
    checkpoint = draft.model.checkpoint
    return must_settle or bool(checkpoint and has_config(checkpoint, base))


def _column_settings(
    draft: RunSpec, options: DraftOptions, keys: Keys, other_tables: Sequence[Sequence[str]] = ()
) -> dict[str, object]:
    """Returns the settings for the chosen columns, with the labelling and task that they imply."""
    settings: dict[str, object] = {f"data.{key}": value for key, value in keys.items()}
    if other_tables:
        settings["data.other_tables"] = [list(columns) for columns in other_tables]
    if "prompt_column" in keys:
        settings["data.labelled"] = options.settings.get("data.labelled", True)
        # A new model without a chat template learns such rows as plain text.
        if not (draft.model.checkpoint or draft.data.chat_template):
            settings["task"] = draft.task or "text"
    return settings


def _data_draft(options: DraftOptions, file: Path) -> RunSpec:
    """Returns the first draft of a run that learns from data, which is any run but RL."""
    name = name_from(file)
    base = file.parent
    model = options.model
    preset = options.preset
    task = options.task
    data = data_of(options.data, base, is_own=options.own_data)
    adapter = AdapterSpec() if options.adapter == "lora" else None
    if task_traits(task).takes_pictures:
        if model is None or options.adapter == "none":
            raise UserError(
                "chats with pictures train an adapter on a pretrained vision-language model; name "
                "one with --model, and leave out --adapter none"
            )
        adapter = AdapterSpec()
    if adapter and model is None:
        raise UserError("--adapter needs --model, the pretrained model to adapt")
    # A reference, as in DPO, is the base below the adapter, with which the loss compares the model.
    if task_traits(task).has_reference and not adapter:
        missing = "--adapter lora" if model else "--model and --adapter lora"
        raise UserError(f"--task {task} needs {missing}")
    if task is None and suggests_vision(options.data, model, preset):
        task = "vision"
    if task_traits(task).classifies_images:
        draft = vision_draft(name, model, preset, data, adapter, base)
    elif preset in VISION_PRESETS:
        raise UserError(f"--preset {preset} classifies images; use it with --task vision")
    elif model is not None:
        draft = for_task(pretrained_draft(name, model, data, adapter, base), task)
    else:
        draft = new_model(name, preset, data, None)  # The task validates only the finished draft.
    return draft.model_copy(update={"task": task})


def _with_max_tokens(draft: RunSpec, count: int) -> RunSpec:
    if draft.traits.rolls_out or not draft.traits.has_sequences:
        raise UserError("--max-tokens is for text and chats, not for images or RL; leave it out")
    if count > TOKENS_MAX:
        raise UserError(f"--max-tokens: a run has room for {TOKENS_MAX:,} tokens, got {count:,}")
    data = draft.data.model_copy(update={"max_tokens": count})
    return draft.model_copy(update={"data": data})


def _with_eval_data(draft: RunSpec, names: tuple[str, ...], base: Path) -> RunSpec:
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
    data = draft.data.model_copy(update={"eval_paths": eval_paths_of(names, base)})
    return draft.model_copy(update={"data": data})


def _rl_draft(options: DraftOptions, file: Path) -> RunSpec:
    """Returns the first draft of an RL run. Raises UserError for options that do not suit RL."""
    if options.task and not task_traits(options.task).rolls_out:
        raise UserError(f"--code and --prompts are for --task rl, not for {options.task}")
    if not (options.model and options.code):
        raise UserError(
            "--task rl needs --model, a pretrained model, and --code, a Python file with the "
            "rewards; for a built-in environment, leave out --task and add [rl] to the spec"
        )
    if options.data or options.own_data:
        raise UserError("an RL run learns from its own rollouts; name its tasks with --prompts")
    if options.epochs:
        raise UserError("--epochs cannot be counted in an RL run; use --end-tokens")
    name = name_from(file)
    base = file.parent
    adapter = AdapterSpec() if options.adapter == "lora" else None
    draft = rl_draft(name, options.model, adapter, options.code, options.prompts, base)
    # RL's rate is otherwise constant, since most of its runs have no end to decay towards.
    return with_settings(draft, {"inner.schedule": "linear"}) if options.has_deadline else draft
