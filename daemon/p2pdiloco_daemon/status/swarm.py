"""The status sections about members, fragments, rounds and their plan. Import them from `view`."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Annotated, Self

from p2pdiloco.pacing.pacer import Latency, NextSync
from p2pdiloco.planning.adaptive import RoundPlan
from p2pdiloco.planning.gossip import MixPlan
from p2pdiloco_daemon.status.figures import Figure, Metric


class FragmentSync(StrEnum):
    """How this node's copy of a fragment compares with the newest known version."""

    IN_SYNC = "in_sync"
    BEHIND = "behind"
    DIVERGED = "diverged"
    """The local state does not match the lineage at this version, and is being fetched again."""
    FETCHING = "fetching"
    EMPTY = "empty"


@dataclass(frozen=True, slots=True, kw_only=True)
class Round:
    """One finished or abandoned merge of one fragment."""

    fragment: int
    version: int
    """The version that the round made, or would have made."""
    term: int
    attempt: int
    synchronizer: str
    contributors: Sequence[str]
    outcome: str
    """One word, for example "merged", "abandoned", "superseded"."""
    reason: str
    """A sentence on why the round ended as it did."""
    seconds_ago: float
    duration_s: float | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Fragment:
    """This node's copy of one fragment."""

    index: int
    version: Annotated[int, Metric("fragment_version", "Version of the fragment held here.")]
    head_version: Annotated[int, Metric("fragment_head_version", "Newest version in the swarm.")]
    state: FragmentSync
    num_values: int
    digest: str | None = None
    """The first characters of the state's digest, which is equal on all nodes with this version. It
    is None while no state is held, and for a moment whenever the version changes."""
    record_digest: str | None = None
    """Digest of the merge record that made this version; None for version 0."""
    local_steps: int = 0
    """Inner steps since this fragment was last overwritten."""
    merged_tokens: int = 0
    """The tokens of all merges that led to this version: the sum of all `tokens.merged`."""
    damaged_times: Annotated[int, Metric("fragment_damaged_total", "Memory corruptions found.")] = 0
    mended_s_ago: float | None = None
    """The seconds since a damaged or diverged copy was last replaced."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Member:
    """A node of the run, as this node sees it."""

    peer: str
    name: str
    """The name that the member has chosen. It is untrusted text."""
    is_self: bool = False
    alive: bool = True
    has_left: bool = False
    """Whether the member has said goodbye, to pause or for good."""
    ready: bool = True
    """Whether the member holds every fragment, and can take part in a round."""
    is_loading: bool = False
    """Whether the member still fetches or loads the model, and so adds nothing to the speed."""
    versions_behind: int | None = None
    step_s: float | None = None
    tokens_per_s: float | None = None
    """The member's speed in target tokens."""
    processed_tokens_per_s: float | None = None
    """The speed including the prompts, or None if this peer cannot know their share."""
    last_heard_s: float | None = None
    """The time since the member was last heard, which is 0 for this node."""
    is_synchronizer: bool = False
    invite_name: str | None = None
    """The owner's name for the invite that admitted the member, or else the start of its id."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Pacing:
    """When this node wants its merges, and the measurements behind that."""

    policy: str
    sentence: str
    """Says which fragment is merged next, and why that merge is ready or deferred."""
    pressure: Mapping[str, float] = field(default_factory=dict)
    """The load by source ("link", "serving", "checkpoint", "owner"), from 0 to 1."""
    fragments: Sequence[NextSync] = ()
    target_s: float | None = None
    """The latency target of an answer served here; None while nothing is served here."""
    per_token: bool = False
    """Whether the target and the bounds are seconds per token of the node's own completions."""
    quiet: Latency | None = None
    """The bound on latency with no transfer or merge in flight."""
    syncing: Latency | None = None
    """The bound on latency during a transfer or merge."""
    answers_total: int = 0
    relearned: int = 0
    """How often the latency model was reset, because the machine's behaviour had changed."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """How often this node merges and how much it sends, as the core has planned it."""

    inner_steps: Annotated[
        int,
        Metric("plan_inner_steps", "H: steps between two merges of a fragment."),
        Figure("Steps per merge", "count", "plan", "(H, or {period_s:duration}; {period_reason})"),
    ]
    period_s: float
    period_reason: str
    overlap_steps: Annotated[
        int,
        Metric("plan_overlap_steps", "tau: steps that a merge overlaps."),
        Figure(
            "Steps in flight",
            "count",
            "plan",
            note="(tau; a merge takes {sync_s:duration}, and the swarm's step {pace_s:duration})",
            fallback="(tau; no merge is measured yet)",
        ),
    ]
    sync_s: Annotated[float | None, Metric("sync_seconds", "Usual time from round to merge.")]
    pace_s: float
    """The median step time, weighted by throughput."""
    grace_s: Annotated[
        float | None,
        Metric("plan_grace_seconds", "How long a round waits for a silent member."),
        Figure(
            "Grace window",
            "duration",
            "plan",
            "(until all answer: up to two of the swarm's updates and a margin)",
        ),
    ]
    density: Annotated[
        float | None,
        Metric("plan_density_ratio", "Share of the values in this node's contributions."),
        Figure("Values sent", "percent", "plan", "({density_reason})"),
    ]
    density_reason: str
    batch_factor: Annotated[
        int | None,
        Metric("plan_batch_factor", "Steps in one update."),
        Figure("Batch factor", "count", "plan", "(one update counts as this many steps)"),
    ] = None
    rate_factor: Annotated[
        float | None,
        Metric("plan_rate_factor", "Factor on the inner learning rates, before the decay."),
        Figure("Rate factor", "times", "plan", "(follows the batch and the number of members)"),
    ] = None
    """This and `batch_factor` are None unless the run scales its settings."""
    member_factor: Annotated[
        float | None,
        Metric("plan_member_factor", "Further factor on this member's rates, for its own data."),
        Figure("Own rate", "times", "plan", "(higher if this member is slow or has more to learn)"),
    ] = None
    """None unless members have their own data, and the run scales its settings."""
    decay: Annotated[
        float | None,
        Metric("plan_decay_ratio", "Share of the inner learning rates that the decay leaves."),
        Figure("Rate after decay", "percent", "plan", "(of the peak; falls to zero at the end)"),
    ] = None
    """None unless the rates decay towards an end."""
    speed_up: Annotated[
        float | None,
        Metric("plan_speed_up", "Forecast of the speed-up over the fastest member alone."),
        Figure("Expected speed-up", "speed_up", "plan", "(of those here, over the fastest alone)"),
    ] = None
    """None with fewer than two learners, and in runs without a forecast."""
    offers: Annotated[str | None, Figure("This learner offers", "text", "plan")]
    """Which of its work this learner contributes to a round."""

    @classmethod
    def of(
        cls, plan: RoundPlan, step_s: float, *, scales: bool = False, decay: float | None = None
    ) -> Self:
        """Builds the section.

        `step_s` is the time of one update on this node, and `scales` says whether the run scales
        its batch and learning rates.
        """
        if plan.stride > 1:
            offers = f"its work in one of {plan.stride} rounds, because its uplink is slow"
        elif step_s > plan.slow_step_s:
            offers = "its last finished step, because it is slower than the swarm"
        else:
            offers = "its work at the end of the current step"
        gossips = isinstance(plan, MixPlan)
        return cls(
            batch_factor=plan.batch_factor if scales else None,
            rate_factor=plan.rate_factor if scales else None,
            decay=decay,
            inner_steps=plan.times.inner_steps,
            period_s=plan.period_s,
            period_reason=plan.period_reason,
            overlap_steps=plan.times.overlap_steps,
            sync_s=plan.sync_s or None,
            pace_s=plan.pace_s,
            grace_s=None if gossips else plan.grace_s,
            density=plan.density,
            density_reason=plan.density_reason,
            offers=None if gossips else offers,
        )
