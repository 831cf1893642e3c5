"""The options of `new` and `train` that describe a run.

Some of them are *settings*, which each set one `table.key` of the spec.
"""

import argparse
import tomllib
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import combinations
from typing import Annotated, Any, Literal, Self

from p2pdiloco.errors import UserError
from p2pdiloco.recipes.drafts import EPOCHS_MAX, FINE_TUNING_EPOCHS
from p2pdiloco.registry import NAMED_TASKS, TASK_DEFINITIONS, Preset
from p2pdiloco_daemon.options.flags import Flag, Options
from p2pdiloco_daemon.options.numbers import positive_number_of, token_count
from p2pdiloco_daemon.options.shared import MAX_TOKENS, READING
lazy from p2pdiloco.spec import RunSpec
lazy from p2pdiloco.spec.task import checked_data_task, task_traits
lazy from p2pdiloco.spec.toml import flatten, with_keys
lazy from p2pdiloco_daemon.upgrade.run_file import RETIRED_KEYS

_ROW_SHAPES: tuple[tuple[str, ...], ...] = (
    ("data.prompt_column", "data.completion_column"),
    ("data.prompt_column", "data.chosen_column", "data.rejected_column"),
    ("data.text_column",),
    ("data.messages_column",),
)
"""The valid combinations of column keys. A table is read with exactly one of them."""

COLUMN_KEYS = tuple(dict.fromkeys(key for shape in _ROW_SHAPES for key in shape))
"""All keys that name a column of the data."""

END_KEYS = ("end.tokens", "end.epochs")
"""The spec keys that `--end-tokens` and `--epochs` stand for."""

_MODEL = "the model and the task"
_DATA = "the data"
_RL = "reinforcement learning"
_LENGTH = "the length of the run"
_SETTINGS = "hyperparameters and other settings"


def _setting(key: str, names: str, parse: Callable[[str], object], metavar: str, text: str) -> Flag:
    return Flag(text, names=names, parse=parse, metavar=metavar, key=key, section=_SETTINGS)


