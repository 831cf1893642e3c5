"""The options of `new` and `train` that describe a run."""

import argparse
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Annotated, Any, Literal, Self

from p2pdiloco.recipes.drafts import EPOCHS_MAX, FINE_TUNING_EPOCHS
from p2pdiloco.registry import TASK_DEFINITIONS
from p2pdiloco.spec import Preset
from p2pdiloco.spec.task import checked_data_task, data_task_names, task_traits
from p2pdiloco_daemon.options.flags import Flag, Options
from p2pdiloco_daemon.options.numbers import positive_number_of, token_count
from p2pdiloco_daemon.options.shared import MAX_TOKENS
from p2pdiloco_daemon.owner.drafting.settings import (
    COLUMN_KEYS,
    SETTING_FLAGS,
    SETTINGS,
    assignment,
    combined_settings,
)

END_KEYS = ("end.tokens", "end.epochs")
"""The spec keys that `--end-tokens` and `--epochs` stand for."""

_BUILT_IN_TASKS = (*data_task_names(), "rl")
_MODEL = "the model and the task"
_DATA = "the data"
_RL = "reinforcement learning"
_LENGTH = "the length of the run"


def _task_name(name: str) -> str:
    """Accepts a built-in task, or one that an installed package offers."""
    if name in _BUILT_IN_TASKS:
        return name
    if not TASK_DEFINITIONS.is_extension(name):
        raise argparse.ArgumentTypeError(
            f"invalid choice: {name!r} (choose from {', '.join(_BUILT_IN_TASKS)}, or PACKAGE:NAME)"
        )
    try:
        return checked_data_task(name)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from error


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
            f"{', '.join(_BUILT_IN_TASKS)}; chat is SFT, dpo learns from preference pairs, "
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
            "files or folders to learn from, or a dataset on the hub; also glob patterns. It is "
            "sent to the members. Images are in one folder per class",
            metavar="PATH",
            nargs="+",
            default_help="the King James Bible",
            section=_DATA,
        ),
    ] = ()
    eval_data: Annotated[
        tuple[str, ...],
        Flag(
            "your validation files, in the formats of --data; for text or chats. The model is "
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

    settings: Annotated[Mapping[str, Any], SETTING_FLAGS] = field(default_factory=dict)
    """The keys of the spec that options set, as `table.key`."""
    assignments: Annotated[
        tuple[tuple[str, object], ...],
        Flag(
            "set any other key of the run's file; such as inner.warmup_steps=10; may be repeated",
            names="--set",
            parse=assignment,
            metavar="KEY=VALUE",
            section=SETTINGS,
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
        settings = combined_settings(options.settings, options.assignments)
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
