"""Declares, checks and applies the options of `new` and `train` that each set a key of the spec."""

import argparse
import tomllib
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from itertools import combinations
from typing import Any

from p2pdiloco.errors import UserError
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.toml import flatten, with_keys
from p2pdiloco_daemon.options.flags import Flag
from p2pdiloco_daemon.options.shared import READING
from p2pdiloco_daemon.upgrade.run_file import RETIRED_KEYS

_ROW_SHAPES: tuple[tuple[str, ...], ...] = (
    ("data.prompt_column", "data.completion_column"),
    ("data.prompt_column", "data.chosen_column", "data.rejected_column"),
    ("data.text_column",),
    ("data.messages_column",),
)
"""The valid combinations of column keys. A table is read with exactly one of them."""

COLUMN_KEYS = tuple(dict.fromkeys(key for shape in _ROW_SHAPES for key in shape))
"""All keys that name a column of the data."""

SETTINGS = "hyperparameters and other settings"


def _setting(key: str, names: str, parse: Callable[[str], object], metavar: str, text: str) -> Flag:
    return Flag(text, names=names, parse=parse, metavar=metavar, key=key, section=SETTINGS)


_HYPERPARAMETERS = (
    _setting(
        "inner.learning_rate",
        "--learning-rate --lr",
        float,
        "RATE",
        "the peak learning rate, such as 2e-4; it is AdamW's",
    ),
    _setting(
        "inner.batch_size",
        "--batch-size --per-device-train-batch-size",
        int,
        "N",
        "examples per update of one machine; gradients are accumulated as needed",
    ),
    _setting("adapter.rank", "--rank --lora-r", int, "N", "the adapter's rank"),
    _setting("adapter.alpha", "--lora-alpha --alpha", float, "X", "scales it by alpha / rank"),
    _setting(
        "data.sequence_length",
        "--max-length --max-seq-length",
        int,
        "N",
        "the most tokens of an example",
    ),
    _setting(
        "seed", "--seed", int, "N", "seeds the first weights, the data's order, and RL's tasks"
    ),
    _setting(
        "sync.strategy", "--strategy", str.lower, "NAME", "quorum, diloco, gossip or factored"
    ),
    _setting(
        "sync.pacing",
        "--pacing",
        str.lower,
        "POLICY",
        "calibrated puts a merge off while it would delay served answers",
    ),
)
SETTING_FLAGS = tuple(
    replace(flag, help=f"{flag.help}; it sets {flag.key}") for flag in (*READING, *_HYPERPARAMETERS)
)
"""The flags that each set one key. A second name is the one that TRL has for that setting."""


def assignment(word: str) -> tuple[str, object]:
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


def combined_settings(
    by_flags: Mapping[str, Any], assignments: Iterable[tuple[str, object]]
) -> dict[str, Any]:
    """Returns the values that `SETTING_FLAGS` and `--set` give, by `table.key`.

    Raises UserError for options that contradict each other, and for an empty column name.
    """
    flags = dict(by_flags)
    prompts = flags.get("data.prompt_column", ())
    if len(prompts) == 1:
        flags["data.prompt_column"] = prompts[0]
    assigned = flatten(dict(assignments))
    assigned |= {key: _as_names(assigned[key]) for key in COLUMN_KEYS if key in assigned}
    for key, value in flags.items():
        if key in assigned and assigned[key] != value:
            raise UserError(f"--set {key} contradicts {_flag(key)}; leave out one of them")
    settings = flags | assigned
    _require_valid_columns(settings)
    return settings


def _require_valid_columns(settings: Mapping[str, Any]) -> None:
    """Raises UserError for an empty column name, and for columns that cannot be combined."""
    columns = [key for key in COLUMN_KEYS if key in settings]
    for key in columns:
        if not settings[key]:
            raise UserError(f"{_flag(key)} needs the name of a column")
    for first, second in combinations(columns, 2):
        if not shapes_with((first, second)):
            raise UserError(f"{_flag(second)} cannot be combined with {_flag(first)}")


def shapes_with(named: Collection[str]) -> list[tuple[str, ...]]:
    """Returns the valid combinations of column keys that include all `named` keys."""
    return [shape for shape in _ROW_SHAPES if all(key in shape for key in named)]


def excluded_columns(named: Collection[str]) -> list[str]:
    """Returns the column keys that cannot be combined with the `named` column keys."""
    return [key for key in COLUMN_KEYS if not any(key in shape for shape in shapes_with(named))]


def with_settings(draft: RunSpec, settings: Mapping[str, Any]) -> RunSpec:
    """Returns the draft with the settings applied.

    Raises UserError for a value that is invalid, or that this kind of run cannot use.
    """
    adapter = draft.adapter
    adapter_keys = [key for key in settings if key.startswith("adapter.")]
    if adapter_keys and not adapter:
        flag = _flag(adapter_keys[0])
        raise UserError(f"{flag} is for an adapter, and this run trains a whole model")
    if adapter and adapter.start and settings.get("adapter.rank", adapter.rank) != adapter.rank:
        raise UserError(
            f"--rank: the adapter {adapter.start} has rank {adapter.rank}; for another, name its "
            "base or the merged model as --model"
        )
    if draft.rl and "inner.batch_size" in settings:
        raise UserError("--batch-size is not for RL; --set rl.num_groups=N sets a step's prompts")
    return with_keys(draft, settings, "the options") if settings else draft


def _toml_value(text: str) -> object:
    """Parses a TOML value, also if the shell has removed the quotes around its strings."""
    toml = text.lower() if text in ("True", "False") else text
    with suppress(ValueError, RecursionError):
        return tomllib.loads(f"v = {toml}")["v"]
    if text.startswith("[") and text.endswith("]"):
        return [item.strip() for item in text[1:-1].split(",")]
    return text


def _as_names(value: object) -> str | list[str]:
    """Converts a value of `--set` to column names, since a column's position parses as a number."""
    return list(map(str, value)) if isinstance(value, list) else str(value)


def _flag(key: str) -> str:
    """Returns the flag that sets a spec key, for use in messages."""
    names = (flag.names.split()[0] for flag in SETTING_FLAGS if flag.key == key)
    return next(names, f"--set {key}")
