"""The status sections about the learner and the rollout worker. Import them from `view`.

`Learning`, `Dispatching` and `Episode` exist only in an RL run. There, one node dispatches the
rollouts of a step, and then gives each learner a *share* of the episodes to train on.

A `Metric` exports a field to Prometheus, and a `Figure` shows it to people; `figures.py` explains
their arguments.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Annotated, Self

from p2pdiloco_daemon.status.figures import Figure, Metric, Private

EPISODES_MAX = 8
"""The most episodes in the status. It is small because the status is sent once a second."""


class LearnerState(StrEnum):
    """The state of the learner process."""

    STARTING = "starting"
    WAITING = "waiting"
    """The learner runs, but takes no step until it has received every fragment."""
    TRAINING = "training"
    IDLE = "idle"
    """The learner has processed all its rollouts and waits for more."""
    PAUSED = "paused"
    RESTARTING = "restarting"
    STOPPED = "stopped"
    DETACHED = "detached"
    """The node has no learner of its own, and no script is attached to it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Fit:
    """The learner's compute settings on this machine."""

    precision: str
    micro_batch_size: Annotated[int, Metric("micro_batch_size", "Examples computed at once.")]
    gradient_checkpointing: Annotated[bool, Metric("gradient_checkpointing", "Whether it is on.")]
    offloads_activations: Annotated[
        bool, Metric("activation_offloading", "Whether checkpointed activations wait in RAM.")
    ] = False
    num_streamed_layers: Annotated[
        int, Metric("streamed_layers", "Frozen layers that are copied from RAM for each use.")
    ] = 0
    reason: str
    words: Annotated[str, Figure("Computes in", "text", "setup", "({reason})")]


@dataclass(kw_only=True)
class Learner:
    state: Annotated[LearnerState, Figure("Learner", "text", note="on {device}")] = (
        LearnerState.STARTING
    )
    step: Annotated[
        int,
        Metric("inner_steps_total", "Inner steps taken."),
        Metric("inner_step", "The learner's step; a restart takes it back to its last save."),
    ] = 0
    held_out_loss_per_token: Annotated[
        float | None,
        Metric("held_out_loss_per_token", "Held-out loss, nats per token."),
        Figure(
            "Held-out loss here",
            ".3f",
            note="nats per token, at step {held_out_per_token_curve:last_step}",
            fallback="nats per token",
            sample="held_out_examples",
            unless=("learning", "overview"),
            optional="for scripts",
        ),
    ] = None
    held_out_accuracy: Annotated[
        float | None,
        Metric("held_out_accuracy_ratio", "Share of held-out examples that are right."),
        Figure(
            "Held-out accuracy here",
            "percent",
            note="at step {held_out_accuracy_curve:last_step}",
            sample="held_out_examples",
            unless=("overview",),
            optional=True,
        ),
    ] = None
    processed_tokens_per_s: Annotated[
        float | None,
        Metric("processed_tokens_per_second", "Tokens processed per second, prompts included."),
        Figure("Processed here", note="tokens per second, with prompts", optional=True),
    ] = None
    """This speed is estimated from `tokens_per_s`, and is None in an RL run."""
    tokens_per_s: Annotated[
        float | None,
        Metric("tokens_per_second", "Target tokens trained on per second."),
        Figure(
            "Tokens per second",
            "count",
            "headline",
            "on this node, at {step_s:duration} per step",
            unless=("learning", "overview", "result"),
        ),
    ] = None
    step_s: Annotated[float | None, Metric("step_seconds", "Recent time per inner step.")] = None
    loss: Annotated[
        float | None,
        Metric("training_loss", "Nats per token."),
        Figure("Training loss", ".3f", unless=("overview",), optional="for scripts"),
    ] = None
    held_out_loss: Annotated[float | None, Metric("held_out_loss", "Nats per byte.")] = None
    held_out_examples: int | None = None
    """The number of examples on which this node evaluates its own model."""
    learning_rate: Annotated[
        float | None, Metric("step_learning_rate", "AdamW's rate in the last inner step.")
    ] = None
    fit: Fit | None = None
    device: str | None = None
    is_script: bool = False
    """Whether the steps are taken by an attached script."""
    num_parameters: Annotated[int | None, Figure("Parameters")] = None
    stall_share: Annotated[
        float,
        Metric(
            "stall_ratio", "Stall over stall plus compute time, both without their queued parts."
        ),
        Figure("Time stalled", "percent", warn_above=0.01),
    ] = 0.0
    compute_s: Annotated[float, Metric("compute_seconds_total", "Time in inner steps.")] = 0.0
    compute_queued_s: Annotated[
        float,
        Metric("compute_queued_seconds_total", "Compute time waiting for a CPU (Linux only)."),
    ] = 0.0
    stall_s: Annotated[float, Metric("stall_seconds_total", "Time between inner steps.")] = 0.0
    """A stall covers installs, snapshots, messages and checkpoints, but not evaluations."""
    stall_queued_s: Annotated[
        float, Metric("stall_queued_seconds_total", "Stall time waiting for a CPU (Linux only).")
    ] = 0.0
    evaluation_s: Annotated[
        float, Metric("learner_evaluation_seconds_total", "Time spent on evaluating any model.")
    ] = 0.0
    """Any time that is not in `compute_s`, `stall_s` or `evaluation_s` was spent waiting."""
    restarts: Annotated[
        int, Metric("learner_restarts_total", "Restarts of a dead learner."), Figure("Restarts")
    ] = 0
    last_error: Annotated[str | None, Figure("Last error", "text"), Private()] = None


