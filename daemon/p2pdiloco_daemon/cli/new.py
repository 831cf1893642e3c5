"""`p2pdiloco new FILE`: writes a run spec and its owner's key."""

import argparse
import os
import re
import shlex
from collections.abc import Collection, Mapping
from contextlib import ExitStack, suppress
from errno import EDQUOT, ENOSPC
from pathlib import Path
from typing import Any, get_args

from p2pdiloco.errors import StoreError, UserError
from p2pdiloco.recipes import with_defaults
from p2pdiloco.recipes.draft_text import draft_text
from p2pdiloco.recipes.drafts import EPOCHS_MAX, FINE_TUNING_EPOCHS, for_task, new_model
from p2pdiloco.registry import DATA_TASKS
from p2pdiloco.spec import VISION_PRESETS, AdapterSpec, EndSpec, Preset, RunSpec
from p2pdiloco.spec.data import TOKENS_MAX
from p2pdiloco.spec.traits import task_traits
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_daemon.cli.drafting.columns import settled_columns
from p2pdiloco_daemon.cli.drafting.drafts import (
    data_of,
    eval_paths_of,
    pretrained_draft,
    rl_draft,
    suggests_vision,
    vision_draft,
)
from p2pdiloco_daemon.cli.drafting.earlier import find_start
from p2pdiloco_daemon.cli.drafting.fitting import fitted, has_config
from p2pdiloco_daemon.cli.options.numbers import positive_number_of, token_count
from p2pdiloco_daemon.cli.options.settings import (
    COLUMN_KEYS,
    add_setting_options,
    settings_in,
    with_settings,
)
from p2pdiloco_daemon.first_peer.run_file import owner_key_path
from p2pdiloco_daemon.system.processes.forkserver import GetForkserver, no_forkserver
from p2pdiloco_daemon.system.terminal import Detail

SET_BY_OPTIONS = "# Set by options: "
"""Begins the line of a spec file by which `train` tells an option that is dropped from an edit."""

_DEFAULT_END = (
    "the run ends after {}, and its learning rate decays towards that end; --epochs or "
    "--end-tokens chooses another"
)
_NO_END = (
    "the run has no end, so its learning rate does not decay and the model will be worse; epochs "
    "cannot be counted with --own-data, so set end.tokens (--end-tokens)"
)


def add_parser(commands: "argparse._SubParsersAction[argparse.ArgumentParser]") -> None:
    parser = commands.add_parser(
        "new",
        description="Writes a commented run spec to FILE (TOML) and the key that will sign it "
        "beside it. Edit the spec, then start the run with `p2pdiloco bootstrap FILE`. "
        "Whoever holds the key owns the run: keep it, and give it to nobody.",
    )
    parser.add_argument("file", type=Path, metavar="FILE", help="for example run.toml")
    add_draft_options(parser)
    parser.add_argument(
        "--all",
        action="store_true",
        help="write every key with its description (default: those most often changed)",
    )
    _add_abbreviations(parser)
    parser.set_defaults(run=run)


def add_draft_options(parser: argparse.ArgumentParser, adapter: str = "the whole model") -> None:
    """Adds the options that describe a run. `adapter` says what is trained without --adapter."""
    _add_model_options(parser.add_argument_group("the model and the task"), adapter)
    _add_data_options(parser.add_argument_group("the data"))
    _add_rl_options(parser.add_argument_group("reinforcement learning"))
    _add_end_options(parser.add_argument_group("the length of the run"))
    add_setting_options(parser.add_argument_group("columns and hyperparameters"))


def _add_model_options(parser: argparse._ActionsContainer, adapter: str) -> None:
    model = parser.add_mutually_exclusive_group()
    model.add_argument(
        "--model",
        help="pretrained model to fine-tune: a name on the Hugging Face hub or a folder; also a "
        "PEFT adapter or a trainer's output folder, to resume from (default: a new model)",
    )
    model.add_argument(
        "--preset",
        choices=get_args(Preset),
        help="which new model to train (default: tiny, or for images tiny-vit)",
    )
    # Released abbreviations of --preset and --model, ambiguous with --prompts and --max-tokens.
    model.add_argument(
        "--p", "--pr", dest="preset", choices=get_args(Preset), help=argparse.SUPPRESS
    )
    model.add_argument("--m", dest="model", help=argparse.SUPPRESS)
    parser.add_argument(
        "--adapter",
        type=str.lower,
        choices=("lora", "none"),
        help=f"lora: train and send only a small adapter (default: {adapter})",
    )
    parser.add_argument(
        "--task",
        choices=(*DATA_TASKS, "rl"),
        help="what to learn; chat is SFT, dpo learns from preference pairs, and rl from the "
        "rewards in --code (default: as the data suggests)",
    )