_HYPERPARAMETERS = (
    _setting(
        "inner.learning_rate",
        "--learning-rate --lr",
        float,
        "RATE",
        "AdamW's peak learning rate, such as 2e-4",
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
_SETTING_FLAGS = tuple(
    replace(flag, help=f"{flag.help}; it sets {flag.key}") for flag in (*READING, *_HYPERPARAMETERS)
)
"""The flags that each set one key. A second name is the one that TRL has for that setting."""


def _task_name(name: str) -> str:
    """Accepts a built-in task, or one that an installed package offers."""
    if name in NAMED_TASKS:
        return name
    if not TASK_DEFINITIONS.is_extension(name):
        raise argparse.ArgumentTypeError(
            f"invalid choice: {name!r} (choose from {', '.join(NAMED_TASKS)}, or PACKAGE:NAME)"
        )
    try:
        return checked_data_task(name)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from error


def _toml_value(text: str) -> object:
    """Parses a TOML value, also if the shell has removed the quotes around its strings."""
    toml = text.lower() if text in ("True", "False") else text
    with suppress(ValueError, RecursionError):
        return tomllib.loads(f"v = {toml}")["v"]
    if text.startswith("[") and text.endswith("]"):
        return [item.strip() for item in text[1:-1].split(",")]
    return text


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


@dataclass(frozen=True, kw_only=True)
class DraftOptions(Options):
    """What the owner says about a run. Paths are as the owner typed them."""

    model: Annotated[
        str | None,
        Flag(
            "the model to fine-tune: a name on the hub, or a folder; also a PEFT adapter or a "
            "trainer's output folder, to resume from",
            default_help="a new model",
            section=_MODEL,
            one_of="model",
        ),
    ] = None
    preset: Annotated[
        Preset | None,
        Flag(
            "which new model to train",
            default_help="tiny, or for images tiny-vit",
            section=_MODEL,
            one_of="model",
        ),
    ] = None
    adapter: Annotated[
        Literal["lora", "none"] | None,
        Flag(
            "lora trains and sends only a small adapter",
            parse=str.lower,
            default_help="lora for `train --model`, and otherwise the whole model",
            section=_MODEL,
        ),
    ] = None
    task: Annotated[
        str | None,
        Flag(
            f"{', '.join(NAMED_TASKS)}; chat is SFT, dpo learns from preference pairs, "
            "pictures from chats about pictures, and rl from the rewards in --code. PACKAGE:NAME "
            "is the task of an installed package",
            parse=_task_name,
            default_help="as the data suggests",
            section=_MODEL,
        ),
    ] = None

    data: Annotated[
        tuple[str, ...],
        Flag(
            "files or folders to learn from, or a dataset on the hub; glob patterns work too. "
            "It is sent to the members. Images are in one folder per class",
            metavar="PATH",
            nargs="+",
            default_help="the King James Bible",
            section=_DATA,
        ),
    ] = ()
    eval_data: Annotated[
        tuple[str, ...],
        Flag(
            "your validation files, in the formats of --data; a model of text or chats is "
            "evaluated on them, and they are sent to the members",
            metavar="PATH",
            nargs="+",
            default_help="the validation or test rows of --data, or else about 2 % of it, unless "
            "that is small",
            section=_DATA,
        ),
    ] = ()
    max_tokens: Annotated[int | None, replace(MAX_TOKENS, section=_DATA)] = None
    own_data: Annotated[
        bool,
        Flag(
            "each member brings data that never leaves its machine; --data is then your own, and "
            "shows the format",
            section=_DATA,
        ),
    ] = False

    code: Annotated[
        str | None,
        Flag(
            "a Python file with reward functions as TRL takes them, tools, or a class with reset "
            "and step; members are asked to run it",
            metavar="FILE",
            section=_RL,
        ),
    ] = None
    prompts: Annotated[
        str | None,
        Flag(
            "rows with a prompt and any other columns; it is sent to the members",
            metavar="FILE",
            section=_RL,
        ),
    ] = None

    end_tokens: Annotated[
        int | None,
        Flag(
            "end the run after this many merged tokens or images, such as 50M",
            parse=token_count,
            metavar="N",
            default_help="see --epochs; else it trains until `p2pdiloco finish`",
            section=_LENGTH,
            one_of="end",
        ),
    ] = None
    epochs: Annotated[
        float | None,
        Flag(
            "how many passes to make over the data, such as 2 or 0.5",
            names="--epochs --num-train-epochs",
            parse=positive_number_of("epochs"),
            metavar="N",
            default_help=f"with --model {FINE_TUNING_EPOCHS}, or up to {EPOCHS_MAX} of a few "
            "shared chats; none for RL, nor for --own-data unless `train` has --invite or "
            "--wait-for",
            section=_LENGTH,
            one_of="end",
        ),
    ] = None

    settings: Annotated[Mapping[str, Any], _SETTING_FLAGS] = field(default_factory=dict)
    """The keys of the spec that options set, as `table.key`."""
    assignments: Annotated[
        tuple[tuple[str, object], ...],
        Flag(
            "set any other key, such as inner.warmup_steps=10; may be repeated",
            names="--set",
            parse=_assignment,
            metavar="KEY=VALUE",
            section=_SETTINGS,
        ),
    ] = ()
    """`parsed` moves them into `settings`."""

    # These have no flags. They follow from the other options of `train`.
    base: str | None = None
    """A folder that is known to hold the base of the adapter `model`, for `train --from`."""
    needs_text_model: bool = field(default=False, compare=False)
    """Whether `train` has `--gguf`, `--ollama` or `--serve`, which take no pictures."""
    expects_friends: bool = field(default=False, compare=False)
    """Whether `train` expects friends, because of `--invite` or `--wait-for`."""
    has_deadline: bool = field(default=False, compare=False)
    """Whether `train` has `--until`, which ends any run."""
    loads_in_4bit: bool | None = field(default=None, compare=False)
    """Whether the node of `train` would hold the base in 4 bits, if its options say so."""

    @classmethod
    def parsed(cls, values: Mapping[str, Any]) -> Self:
        """Raises UserError for flags that contradict each other."""
        options = super().parsed(values)
        settings = _combined_settings(options.settings, options.assignments)
        return replace(options, settings=settings, assignments=())

    @property
    def describes_a_run(self) -> bool:
        """Whether an option says what to train, and not only how or for how long."""
        return replace(self, end_tokens=None, epochs=None, settings={}) != DraftOptions()

    @property
    def is_rl(self) -> bool:
        return bool(task_traits(self.task).rolls_out or self.code or self.prompts)

    @property
    def columns(self) -> dict[str, Any]:
        """The settings that name columns of the data."""
        return {key: self.settings[key] for key in COLUMN_KEYS if key in self.settings}

    @property
    def tuning(self) -> dict[str, Any]:
        """The settings, and the keys that `--end-tokens` and `--epochs` stand for."""
        ends = zip(END_KEYS, (self.end_tokens, self.epochs), strict=True)
        return {**self.settings, **{key: value for key, value in ends if value}}

    @property
    def allows_default_end(self) -> bool:
        """False for own data without expected friends: the run could end before they come."""
        return self.expects_friends or not self.own_data

    @property
    def names_an_end(self) -> bool:
        """Whether a flag or `--set` says when the run ends."""
        return any(key in self.tuning for key in END_KEYS)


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


def _combined_settings(
    by_flags: Mapping[str, Any], assignments: Iterable[tuple[str, object]]
) -> dict[str, Any]:
    """Returns the values that `_SETTING_FLAGS` and `--set` give, by `table.key`.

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


def _as_names(value: object) -> str | list[str]:
    """Converts a value of `--set` to column names, since a column's position parses as a number."""
    return list(map(str, value)) if isinstance(value, list) else str(value)


def _flag(key: str) -> str:
    """Returns the flag that sets a spec key, for use in messages."""
    names = (flag.names.split()[0] for flag in _SETTING_FLAGS if flag.key == key)
    return next(names, f"--set {key}")
