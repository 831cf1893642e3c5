"""The parts of the status that concern the whole run.

Any peer may show the run's progress, who is admitted, the owner's orders, the learning rates, and
the defences against faulty members. `Overview` and the classes in it belong to the bootstrap peer,
the owner's peer that evaluates the merged model.

`view.py` has the conventions. A `Metric` exports a field to Prometheus, and a `Figure` shows it to
people; `figures.py` explains their arguments.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Annotated

from p2pdiloco_daemon.status.figures import Figure, Metric, Private


@dataclass(frozen=True, slots=True, kw_only=True)
class Completion:
    """The run's progress. A token counts once it has gone into every fragment."""

    tokens_merged: Annotated[int, Metric("run_tokens_merged", "Tokens in every fragment.")]
    end_tokens: Annotated[int | None, Metric("run_end_tokens", "Tokens at which the run ends.")]
    percent: float | None
    tokens_per_s: Annotated[
        float | None, Metric("run_merged_tokens_per_second", "Speed that gives the time left.")
    ]
    """This is the sum of the members' speeds, and None until those are measured."""
    left_s: Annotated[float | None, Metric("run_left_seconds", "Time left at that speed.")]
    words: str
    """The progress in words, with the reason if a number is unknown."""
    export_command: str | None = None
    """The command that exports the model, once the run is finished."""
    is_final: bool = False
    """Whether the node has finished with a model that is saved, and confirmed by another node."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Deadline:
    """The time of `train --until`, by which the model is to be exported. Only the owner has it."""

    due_at: float
    """Unix seconds."""
    words: str
    """The deadline in words, with the part of the run that it leaves."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Access:
    """Who may use the run, and which requests this node has refused."""

    members_only: Annotated[bool, Metric("members_only", "Whether only members are served.")] = True
    words: str = "Members only: peers serve nobody without an invite."
    addresses: Sequence[str] = ()
    """This node's addresses, for a newcomer's `join --via`."""
    join_command: str | None = None
    """The command with which a newcomer who has an invite joins through this node."""
    join_audience: str | None = None
    """Who can reach this node with that command."""
    refusals: Annotated[
        Mapping[str, int],
        Metric("admission_refusals_total", "Requests refused for lack of membership.", ["reason"]),
    ] = field(default_factory=dict)


@dataclass(frozen=True, slots=True, kw_only=True)
class Order:
    number: int
    issued_at: int
    """Unix seconds, by the owner's clock."""
    kind: str
    words: str


@dataclass(frozen=True, slots=True, kw_only=True)
class LearningRates:
    """The learning rates in force.

    The inner ones are peak values, which the run's schedule scales. They are None for a script,
    which sets its own.
    """

    inner: Annotated[
        float | None,
        Metric("inner_learning_rate", "Peak learning rate of AdamW."),
        Figure("Inner learning rate", "g", "rates", "(peak)"),
    ]
    muon: Annotated[
        float | None,
        Metric("muon_learning_rate", "Peak learning rate of Muon."),
        Figure("Muon learning rate", "g", "rates", "(peak)"),
    ]
    outer: Annotated[
        float,
        Metric("outer_learning_rate", "Learning rate of the outer step."),
        Figure("Outer learning rate", "g", "rates"),
    ]
    source: Annotated[str, Figure("Set by", "text", "rates")]


@dataclass(frozen=True, slots=True, kw_only=True)
class FlaggedMember:
    """A member that is flagged as faulty, and left out of the merges."""

    peer: str
    is_self: bool
    reason: str
    num_accusers: int
    proof: str | None
    """The digest of a false merge record that the member has signed, if there is one."""
    words: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Defences:
    named: Sequence[FlaggedMember] = ()
    audits: Annotated[
        Mapping[str, int], Metric("audits_total", "Merges audited by this node.", ["outcome"])
    ] = field(default_factory=dict)
    """By outcome: "right", "false", or "failed" if the merge could not be recomputed."""
    words: str


@dataclass(frozen=True, slots=True, kw_only=True)
class LossJump:
    """A held-out loss far above that of the state to which `rollback --best` would go."""

    loss: float | None
    """None if it is not finite."""
    kept_version: int
    kept_loss: float


@dataclass(frozen=True, slots=True)
class Answer:
    text: str
    is_cut: bool
    """Whether a limit on tokens or time has cut the answer short."""


@dataclass(frozen=True, slots=True)
class Sample:
    """A prompt, with the likeliest answers of the base model and of the final model.

    All of it is untrusted text.
    """

    prompt: str
    before: Answer
    after: Answer
    earlier: Answer | None = None
    """The answer of an earlier model that is exported in place of the final one."""


