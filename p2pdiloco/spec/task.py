"""How a task declares itself, and how its declaration is found by name.

A `TaskDefinition` holds all that is known about a task without torch, so that a daemon can follow a
run without loading a model. The parts that need torch are in the task's subclass of
`tasks.base.Task`. The built-in definitions are in `tasks/definitions/`.
"""

import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import cache
from typing import Annotated, Any, Literal

from pydantic import AfterValidator, Field

from p2pdiloco.errors import one_line
from p2pdiloco.registry import TASK_DEFINITIONS
from p2pdiloco.spec.data import IMAGE_KEYS
from p2pdiloco.spec.section import Section

type RowShape = Literal["documents", "chats", "pairs", "pictures", "images"]
"""What one row of a task's data holds. "pairs" have a chosen and a rejected answer, "pictures" are
chats about pictures, and "images" have a class."""

type Builder = Literal["language model", "vision-language model", "image classifier"]
"""Names the code that builds a run's first weights and files, by the model that it builds."""

type _RunSpec = Any
"""Stands for `RunSpec`, whose module imports this one."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TaskTraits:
    """The facts about a task that the rest of the code asks for, in place of the task's name.

    The defaults are those of a causal language model that learns from data.
    """

    reader: str | None = None
    """The "module:name" of a subclass of `data.tokenizing.task_reader.TaskReader`, if the task's
    records are more than documents and conversations of text."""
    encoder: str | None = None
    """The "module:name" of the `data.tokenizing.examples.Encoder` that turns records into its
    examples."""
    marks_answers: bool = False
    """Whether examples stay whole and have a mask of targets. Otherwise they are joined and cut
    into windows."""
    num_sequences: int = 1
    """The sequences in one example, of up to `data.sequence_length` tokens each."""
    has_reference: bool = False
    """Whether the loss compares the model with the one that the run began with. That reference is
    the base below an adapter, so such a task needs an adapter."""
    rate_divisor: int = 1
    """The factor by which the task's usual learning rate is lower than in other fine-tuning."""
    unit: Literal["token", "image"] = "token"
    """The unit in which the run counts its work."""
    has_sequences: bool = True
    """Whether examples are tokenized, and `data.sequence_length` bounds them."""
    foreign_data_keys: tuple[str, ...] = IMAGE_KEYS
    """The keys of [data] that the task does not read, and that a spec must leave out."""
    pipeline_tag: str | None = "text-generation"
    """The model's use, as the Hugging Face hub names it."""
    loss_per: str = "token"
    """The unit of the loss, as in "nats per token"."""
    accuracy_name: str = "exact match"
    """What the result and the page call `Score.accuracy`, if an evaluation has one."""
    accuracy_meaning: str = "answers that the model gives word for word"
    """Explains the accuracy to users, by completing the phrase "the share of the ..."."""
    is_steered: bool = True
    """Whether the node may scale batch and rates, decay them, and average the merged models."""
    directions_agree: bool = True
    """Whether honest outer gradients on shared data point the same way."""
    rolls_out: bool = False
    """Whether every node generates, and learners step on the swarm's episodes instead of data.
    They then wait for each merge."""
    grace_least_s: float = 0.0
    """The shortest time for which a round waits for stragglers."""
    why_not_evaluated: str | None = None
    """The reason why no bootstrap peer can evaluate the model, or None if it can."""
    splits_chats: bool = False
    """Whether its encoder can split a long chat, as `data.long_rows = "split"` asks."""

    @property
    def has_held_out(self) -> bool:
        return not self.why_not_evaluated

    @property
    def generates_text(self) -> bool:
        return self.pipeline_tag == "text-generation"

    @property
    def packs_documents(self) -> bool:
        """Whether the task's examples are documents, which are joined and cut into windows."""
        return self.encoder is not None and not self.marks_answers

    @property
    def imitates_answers(self) -> bool:
        """Whether an example shows the one answer that the model is to give."""
        return self.marks_answers and self.num_sequences == 1

    @property
    def takes_pictures(self) -> bool:
        """Whether examples have pictures, which the model's frozen tower encodes."""
        return self.pipeline_tag == "image-text-to-text"

    @property
    def classifies_images(self) -> bool:
        return self.pipeline_tag == "image-classification"