@dataclass(kw_only=True)
class Learning:
    """The results of training on rollouts, which only an RL run has.

    On the bootstrap peer, they are the results of all members.
    """

    step: int | None = None
    """The step of the last processed share."""
    reward: Annotated[
        float | None,
        Metric("reward", "Mean reward of the last processed share."),
        Figure("Reward", ".3f", "headline", "step {step:count}", "no rollouts yet"),
    ] = None
    drift: Annotated[
        float | None,
        Metric("policy_drift", "Estimated divergence from the rollout policy, nats per token."),
        Figure("Policy drift", ".4f", "dispatching", "nats per token"),
    ] = None
    episodes: Annotated[int, Metric("episodes_total", "Episodes in all shares.")] = 0
    learnt_from: Annotated[
        int,
        Metric("episodes_learnt_total", "Episodes with an advantage: rewards vary in their group."),
        Figure("Episodes used", "count", "dispatching", "of {episodes:,}, {dropped:,} too old"),
    ] = 0
    dropped: Annotated[int, Metric("episodes_dropped_total", "Episodes that were too old.")] = 0
    failed: Annotated[
        int,
        Metric("episodes_failed_total", "Episodes whose environment gave no result."),
        Figure("Episodes failed", "count", "dispatching", "without a reward", warn_above=0),
    ] = 0
    scores: Annotated[
        Mapping[str, float | None],
        Metric("function_reward", "Mean of a reward function, before its weight.", ["function"]),
    ] = field(default_factory=dict)
    answer_tokens: Annotated[
        float | None, Metric("episode_tokens", "Mean generated tokens of an episode.")
    ] = None
    cut_share: Annotated[
        float | None, Metric("episodes_cut_ratio", "Share of the episodes that a limit has cut.")
    ] = None
    alike_share: Annotated[
        float | None, Metric("groups_alike_ratio", "Share of the groups with equal rewards.")
    ] = None
    steps_unlearnt: Annotated[
        int, Metric("steps_without_gradient", "Steps in a row that had nothing to learn from.")
    ] = 0
    curves: Mapping[str, Sequence[tuple[int, float]]] = field(default_factory=dict)
    """The curves of `scores`, `answer_tokens`, `cut_share` and `alike_share`. Their keys are the
    tags in TensorBoard, and their points are (step, value)."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DispatchedWorker:
    """What one rollout worker has delivered since this node started."""

    peer: str
    turns: int
    tokens: int
    token_share: float | None = None
    """Its share of the tokens that all listed workers have generated; None before the first."""
    cached_share: float | None
    """The share of prompt tokens served from its cache."""
    failures: int
    last_problem: Annotated[str | None, Private()] = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Dispatching:
    """The step whose rollouts this node dispatches; present only in an RL run."""

    step: int | None = None
    """None while another node dispatches."""
    phase: str = "waiting"
    """One of "waiting", "rolling out", "scoring" and "sharing"."""
    trajectories: Mapping[str, int] = field(default_factory=dict)
    """Trajectories by stage: "waiting", "generating", "acting", "ended", "given up"."""
    groups_waiting: int = 0
    """The number of groups that no learner has taken yet."""
    workers: Sequence[DispatchedWorker] = ()
    """Sorted by contribution, largest first."""


class RolloutState(StrEnum):
    """The state of the rollout worker."""

    STARTING = "starting"
    WAITING = "waiting"
    """The worker runs, but has no weights yet."""
    SERVING = "serving"
    RESTARTING = "restarting"


@dataclass(kw_only=True)
class Rollouts:
    """The rollout worker of a node that generates text."""

    state: RolloutState = RolloutState.STARTING
    served: Annotated[
        int,
        Metric("rollouts_served_total", "Completed answers, including turns of trajectories."),
        Figure("Answers given", "count", "rollouts", "{refused:count} refused"),
    ] = 0
    refused: Annotated[int, Metric("rollouts_refused_total", "Requests refused.")] = 0
    tokens: Annotated[int, Metric("rollout_tokens_total", "Tokens generated.")] = 0
    tokens_per_s: Annotated[
        float,
        Metric("rollout_tokens_per_second", "Tokens generated per second, over ten seconds."),
        Figure("Tokens per second", "count", "rollouts", "{tokens:count} generated"),
    ] = 0.0
    draft_acceptance: Annotated[
        float | None,
        Metric("rollout_draft_acceptance_ratio", "Share of drafted tokens that were confirmed."),
        Figure("Drafts confirmed", "percent", "rollouts", "of the drafted tokens"),
    ] = None
    running: Annotated[
        int,
        Metric("rollouts_running", "Requests being answered."),
        Figure("Active requests", "count", "rollouts", "{waiting:count} waiting"),
    ] = 0
    waiting: Annotated[int, Metric("rollouts_waiting", "Requests that wait.")] = 0
    policy_version: Annotated[
        int | None,
        Metric("rollout_policy_version", "Merges in the policy."),
        Figure("Policy version", "count", "rollouts", "merges in its weights"),
    ] = None
    is_merge_paused: bool = False
    """Whether a merge is waiting for answers to finish."""
    merges_paused_s: Annotated[
        float | None,
        Metric("merges_paused_seconds_total", "Time that merges have waited for answers."),
        Figure("Merges paused", "duration", "rollouts", "in all, for answers", optional=True),
    ] = None
    """This is None where merges never wait: if a core is free, and in an RL run."""
    restarts: Annotated[int, Metric("rollout_restarts_total", "Restarts of a dead worker.")] = 0
    last_error: Annotated[str | None, Private()] = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Turn:
    number: int
    """Turns count from 0. The middle turns of a long episode are left out."""
    prompt: str
    """The text that the policy has read since its last answer. Long texts lose their middle."""
    answer: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Episode:
    """One played trajectory of an RL run, as an example for the page."""

    step: int
    trajectory: int
    reward: float | None
    """None if the environment has failed."""
    is_cut: bool
    turns: Sequence[Turn]


@dataclass(frozen=True, slots=True, kw_only=True)
class ExpertLayer:
    name: str
    shares: Sequence[float]
    """Each expert's share of the router's choices, to three digits. Only an idle expert has 0."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Experts:
    """How evenly a mixture of experts has routed the tokens of this learner's recent steps."""

    imbalance: Annotated[
        float,
        Metric("expert_imbalance_ratio", "Busiest expert's load over an even load; 1 at best."),
        Figure("Busiest expert", "times", "experts", "an even load"),
    ]
    num_idle: Annotated[
        int,
        Metric("experts_idle", "Experts that got no token in the recent steps."),
        Figure("Idle experts", "count", "experts", "of {num_experts:count}", warn_above=0),
    ]
    num_experts: Annotated[int, Metric("experts", "Experts in all listed layers.")]
    steps: Annotated[int, Figure("Steps counted", "count", "experts", "up to step {step:count}")]
    step: int
    layers: Sequence[ExpertLayer]
    num_layers: int
    """The number of layers with experts. In a model with many experts, not all are listed."""

    @classmethod
    def of(
        cls, counts: Mapping[str, Sequence[int]], num_layers: int, step: int, steps: int
    ) -> Self:
        """Builds the section from each layer's token counts by expert.

        The counts cover the `steps` steps up to step `step`. There must be at least one layer, and
        each layer must have a token.
        """
        rows = counts.values()
        return cls(
            imbalance=max(max(row) * len(row) / sum(row) for row in rows),
            num_idle=sum(row.count(0) for row in rows),
            num_experts=sum(map(len, rows)),
            steps=steps,
            step=step,
            layers=[ExpertLayer(name=name, shares=_shares(row)) for name, row in counts.items()],
            num_layers=num_layers,
        )


def _shares(counts: Sequence[int]) -> list[float]:
    total = sum(counts)
    return [float(f"{count / total:.3g}") for count in counts]