def _add_data_options(parser: argparse._ActionsContainer) -> None:
    parser.add_argument(
        "--data",
        nargs="+",
        action="extend",
        default=[],
        metavar="PATH",
        help="files, folders or glob patterns, or one dataset on the hub; it is sent to the "
        "members. Images are in one folder per class (default: the King James Bible)",
    )
    parser.add_argument(
        "--eval-data",
        nargs="+",
        action="extend",
        default=[],
        metavar="PATH",
        help="your validation files for text or chats, in the formats of --data; the loss is "
        "measured on them, and they are sent to the members (default: about 2 %% of --data is "
        "held out, unless that is small)",
    )
    parser.add_argument(
        "--max-tokens",
        type=token_count,
        metavar="N",
        help="take only the start of the data, such as 500M tokens; the rest is neither "
        "downloaded nor read (default: all of it)",
    )
    parser.add_argument(
        "--own-data",
        action="store_true",
        help="each member brings data that never leaves its machine; --data is then only a sample",
    )


def _add_abbreviations(parser: argparse.ArgumentParser) -> None:
    """Keeps the abbreviations that later options have made ambiguous."""

    def keep(flags: str, dest: str, **how: Any) -> None:
        parser.add_argument(*flags.split(), dest=dest, help=argparse.SUPPRESS, **how)

    keep("--a", "adapter", type=str.lower, choices=("lora", "none"))
    keep("--al", "all", action="store_true")
    keep("--c --co", "code")
    keep("--d --da --dat", "data", nargs="+", action="extend")
    keep("--ma --max --max-", "max_tokens", type=token_count)
    keep("--pro --prom --promp --prompt", "prompts")
    keep("--t", "task", choices=(*DATA_TASKS, "rl"))


def _add_rl_options(parser: argparse._ActionsContainer) -> None:
    parser.add_argument(
        "--code",
        metavar="FILE",
        help="for RL: a Python file with reward functions as TRL takes them, tools, or a class "
        "with reset and step; members are asked to run it",
    )
    parser.add_argument(
        "--prompts",
        metavar="FILE",
        help="for RL: rows with a prompt and any other columns; it is sent to the members",
    )


def _add_end_options(parser: argparse._ActionsContainer) -> None:
    end = parser.add_mutually_exclusive_group()
    end.add_argument(
        "--end-tokens",
        type=token_count,
        metavar="N",
        help="end the run after this many merged tokens or images, such as 50M (default: see "
        "--epochs; else it trains until `p2pdiloco finish`)",
    )
    end.add_argument(
        "--epochs",
        type=positive_number_of("epochs"),
        metavar="N",
        help="end it after N times the tokens of the training data, such as 2 or 0.5 (default "
        f"with --model: {FINE_TUNING_EPOCHS}, or up to {EPOCHS_MAX} of a few chats; none for RL "
        "and --own-data)",
    )
    end.add_argument(
        *("--num-train-epochs", "--num_train_epochs"),
        dest="epochs",
        type=positive_number_of("epochs"),
        help=argparse.SUPPRESS,
    )


def run(arguments: argparse.Namespace) -> int:
    path: Path = arguments.file
    draft, notes = described_draft(arguments)
    write_draft(path, draft, settings_in(arguments), all_keys=arguments.all)
    for note in notes:
        print(note)
    print(f"{path}: the run's description; read and edit it")
    print(f"{owner_key_path(path)}: the owner's key; keep it safe and to yourself")
    quoted = shlex.quote(str(path))
    print(f"next: p2pdiloco bootstrap {quoted}")
    print(f"or train here too, and export at the end: p2pdiloco train {quoted}")
    print(f"or first see what it would train on, and what that takes: p2pdiloco check {quoted}")
    return 0