@dataclass(frozen=True, slots=True, kw_only=True)
class GeneralResult:
    """How the base and the exported model do on everyday chats that are not from the run's data."""

    sample: Annotated[Sample, Private()]
    words: str
    loss_before: float | None = None
    loss: float | None = None
    """The loss of each answer's first token, in nats."""
    num_chats: int | None = None
    warning: str | None = None
    """Says that the loss has clearly risen."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ResultSummary:
    """The scores of the model that the owner has chosen, which every member gets.

    A run on the members' own data has no common scores, and neither has one that is not evaluated.
    """

    measure: str | None = None
    """What `before` and `after` are, such as "held-out loss" or "held-out reward"."""
    before: Annotated[
        float | None,
        Figure("Before training", ".3f", "headline", "{measure}", optional=True),
    ] = None
    after: Annotated[
        float | None,
        Figure(
            "After training", ".3f", "headline", "{measure}", sample="num_examples", optional=True
        ),
    ] = None
    accuracy_before: float | None = None
    accuracy: Annotated[
        float | None,
        Figure(
            "Held-out accuracy",
            "percent",
            "headline",
            "{accuracy_before:percent} before training",
            optional=True,
        ),
    ] = None
    num_examples: int | None = None
    comparison: str | None = None
    """The scores of the base and of the final model, in words."""
    earlier_model: str | None = None
    """Says which model is chosen, if that is not the final one."""
    general: GeneralResult | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Evaluation:
    """The bootstrap peer's evaluations of the merged model. Losses are in nats per token."""

    loss: Annotated[
        float | None,
        Metric("run_held_out_loss_per_token", "Held-out loss of the merged model."),
        Figure(
            "Held-out loss",
            ".3f",
            "headline",
            "at {curve:last_step} tokens",
            "not measured",
            sample="num_examples",
            unless=("learning",),
            optional="for scripts",
            replaced_by="loss_change",
        ),
    ] = None
    loss_change: Annotated[
        float | None,
        Figure(
            "Held-out loss",
            "change",
            "headline",
            "than before training",
            sample="num_examples",
            optional=True,
        ),
    ] = None
    """The last point of `change_curve`, until the run has its result."""
    accuracy: Annotated[
        float | None,
        Metric("run_held_out_accuracy_ratio", "Held-out accuracy of the merged model."),
        Figure(
            "Held-out accuracy",
            "percent",
            "headline",
            "at {accuracy_curve:last_step} tokens",
            sample="num_examples",
            optional=True,
        ),
    ] = None
    base_loss: Annotated[
        float | None,
        Metric("run_base_held_out_loss_per_token", "Held-out loss before training."),
        Figure(
            "Before training",
            ".3f",
            "headline",
            "held-out loss",
            optional=True,
            sample="num_examples",
            replaced_by="loss_change",
        ),
    ] = None
    best_loss: Annotated[
        float | None,
        Metric("run_best_held_out_loss_per_token", "Held-out loss of the best model kept."),
        Figure(
            "Best model",
            ".3f",
            "headline",
            "at {best_tokens:count} tokens",
            "none kept",
            sample="num_examples",
            unless=("learning",),
            optional="for scripts",
            replaced_by="loss_change",
        ),
    ] = None
    reward: Annotated[
        float | None,
        Metric("run_held_out_reward", "Held-out reward of the merged model."),
        Figure(
            "Held-out reward",
            ".3f",
            "headline",
            "at {reward_curve:last_step} tokens",
            sample="num_examples",
            optional=True,
        ),
    ] = None
    """An RL run has this, `best_reward` and `reward_curve` in place of the losses."""
    best_reward: Annotated[
        float | None,
        Metric("run_best_held_out_reward", "Held-out reward of the best model kept."),
        Figure(
            "Best reward",
            ".3f",
            "headline",
            "at {best_tokens:count} tokens",
            optional=True,
            sample="num_examples",
        ),
    ] = None
    reward_curve: Sequence[tuple[int, float]] = ()
    """(tokens merged, reward), from the model before training on."""
    best_tokens: int | None = None
    curve: Sequence[tuple[int, float]] = ()
    """(tokens merged, loss)."""
    change_curve: Sequence[tuple[int, float]] = ()
    """(tokens merged, loss minus the base's on the same examples). It is set only for a `curve`
    of so few examples that its level says little."""
    accuracy_curve: Sequence[tuple[int, float]] = ()
    """(tokens merged, accuracy)."""
    num_examples: int | None = None
    """The examples behind the losses and the accuracy, if the task counts them. Until the final
    result, they are those of the curves."""
    curve_num_examples: int | None = None
    """The examples behind each point of the curves."""
    curve_sample_share: float = 1.0
    """The share of the standard sample that the curves cover, which is below 1 in a short run."""
    schedule: str | None = None
    """Why an evaluation is running now, or why none is."""
    problem: Annotated[str | None, Private()] = None
    """Why the model is not being evaluated."""
    scorer: str | None = None
    """What the learner on this machine does for evaluation, if there is one."""
    precisions: Sequence[str] = ()
    """The precisions in which the curve's points were evaluated. Points of different precisions are
    not comparable, and this section's losses are in the last precision."""
    jump: LossJump | None = None
    comparison: str | None = None
    """The losses before and after training, in words. It is set at the end."""
    earlier_model: str | None = None
    """Says which model is exported, if that is not the final one."""
    samples: Annotated[Sequence[Sample], Private()] = ()
    comparison_problem: Annotated[str | None, Private()] = None
    """Why the loss before training or the samples are missing."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Account:
    """The contribution and the stage of one member, present or past."""

    peer: str
    name: str
    invite_name: str | None = None
    tokens_merged: int = 0
    last_seen_s: float | None = None
    is_revoked: bool = False
    is_joining: bool = False
    """Whether the member is connected, but sends no heartbeats yet."""
    stage: str | None = None
    """What the member is doing, by its own report."""
    download: str | None = None
    """The progress of its download, in words."""
    work: str | None = None
    """The progress of its load of the model, or of its result, in words."""
    obstacle: str | None = None
    """What holds it up, by its last report."""
    advice: str | None = None
    """What the owner can do about the obstacle."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SavedModel:
    """The folder into which `train` has exported the run's model."""

    folder: str
    """Its absolute path."""
    hints: Sequence[str] = ()
    """Lines that say what the model needs, and how to try it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class OllamaStep:
    """How a member gets the run's model into Ollama."""

    command: str
    """The command that does it, or after `join --ollama` the one that chats with the model."""
    is_automatic: bool
    """Whether `join` does it, as it was asked to."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Overview:
    """What only the owner's node knows of the run."""

    has_learner: bool = False
    """Whether the node trains too. Without a learner, `learner` and `tokens` are null."""
    evaluation: Evaluation = field(default_factory=Evaluation)
    saved_model: SavedModel | None = None
    """The model is saved before the final evaluation, after which an earlier one may replace it."""
    training_loss: Annotated[
        float | None,
        Figure(
            "Training loss here",
            ".3f",
            note="at {training_curve:last_step} tokens",
            optional=True,
        ),
    ] = None
    """The last point of `training_curve`."""
    training_curve: Sequence[tuple[int, float]] = ()
    """The points (tokens merged, this node's mean training loss since the previous point)."""
    processed_tokens_per_s: Annotated[
        float | None,
        Metric("run_processed_tokens_per_second", "Speed of all members, prompts included."),
        Figure("Processed by all members", note="tokens per second, with prompts", optional=True),
    ] = None
    """None in an RL run, and if the members bring their own chats."""
    tokens_per_s: Annotated[
        float | None,
        Metric("run_tokens_per_second", "Sum of the live members' speeds, in target tokens."),
        Figure("Tokens per second", "count", "headline", "of all members", unless=("result",)),
    ] = None
    speed_up: Annotated[
        float | None,
        Figure("Speed-up", "speed_up", "headline", "expected, over the fastest", optional=True),
    ] = None
    """The same forecast as a member's `plan.speed_up`."""
    accounts: Sequence[Account] = ()
    """Sorted by `tokens_merged`, the largest first."""
    num_accounts: int = 0
    """The number of accounts, including those that are not listed."""
    refused_newcomers: Sequence[str] = ()
    """A sentence for each expired or revoked invite with which somebody has tried to join."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ResultRow:
    """One member's scores before training and with the final model, by its own report."""

    member: str
    """The member's name. The member may have chosen it, so it is untrusted text."""
    words: str
    """The row without `member`."""
    loss_before: float | None = None
    loss: float | None = None
    accuracy_before: float | None = None
    accuracy: float | None = None
    num_examples: int | None = None
    note: str = ""
    """What limits the meaning of the scores, or why there are none."""
    warning: str | None = None
    """Says that the member's data was hardly learnt, or that its loss was clearly lower earlier."""
