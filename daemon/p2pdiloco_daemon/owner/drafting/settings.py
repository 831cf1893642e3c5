"""Checks and applies the options of `new` and `train` that each set one `table.key` of the spec."""

from collections.abc import Callable, Collection, Mapping
from itertools import combinations
from typing import Any

from p2pdiloco.errors import UserError
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.toml import flatten, with_keys

_ROW_SHAPES: tuple[tuple[str, ...], ...] = (
    ("data.prompt_column", "data.completion_column"),
    ("data.prompt_column", "data.chosen_column", "data.rejected_column"),
    ("data.text_column",),
    ("data.messages_column",),
)
"""The valid combinations of column keys. A table is read with exactly one of them."""

COLUMN_KEYS = tuple(dict.fromkeys(key for shape in _ROW_SHAPES for key in shape))
"""All keys that name a column of the data."""

SETTING_FLAGS: dict[str, tuple[str, Callable[[str], object], str, str]] = {
    "data.prompt_column": ("prompt-column", str, "NAME", "a table's input, in one or more columns"),
    "data.completion_column": ("completion-column", str, "NAME", "its answers or labels"),
    "data.chosen_column": ("chosen-column", str, "NAME", "the better answers of preference pairs"),
    "data.rejected_column": ("rejected-column", str, "NAME", "the worse ones"),
    "data.text_column": ("text-column dataset-text-field", str, "NAME", "a column of plain text"),
    "data.messages_column": ("messages-column", str, "NAME", "a column of conversations"),
    "data.system": ("system system-prompt", str, "TEXT", "a system message for chats without one"),
    "data.label_means": (
        "label-means",
        *(str.lower, "WHAT", "a column label beside chats is a class, or a verdict on the answer"),
    ),
    "data.answer_numbers": (
        "answer-numbers",
        *(str.lower, "HOW", "a multiple choice's answer counts from-0 or from-1, or is its text"),
    ),
    "inner.learning_rate": ("learning-rate lr", float, "RATE", "AdamW's peak rate, such as 2e-4"),
    "inner.batch_size": (
        "batch-size per-device-train-batch-size",
        *(int, "N", "examples per update of one machine; gradients are accumulated as needed"),
    ),
    "adapter.rank": ("rank lora-r", int, "N", "the adapter's rank"),
    "adapter.alpha": ("lora-alpha alpha", float, "X", "its output is scaled by alpha / rank"),
    "data.sequence_length": (
        "max-length max-seq-length",
        *(int, "N", "the most tokens of an example"),
    ),
    "seed": ("seed", int, "N", "seeds the first weights, the data's order, and the tasks of rl"),
    "sync.strategy": ("strategy", str.lower, "NAME", "quorum, diloco, gossip or factored"),
    "sync.pacing": (
        "pacing",
        *(str.lower, "POLICY", "calibrated puts a merge off while it would delay served answers"),
    ),
}
"""For each spec key: its flags, separated by spaces, their type, metavar and help text."""

SWITCH_FLAGS = {
    "data.header": "--no-header",
    "data.nan_is_text": "--nan-is-text",
    "data.skip_bad_rows": "--skip-bad-rows",
}
"""The flags that take no value, by the spec key that they set."""


def settings_in(parsed: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the values that the options set, by `table.key`.

    Raises UserError for options that contradict each other, and for an empty column name.
    """
    values = {key: parsed[key] for key in (*SETTING_FLAGS, *SWITCH_FLAGS)}
    flags = {key: value for key, value in values.items() if value is not None}
    prompts = flags.get("data.prompt_column", ())
    if len(prompts) == 1:
        flags["data.prompt_column"] = prompts[0]
    assigned = flatten(dict(parsed["set"]))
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


def _as_names(value: object) -> str | list[str]:
    """Converts a value of `--set` to column names, since a column's position parses as a number."""
    return list(map(str, value)) if isinstance(value, list) else str(value)


def _flag(key: str) -> str:
    """Returns the flag that sets a spec key, for use in messages."""
    if key in SWITCH_FLAGS:
        return SWITCH_FLAGS[key]
    if key not in SETTING_FLAGS:
        return f"--set {key}"
    names = SETTING_FLAGS[key][0].split()
    return f"--{names[0]}"
