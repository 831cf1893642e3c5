"""The status section that shows an adaptive run's plan on this node, and the reasons for it."""

from dataclasses import dataclass
from typing import Annotated, Self

from p2pdiloco.planning.adaptive import RoundPlan
from p2pdiloco.planning.gossip import MixPlan
from p2pdiloco_daemon.status.figures import Figure, Metric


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