@dataclass(frozen=True, slots=True, kw_only=True)
class TaskDefinition:
    """Declares one task: its rows, keys, rates, validation and class.

    To vary a built-in task, pass its definition to `dataclasses.replace`.
    """

    task_class: str
    """The "module:name" of the task's subclass of `tasks.base.Task`. Only processes that hold a
    model import it."""
    rows: RowShape | None
    """What `new` and `train` look for in the columns of a table. None if nodes read no data; the
    key `task` cannot name such a task."""
    traits: TaskTraits
    shard_writer: str = "data.sharding.shards:write_shards"
    """The "module:name" of the function that stores the examples of `traits.encoder`. The task's
    class reads what it writes."""
    own_keys: tuple[str, ...] = ()
    """The keys of the standard tables that are made for this task, such as "inner.dpo_beta". A task
    that does not list such a key refuses it."""
    options: type[Section] = Section
    """Declares the task's keys in the table [task_options], each with a default.
    `RunSpec.options_as` reads them."""
    recipe: Callable[[_RunSpec], Mapping[str, Any]] = lambda _draft: {}
    """Returns defaults for a draft, as `table.key`. They replace those of the model's recipe, but
    not what `recipes/current.py` then sets for an adapter or a strategy."""
    validate: Callable[[_RunSpec], None] = lambda _spec: None
    """Raises ValueError, with a message for the owner, if the task cannot train a spec."""

    def __post_init__(self) -> None:
        for key, field in self.options.model_fields.items():
            if field.is_required():
                raise ValueError(f"task_options.{key} needs a default")

    @property
    def builder(self) -> Builder:
        """The builder of the task's runs. It follows from the model's use, which the traits say."""
        if self.traits.classifies_images:
            return "image classifier"
        return "vision-language model" if self.traits.takes_pictures else "language model"

    @property
    def foreign_keys(self) -> list[str]:
        """The keys of the standard tables that this task refuses, as `table.key`."""
        keys = [f"data.{key}" for key in self.traits.foreign_data_keys]
        for name in TASK_DEFINITIONS:
            keys += task_definition(name).own_keys
        return [key for key in dict.fromkeys(keys) if key not in self.own_keys]

    def read_options(self, values: Mapping[str, Any]) -> Section:
        """Returns the table [task_options] with its defaults. Raises ValueError."""
        known = self.options.model_fields
        for key in values:
            if key not in known:
                has = f"has the keys {', '.join(known)}" if known else "has no keys in this table"
                raise ValueError(f"unknown key {json.dumps(key[:60])}; the run's task {has}")
        # Strict mode accepts a list in place of a tuple only when it validates JSON.
        return self.options.model_validate_json(json.dumps(values))


@cache
def task_definition(name: str) -> TaskDefinition:
    """Returns the definition of a built-in task, or of "PACKAGE:NAME". Raises ValueError."""
    TASK_DEFINITIONS.checked(name)
    try:
        definition = TASK_DEFINITIONS[name]
    except Exception as error:  # A package's module can fail in any way.
        raise ValueError(
            f"the task {name} is installed, but cannot be imported: {one_line(error)}"
        ) from error
    if not isinstance(definition, TaskDefinition):
        raise ValueError(
            f"the entry point of the task {name} must name a TaskDefinition, "
            f"got {type(definition).__name__}"
        )
    return definition


def data_task_names() -> list[str]:
    """Returns the built-in values of the key `task`. [rl] and `model.module` select the others."""
    return [name for name in TASK_DEFINITIONS if task_definition(name).rows]


def tasks_with_key(key: str) -> list[str]:
    """Returns the built-in tasks that have `table.key` among their own keys."""
    return [name for name in TASK_DEFINITIONS if key in task_definition(name).own_keys]


def checked_data_task(name: str) -> str:
    """Returns `name` if it is a valid value of the key `task`, and otherwise raises ValueError."""
    may_exist = name in TASK_DEFINITIONS or TASK_DEFINITIONS.is_extension(name)
    if may_exist and task_definition(name).rows:
        return name
    raise ValueError(
        f"expected one of {', '.join(data_task_names())}, or an installed extension as "
        f"PACKAGE:NAME, got {json.dumps(name[:60])}"
    )


def task_traits(name: str | None) -> TaskTraits:
    """Returns the traits of the named task, or those of `text` if the name is unknown."""
    try:
        return task_definition(name or "text").traits
    except ValueError:  # Validating the spec reports it.
        return task_definition("text").traits


def _checked_task(name: str) -> str:
    task_definition(name)
    return name


def _list_data_tasks(schema: dict[str, Any]) -> None:
    schema["examples"] = data_task_names()


KnownTaskName = Annotated[str, AfterValidator(_checked_task)]
"""The type of a manifest's task."""

DataTaskName = Annotated[
    str, AfterValidator(checked_data_task), Field(json_schema_extra=_list_data_tasks)
]
"""The type of the key `task`."""