def described_draft(
    arguments: argparse.Namespace,
    *,
    insists: bool = False,
    get_forkserver: GetForkserver = no_forkserver,
) -> tuple[RunSpec, list[str]]:
    """Returns the draft for `arguments.file` that the options of `add_draft_options` describe,
    and notes on what was chosen for the owner. If it `insists`, unclear columns are asked for."""
    if arguments.epochs and arguments.own_data:
        raise UserError(
            "--epochs cannot be counted with --own-data, because the size of the members' data is "
            "unknown; use --end-tokens"
        )
    is_rl = arguments.task == "rl" or arguments.code or arguments.prompts
    settings = settings_in(arguments)
    _imply_options(arguments, settings)
    start = find_start(arguments)
    draft = start.applied_to((_rl_draft if is_rl else _draft)(start.arguments))
    if arguments.max_tokens:
        draft = _with_max_tokens(draft, arguments.max_tokens)
    if arguments.eval_data:
        draft = _with_eval_data(draft, arguments.eval_data, arguments.file.parent)
    end, notes = EndSpec(tokens=arguments.end_tokens, epochs=arguments.epochs), start.notes
    others = {key: value for key, value in settings.items() if key not in COLUMN_KEYS}
    draft = with_settings(draft.model_copy(update={"end": end}), others)
    end = draft.end
    if not (draft.traits.has_sequences or arguments.task):
        notes.append(
            "the task is taken to be vision, which classifies images; --task chooses another"
        )
    if not os.path.lexists(arguments.file):  # `train` also asks what an existing file should say
        draft, columns = _with_columns(draft, arguments.file.parent, settings, insists)
        draft, chosen = fitted(draft, arguments.file.parent, settings, get_forkserver)
        notes += columns + chosen
    if "inner.learning_rate" in settings and with_defaults(draft).inner.optimizer == "muon":
        notes.append("this run trains its hidden matrices at inner.muon_learning_rate, not at --lr")
    if arguments.model and not is_rl and not (end.tokens or end.epochs):
        epochs = draft.end.epochs or FINE_TUNING_EPOCHS
        end = end if arguments.own_data else end.model_copy(update={"epochs": float(epochs)})
        why = ", so that its few chats are learnt by heart" if epochs > FINE_TUNING_EPOCHS else ""
        default_end = Detail(_DEFAULT_END.format(f"{epochs:g} epochs{why}"))
        notes.append(default_end if end.epochs else _NO_END)
    if draft.data.dataset:
        notes.append(
            f"{draft.data.dataset} is no file here, so it is taken for a dataset on the hub"
        )
    return draft.model_copy(update={"end": end}), notes


def _imply_options(arguments: argparse.Namespace, settings: Mapping[str, Any]) -> None:
    """The task and the adapter choose the draft's rate, so their keys count as their options."""
    if settings.get("task") in DATA_TASKS:
        arguments.task = settings["task"]
    if arguments.model and any(key.startswith("adapter.") for key in settings):
        arguments.adapter = arguments.adapter or "lora"


def _with_columns(
    draft: RunSpec, base: Path, settings: Mapping[str, Any], insists: bool
) -> tuple[RunSpec, list[str]]:
    keys = {key.removeprefix("data."): settings[key] for key in COLUMN_KEYS if key in settings}
    notes: list[str] = []
    checkpoint = draft.model.checkpoint  # `new` does not wait for a hub that it cannot reach
    has_dataset = draft.data.dataset and (insists or (checkpoint and has_config(checkpoint, base)))
    has_table = draft.traits.has_sequences and (draft.data.paths or has_dataset)
    if has_table and (keys or not draft.task or draft.traits.imitates_answers):
        with suppress(OSError):  # `write_draft` reports it
            base.mkdir(parents=True, exist_ok=True)  # the draft's paths lead through it
        keys, notes = settled_columns(draft.data, base, keys, insists=insists)
    chosen = {f"data.{key}": value for key, value in keys.items()}
    if "prompt_column" in keys:
        chosen["data.labelled"] = settings.get("data.labelled", True)
    if "prompt_column" in keys and not (checkpoint or draft.data.chat_template):
        chosen["task"] = draft.task or "text"
    return with_settings(draft, chosen), notes


