"""The facts about a kind of task that code outside `tasks/` needs.

`tasks.base.Task` has the parts that need torch. A daemon loads no model, so it asks
`RunSpec.traits` instead of testing which task a run has.
"""

from dataclasses import dataclass
from typing import Literal

from p2pdiloco.registry import TASKS
from p2pdiloco.spec.data import IMAGE_KEYS, TEXT_KEYS


@dataclass(frozen=True, slots=True, kw_only=True)
class TaskTraits:
    """The defaults are those of a causal language model that learns from data."""

    encoder: str | None = None
    """The "module:name" of the `data.examples.Encoder` that turns records into its examples."""
    marks_answers: bool = False
    """Whether examples stay whole and have a mask of targets. Else they are joined into windows."""
    num_sequences: int = 1
    """The sequences in one example, of up to `data.sequence_length` tokens each."""
    has_reference: bool = False
    """Whether the loss compares the model with the one that the run began with."""
    rate_divisor: int = 1
    """How many times lower the usual learning rate is than that of other fine-tuning."""
    unit: Literal["token", "image"] = "token"
    """The unit in which the run counts its work."""
    has_sequences: bool = True
    """Whether examples are tokenized, and `data.sequence_length` bounds them."""
    foreign_data_keys: tuple[str, ...] = IMAGE_KEYS
    """The keys of [data] that belong to other tasks."""
    pipeline_tag: str | None = "text-generation"
    """The model's use, as the Hugging Face hub names it."""
    loss_per: str = "token"
    """The loss is in nats per this."""
    accuracy_name: str = "exact match"
    """What the result and the page call `Score.accuracy`, if an evaluation has one."""
    accuracy_meaning: str = "answers that the model gives word for word"
    """Completes "the share of the"."""
    is_steered: bool = True
    """Whether the node may scale batch and rates, decay them, and average the merged models."""
    directions_agree: bool = True
    """Whether honest outer gradients on shared data point the same way."""
    may_send_zero: bool = False
    """Whether an honest outer gradient can be zero, so that every release accepts one."""
    rolls_out: bool = False
    """Whether every node generates, and learners step on the swarm's episodes instead of data.
    They then wait for each merge."""
    grace_least_s: float = 0.0
    """The shortest time for which a round waits for stragglers."""
    why_unscored: str | None = None
    """The reason why no bootstrap peer can compute a held-out loss, if there is one."""

    @property
    def has_held_out(self) -> bool:
        return not self.why_unscored

    @property
    def generates_text(self) -> bool:
        return self.pipeline_tag == "text-generation"

    @property
    def imitates_answers(self) -> bool:
        """Whether an example shows the one answer that the model is to give."""
        return self.marks_answers and self.num_sequences == 1

    @property
    def classifies_images(self) -> bool:
        return self.pipeline_tag == "image-classification"


TRAITS = {
    "text": TaskTraits(encoder="data.examples:TextEncoder"),
    "chat": TaskTraits(encoder="data.examples:ChatEncoder", marks_answers=True),
    "pairs": TaskTraits(
        encoder="data.pairs:PairEncoder",
        marks_answers=True,
        num_sequences=2,
        has_reference=True,
        loss_per="pair",
        accuracy_name="preference accuracy",
        accuracy_meaning="pairs in which the chosen answer has gained on the rejected one",
        rate_divisor=10,  # the ratio of TRL's rates for adapters
        directions_agree=False,  # as for a classifier
    ),
    "images": TaskTraits(
        unit="image",
        has_sequences=False,
        foreign_data_keys=TEXT_KEYS,
        pipeline_tag="image-classification",
        loss_per="image",
        accuracy_name="accuracy",
        accuracy_meaning="examples that get the right class",
        directions_agree=False,  # a fitted classifier follows the few images that it gets wrong
    ),
    "rl": TaskTraits(
        is_steered=False,
        may_send_zero=True,  # all rollouts may have the same reward
        rolls_out=True,
        grace_least_s=2.0,  # learners are idle, and rollouts take longer
        why_unscored="an RL run has no held-out loss; the members' pages show the reward",
    ),
    "script": TaskTraits(
        pipeline_tag=None,
        is_steered=False,
        may_send_zero=True,  # the data may not reach some layers
        why_unscored="only the members' scripts can run the model",
    ),
}
"""By a task's data format, or by its name if it reads no data."""


def task_traits(name: str | None) -> TaskTraits:
    """Returns the traits of the task that a user has named; of text if there is no such task."""
    known = name if name in TASKS else "text"
    return TRAITS[TASKS[known].data_format or known]
