"""Estimates on which uplinks a few identical members beat a single one, and by how much."""

import statistics
from collections.abc import Sequence
from functools import partial

from pydantic import BaseModel

from p2pdiloco.planning.gain import GainEstimate, effective_members_of
from p2pdiloco.planning.link_budget import merge_density
from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.owner.preflight.merge_costs import (
    MEMBERS,
    UPLINKS_MBIT,
    merge_costs,
    plan_for,
    uplinks_of,
)
from p2pdiloco_daemon.owner.preflight.pace import Pace, pace_of

UPLINKS_TRIED_MBIT = (1, 2, 5, 10, 20, 50, 100, 200, 500, 1000)
MEMBERS_TRIED = (2, 4, 8)
CARD_PARAMETER_TOKENS_PER_S = 1e13
"""An assumed gaming GPU trains a model of 135 M parameters on about 75,000 tokens per second."""
CARD_STEP_MIN_S = 0.02
"""Launching the kernels of a step takes about this long, however small they are."""
PIXELS_PER_TOKEN = 16 * 16
"""The pixels that count as one token: a ViT's patch. Convolutional models take about as much work
per parameter and pixel."""


class Forecast(BaseModel):
    """The predicted duration and speed-ups of a run, for a swarm with `num_members`."""

    num_members: int
    run_s: float
    speed_ups: dict[int, float]
    """The speed-up for each uplink in Mbit/s. It is the time that one member alone takes to reach
    the swarm's loss, divided by the swarm's time."""


class Prospect(BaseModel):
    """Predicts whether a group of identical members finishes a run sooner than one of them alone.

    Only a run with an end has prospects. Those in a report assume a group of `MEMBERS`.
    """

    members: str
    """The kind of the members, such as "GPUs like this one"."""
    run_s: float
    uplink_mbit_min: int | None
    """The lowest of `UPLINKS_TRIED_MBIT` on which the group is likely to gain, if there is one."""
    shortfall: str | None
    """Why the group is unlikely to gain on the slowest typical uplink, or None if it would gain."""
    alone_s: float = 0.0
    """The duration of the run with one member alone."""
    forecasts: list[Forecast] = []

    @property
    def label(self) -> str:
        """The kind of members for text output. `members` keeps its released wording for JSON."""
        return self.members.replace("gaming cards", "gaming GPUs")


def card_step_s(num_parameters: int, num_tokens: float, overhead_s: float = 0.0) -> float:
    """Estimates a gaming GPU's time for a step that passes `num_tokens` through the model."""
    work_s = num_parameters * num_tokens / CARD_PARAMETER_TOKENS_PER_S
    return max(CARD_STEP_MIN_S, overhead_s + work_s)


def card_overhead_s(spec: RunSpec) -> float:
    """Returns a gaming GPU's fixed cost of an update, or 0 if the run's batch ignores that cost."""
    return CARD_STEP_MIN_S if spec.inner.critical_steps else 0.0


def estimate_for(
    spec: RunSpec,
    steps_s: Sequence[float],
    mbit: float | Sequence[float],
    run_s: float,
    least_steps: int = 1,
    shares_cores: bool = False,
) -> GainEstimate:
    """Estimates the gain of members with these step times, by the plan that they would make."""
    assert spec.genesis
    uplink = statistics.median_high(uplinks_of(mbit, len(steps_s)))
    density = None
    if spec.rounds.has_forecast or (spec.features.budgets_cpu and spec.sync.wire == "sparse"):
        plan = plan_for(spec, steps_s, mbit, run_s, least_steps, shares_cores=shares_cores)
        period_s = plan.period_s
        density = plan.density if spec.rounds.has_forecast else None
    else:
        uplink_mbit = round(8e-6 * uplink)
        [cost] = merge_costs(spec, min(steps_s), run_s, [uplink_mbit], least_steps)
        period_s = max(spec.sync.inner_steps, cost.inner_steps_min) * min(steps_s)
        period_s /= spec.inner.batch_steps
    return GainEstimate(
        period_s=period_s,
        num_merges=run_s / period_s,
        num_values=spec.genesis.num_parameters,
        uplink=uplink,
        fastest_share=1 / sum(min(steps_s) / each for each in steps_s),
        merge_density=density and merge_density(density, len(steps_s)),
        divides_batch=spec.inner.batch_steps > 1,
        keeps_fast_pace=spec.features.keeps_fast_pace,
        effective_members=effective_members_of([1 / each for each in steps_s]),
    )


def _estimate(spec: RunSpec, num_members: int, pace: Pace, mbit: float) -> GainEstimate:
    return estimate_for(spec, [pace.step_s] * num_members, mbit, pace.run_s, pace.least_steps)


def _forecast(spec: RunSpec, num_members: int, pace: Pace) -> Forecast:
    speed_ups = {
        mbit: _estimate(spec, num_members, pace, mbit).speed_up or 0.0 for mbit in UPLINKS_MBIT
    }
    return Forecast(num_members=num_members, run_s=pace.run_s, speed_ups=speed_ups)


def prospect_of(
    spec: RunSpec,
    members: str,
    step_s: float,
    step_tokens: float,
    num_members: int = MEMBERS,
    overhead_s: float = 0.0,
) -> Prospect:
    """Returns the prospect of a group of identical members.

    `members` names their kind. `step_s`, `step_tokens` and `overhead_s` are as in `pace_of`.
    """
    pace_for = partial(pace_of, spec, step_s, overhead_s, step_tokens)
    pace = pace_for(num_members)
    estimates = {mbit: _estimate(spec, num_members, pace, mbit) for mbit in UPLINKS_TRIED_MBIT}
    sufficient_uplinks = (mbit for mbit, estimate in estimates.items() if not estimate.is_poor)
    sizes = MEMBERS_TRIED if spec.rounds.has_forecast else ()
    typical = estimates[UPLINKS_MBIT[0]]
    return Prospect(
        members=members,
        run_s=pace.run_s,
        uplink_mbit_min=next(sufficient_uplinks, None),
        shortfall=typical.reason if typical.is_poor else None,
        alone_s=pace_for(1).run_s,
        forecasts=[_forecast(spec, size, pace_for(size)) for size in sizes],
    )