def _draft(arguments: argparse.Namespace) -> RunSpec:
    name, base = name_from(arguments.file), arguments.file.parent
    model, preset, task = arguments.model, arguments.preset, arguments.task
    data = data_of(arguments.data, base, is_own=arguments.own_data)
    adapter = AdapterSpec() if arguments.adapter == "lora" else None
    if adapter and model is None:
        raise UserError("--adapter needs --model, the pretrained model to adapt")
    if task_traits(task).has_reference and not adapter:
        raise UserError(f"--task {task} needs --model and --adapter lora")
    if task is None and suggests_vision(arguments.data, model, preset):
        task = "vision"
    if task_traits(task).classifies_images:
        draft = vision_draft(name, model, preset, data, adapter, base)
    elif preset in VISION_PRESETS:
        raise UserError(f"--preset {preset} classifies images; use it with --task vision")
    elif model is not None:
        draft = for_task(pretrained_draft(name, model, data, adapter, base), task)
    else:
        draft = new_model(name, preset, data, task)
    return draft.model_copy(update={"task": task})


def _with_max_tokens(draft: RunSpec, count: int) -> RunSpec:
    if draft.traits.rolls_out or not draft.traits.has_sequences:
        raise UserError("--max-tokens is for text and chats, not for images or RL; leave it out")
    if count > TOKENS_MAX:
        raise UserError(f"--max-tokens: a run has room for {TOKENS_MAX:,} tokens, got {count:,}")
    return draft.model_copy(update={"data": draft.data.model_copy(update={"max_tokens": count})})


def _with_eval_data(draft: RunSpec, names: list[str], base: Path) -> RunSpec:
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


def _rl_draft(arguments: argparse.Namespace) -> RunSpec:
    if arguments.task not in (None, "rl"):
        raise UserError(f"--code and --prompts are for --task rl, not for {arguments.task}")
    if not (arguments.model and arguments.code):
        raise UserError(
            "--task rl needs --model, a pretrained model, and --code, a Python file with the "
            "rewards; for a built-in environment, leave out --task and add [rl] to the spec"
        )
    if arguments.data or arguments.own_data:
        raise UserError("an RL run learns from its own rollouts; name its tasks with --prompts")
    if arguments.epochs:
        raise UserError("--epochs cannot be counted in an RL run; use --end-tokens")
    name, base = name_from(arguments.file), arguments.file.parent
    adapter = AdapterSpec() if arguments.adapter == "lora" else None
    return rl_draft(name, arguments.model, adapter, arguments.code, arguments.prompts, base)


def write_draft(
    path: Path, draft: RunSpec, options: Collection[str] = (), *, all_keys: bool = False
) -> None:
    """Writes spec and key; refuses to overwrite either, and leaves neither if one fails."""
    if not path.name:
        raise UserError(f"{path} is a directory; name a file, for example {path / 'run.toml'}")
    if path.suffix == ".key":
        raise UserError(f"{path}: .key is the ending of the owner's key; name the spec run.toml")
    text = draft_text(draft, all_keys=all_keys)
    if options:
        text = text.replace("\n\n", f"\n{SET_BY_OPTIONS}{' '.join(options)}\n\n", 1)
    try:
        for existing in (path, owner_key_path(path)):
            if existing.exists():
                raise UserError(
                    f"{existing} exists already and is not overwritten; name another file"
                )
        path.parent.mkdir(parents=True, exist_ok=True)
        with ExitStack() as undo:
            path.touch(exist_ok=False)
            undo.callback(path.unlink)
            path.write_text(text, encoding="utf-8")
            Identity.load_or_create(owner_key_path(path))
            undo.pop_all()
    except (OSError, UserError) as error:
        cause = error.__cause__ or error
        if isinstance(cause, OSError) and cause.errno in (ENOSPC, EDQUOT):
            raise StoreError(f"{path}: cannot be written: {cause.strerror}; make room") from cause
        if isinstance(error, UserError):
            raise
        raise UserError(
            f"{path}: cannot be written: {error.strerror}; name another file"
        ) from error


def name_from(path: Path) -> str:
    """Derives a run name from the file's: lower case, dashes for everything else."""
    name = re.sub(r"[^a-z0-9]+", "-", path.stem.lower()).strip("-")
    return name[:63] or "run"
