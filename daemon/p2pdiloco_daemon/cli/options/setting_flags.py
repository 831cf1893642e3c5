"""The flags of `new` and `train` that each set one key of the run spec, including `--set`."""

import argparse
import tomllib
from contextlib import suppress
from typing import Any

from p2pdiloco_daemon.owner.drafting.settings import COLUMN_KEYS, SETTING_FLAGS


def add_column_options(parser: argparse._ActionsContainer) -> None:
    """Adds the flags that name the columns of a table, and `--no-header`."""
    for key in COLUMN_KEYS:
        _add_option(parser, key)
    parser.add_argument(
        "--no-header",
        dest="data.header",
        action="store_const",
        const=False,
        help="the table's first line is data, and its columns are named 1, 2 ... (data.header)",
    )


def add_setting_options(parser: argparse._ActionsContainer) -> None:
    """Adds the flags of all keys but the columns, and `--set`."""
    for key in SETTING_FLAGS:
        if key not in COLUMN_KEYS:
            _add_option(parser, key)
    parser.add_argument(
        "--set",
        action="append",
        default=[],
        type=_assignment,
        metavar="KEY=VALUE",
        help="set any other key of the run's file, such as inner.warmup_steps=10; may be repeated",
    )


def _add_option(parser: argparse._ActionsContainer, key: str) -> None:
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
    value = text if key in ("name", "defaults") else _value(text)
    return key.replace("-", "_"), value


def _value(text: str) -> object:
    """Parses a TOML value, also if the shell has removed the quotes around its strings."""
    toml = text.lower() if text in ("True", "False") else text
    with suppress(ValueError, RecursionError):
        return tomllib.loads(f"v = {toml}")["v"]
    if text.startswith("[") and text.endswith("]"):
        return [item.strip() for item in text[1:-1].split(",")]
    return text
