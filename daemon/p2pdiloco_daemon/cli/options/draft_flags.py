"""The flags of `new` and `train` that describe a run. `DraftOptions` holds their values."""

import argparse
import tomllib
from contextlib import suppress
from typing import Any, get_args

from p2pdiloco.recipes.drafts import EPOCHS_MAX, FINE_TUNING_EPOCHS
from p2pdiloco.registry import TASK_DEFINITIONS
from p2pdiloco.spec import Preset
from p2pdiloco.spec.task import checked_data_task, data_task_names
from p2pdiloco.spec.toml import flatten
from p2pdiloco_daemon.owner.drafting.settings import COLUMN_KEYS, SETTING_FLAGS
from p2pdiloco_daemon.system.number_arguments import positive_number_of, token_count
from p2pdiloco_daemon.upgrade.run_file import RETIRED_KEYS


def add_draft_options(
    parser: argparse.ArgumentParser, default_adapter_help: str = "the whole model"
) -> None:
    """Adds the options that describe a run."""
    _add_model_options(parser.add_argument_group("the model and the task"), default_adapter_help)
    _add_data_options(parser.add_argument_group("the data"))
    _add_column_options(parser.add_argument_group("the columns of a table"))
    _add_rl_options(parser.add_argument_group("reinforcement learning"))
    _add_end_options(parser.add_argument_group("the length of the run"))
    _add_setting_options(parser.add_argument_group("hyperparameters and other settings"))


def _add_model_options(parser: argparse._ActionsContainer, default_adapter_help: str) -> None:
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
    parser.add_argument(
        "--adapter",
        type=str.lower,
        choices=("lora", "none"),
        help=f"lora: train and send only a small adapter (default: {default_adapter_help})",
    )
    parser.add_argument(
        "--task",
        type=_task_name,
        metavar="{" + ",".join(_built_in_tasks()) + "}",
        help="what to learn; chat is SFT, dpo learns from preference pairs, pictures from chats "
        "about pictures, and rl from the rewards in --code; "
        "also PACKAGE:NAME, the task of an installed package (default: as the "
        "data suggests)",
    )


def _built_in_tasks() -> list[str]:
    return [*data_task_names(), "rl"]


def _task_name(name: str) -> str:
    """Accepts a built-in task, or one that an installed package offers."""
    built_in = _built_in_tasks()
    if name in built_in:
        return name
    if not TASK_DEFINITIONS.is_extension(name):
        raise argparse.ArgumentTypeError(
            f"invalid choice: {name!r} (choose from {', '.join(built_in)}, or PACKAGE:NAME)"
        )
    try:
        return checked_data_task(name)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from error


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
        help="your validation files for text or chats, in the formats of --data; the model is "
        "evaluated on them, and they are sent to the members (default: the validation or test "
        "rows of --data, or else about 2 %% of it, unless that is small)",
    )
    parser.add_argument(
        "--max-tokens",
        type=token_count,
        metavar="N",
        help="take only the start of the data, such as 500M tokens; the rest is neither "
        "downloaded nor read (default: all of it)",
    )
    parser.add_argument(
        "--nan-is-text",
        dest="data.nan_is_text",
        action="store_const",
        const=True,
        help="learn values such as NaN and NULL, which otherwise count as missing "
        "(data.nan_is_text)",
    )
    parser.add_argument(
        "--skip-bad-rows",
        dest="data.skip_bad_rows",
        action="store_const",
        const=True,
        help="train even if more than 1 %% of the rows cannot be read, and leave those out "
        "(data.skip_bad_rows)",
    )
    parser.add_argument(
        "--own-data",
        action="store_true",
        help="each member brings data that never leaves its machine; --data is then your own, and "
        "shows the format",
    )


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
        f"with --model: {FINE_TUNING_EPOCHS}, or up to {EPOCHS_MAX} of a few shared chats; none "
        "for RL, nor for --own-data unless `train` has --invite or --wait-for)",
    )
    end.add_argument(
        *("--num-train-epochs", "--num_train_epochs"),
        dest="epochs",
        type=positive_number_of("epochs"),
        help=argparse.SUPPRESS,
    )


def _add_column_options(parser: argparse._ActionsContainer) -> None:
    """Adds the flags that name the columns of a table, and `--no-header`."""
    for key in COLUMN_KEYS:
        _add_flags_of_key(parser, key)
    parser.add_argument(
        "--no-header",
        dest="data.header",
        action="store_const",
        const=False,
        help="the table's first line is data, and its columns are named 1, 2 ... (data.header)",
    )


def _add_setting_options(parser: argparse._ActionsContainer) -> None:
    """Adds the flags of all keys but the columns, and `--set`."""
    for key in SETTING_FLAGS:
        if key not in COLUMN_KEYS:
            _add_flags_of_key(parser, key)
    parser.add_argument(
        "--set",
        action="append",
        default=[],
        type=_assignment,
        metavar="KEY=VALUE",
        help="set any other key of the run's file, such as inner.warmup_steps=10; may be repeated",
    )


def _add_flags_of_key(parser: argparse._ActionsContainer, key: str) -> None:
    """Adds the flags of one spec key, of which the help shows the first two.

    Each flag can also be spelt with underscores, as in TRL.
    """
    names, kind, metavar, text = SETTING_FLAGS[key]
    shown = [f"--{name}" for name in names.split()[:2]]
    spellings = [*names.split(), *names.replace("-", "_").split()]
    every = {f"--{name}" for name in spellings}
    how: dict[str, Any] = {"dest": key, "type": kind, "metavar": metavar}
    if key == "data.prompt_column":
        how |= {"nargs": "+", "action": "extend"}
    parser.add_argument(*shown, help=f"{text} ({key})", **how)
    for flag in sorted(every.difference(shown)):
        parser.add_argument(flag, help=argparse.SUPPRESS, **how)


def _assignment(word: str) -> tuple[str, object]:
    """Parses the KEY=VALUE of `--set`."""
    key, sign, text = map(str.strip, word.partition("="))
    if not (key and sign and text):
        raise argparse.ArgumentTypeError(f"expected KEY=VALUE, such as seed=1, got {word!r}")
    value = text if key == "name" else _toml_value(text)
    key = key.replace("-", "_")
    for each in flatten({key: value}):
        if each in RETIRED_KEYS:
            raise argparse.ArgumentTypeError(
                f"{each} is no longer a key, because {RETIRED_KEYS[each]}; leave it out"
            )
    return key, value


def _toml_value(text: str) -> object:
    """Parses a TOML value, also if the shell has removed the quotes around its strings."""
    toml = text.lower() if text in ("True", "False") else text
    with suppress(ValueError, RecursionError):
        return tomllib.loads(f"v = {toml}")["v"]
    if text.startswith("[") and text.endswith("]"):
        return [item.strip() for item in text[1:-1].split(",")]
    return text
