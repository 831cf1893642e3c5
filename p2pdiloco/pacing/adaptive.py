"""Chooses H, tau, the grace window and the density from measured links and step times.

Every node plans for itself. Plans need not agree: a synchronizer's decides when its rounds open and
close, and a payload describes its own density.

A run that scales its settings fills the links (`link_budget.py`). Others keep to a fixed share.
"""

import math
import statistics
from collections.abc import Sequence
from dataclasses import dataclass, replace

from p2pdiloco.features import Features, Rules, features_of
from p2pdiloco.pacing import scaling, schedule
from p2pdiloco.pacing.link_budget import DENSITY_MAX as DENSITY_MAX
from p2pdiloco.pacing.link_budget import DENSITY_MIN as DENSITY_MIN
from p2pdiloco.pacing.link_budget import LinkBudget, sparse_bytes
from p2pdiloco.pacing.schedule import SyncTimes

SYNCS_PER_PERIOD = 4
"""The period as a multiple of a merge's duration, less one step. A quarter of the steps are then
made in flight, and most of those are kept."""
SYNCS_PER_PERIOD_MIN = 2
SYNCS_PER_FULL_PERIOD = 1.25
"""The same where payloads fill the period. A merge still arrives before the next is due."""
LEAD_STEPS = 1
"""A round opens during the last step of its period, because snapshots are taken between steps."""
PERIOD_LONG_S = 40.0
"""Slow links lengthen the period up to this. Beyond it payloads become sparser instead, because
frequent sparse merges train better than rare dense ones."""
COPIES = 4
"""A member's uploads per period, in contributions: its own, and a merge of thrice that."""
LINK_SHARE = 0.3
"""The share of the median uplink that rounds may take. The load is uneven: a member that
synchronizes several fragments sends more than twice the average."""
LINK_SHARE_MAX = 0.4
"""A member thins its payloads if they would take more of its own uplink than this."""
LINK_SHARE_SPARE = 0.05
"""It sends denser ones as long as they take less than this."""
SPARE_PERIOD_S = 5.0
"""A longer period brings no more room for that, since denser payloads would lengthen it further."""
DENSITY_FILLED = 1 / 16
"""Under the rules of 0.4, payloads are denser only if that fits the shortest period. Otherwise a
slow merge lengthens the period, whose denser payloads make the next merge slower still. Not
so with a spreader, which passes a merge on at once."""
EMBEDDING_FACTOR_MAX = 8.0
GRACE_MARGIN_S = 3.0
"""The grace added for a repeated invitation. Only a silent member makes a round wait so long."""
SLOW_RATIO = 2.0
"""Rounds do not wait for the step boundary of a learner that is this much slower than the pace."""
SLOW_MIN_S = 0.25
"""The shortest step that counts as slow. Waiting for it costs less than a snapshot per step."""
UPLINK_ASSUMED, SLOWER_UPLINK_MAX = 625e3, 4
"""A dense merge allows for 5 Mbit/s if no uplink is known, and for one that is at most this many
times slower than the median."""
STEP_MIN_S, UPLINK_MIN = 1e-4, 8e3
"""Lower bounds on the step times and uplinks that peers claim, which are divided by."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Payloads:
    """What a learner contributes in a period. A dense codec has no `density`."""

    num_values: int
    density: float | None
    num_embedding_values: int = 0
    """The size of fragment 0, if that holds only the embeddings."""
    largest_share: float = 1.0
    """The share of the values that the largest fragment has."""
    dense_bytes: int = 0
    """The size of all values in the run's codec, if that is dense."""
    rules: Rules = "0.3"

    @property
    def features(self) -> Features:
        return features_of(rules=self.rules, plans_rounds=True)

    def density_of(self, fragment: int, density: float) -> float:
        """Returns a fragment's density. A small embedding is sent denser, up to a quarter of all
        values sent: nearly all of it changes at the start, and the model cannot predict until it
        arrives."""
        if fragment > 0 or not self.num_embedding_values:
            return density
        factor = min(EMBEDDING_FACTOR_MAX, self.num_values / (4 * self.num_embedding_values))
        return min(DENSITY_MAX, density * max(1.0, factor))

    def num_bytes(self, density: float) -> float:
        return sparse_bytes(self.num_values, density)


@dataclass(frozen=True, slots=True, kw_only=True)
class Measurements:
    """What the plan rests on. Uplinks are in bytes per second; unknowns are 0 or left out."""

    steps_s: Sequence[float]
    """The step times of the active learners, including ours."""
    uplinks: Sequence[float]
    own_uplink: float
    sync_s: float
    """The usual time from the opening of a round until we hold its merge."""
    scale: "Scale | None" = None
    """The swarm's size and the run's length, in a run that scales its settings."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Scale:
    num_members: int
    effective_members: float
    has_spreader: bool
    own_step_s: float
    run_s: float
    """How long the whole run takes at the swarm's speed."""
    rates_follow_length: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class RoundPlan:
    """The period and density of adaptive rounds. `times` counts steps of `pace_s` seconds, and
    `median_times` those of the median learner."""

    times: SyncTimes
    median_times: SyncTimes
    pace_s: float
    sync_s: float
    period_reason: str
    density: float | None
    density_reason: str
    batch_factor: int = 1
    rate_factor: float = 1.0
    """The factors on this learner's batch and rates, in a run that scales them."""
    lead_steps: int = LEAD_STEPS
    """The steps that a learner at the pace takes at once."""
    dense_s: float = 0.0
    """The time that the slowest member needs to upload the model at a byte per value."""
    wait_s: float = 0.0
    """The time of a round's uploads, where learners wait for them."""

    @property
    def period_s(self) -> float:
        return self.times.inner_steps * self.pace_s

    @property
    def slow_step_s(self) -> float:
        """The step time beyond which a learner offers its last snapshot."""
        return max(SLOW_MIN_S, SLOW_RATIO * self.lead_steps * self.pace_s)

    @property
    def grace_s(self) -> float:
        """The grace window, in which every other learner can reach a step boundary."""
        return self.slow_step_s + GRACE_MARGIN_S

    def is_due(self, fragment: int, version: int, learners: Sequence[tuple[int, float]]) -> bool:
        """Whether learners with half of the throughput are in step H, given (steps, step time)
        of each. The median learner suffices too, so that a false claim of speed blocks nothing."""
        due = schedule.window(self.times, fragment, version, self.lead_steps).opens
        done = sum(_speed(step_s) for steps, step_s in learners if steps >= due)
        if done and 2 * done >= sum(_speed(step_s) for _, step_s in learners):
            return True
        counts = [steps for steps, _ in learners]
        return schedule.is_due(self.median_times, fragment, version, counts, LEAD_STEPS)


def plan_rounds(least: SyncTimes, payloads: Payloads, measured: Measurements) -> RoundPlan:
    """Plans the rounds. `least` has the spec's H and tau. It needs one learner's step time."""
    pace_s = pace_of(measured.steps_s)
    least_s = least.inner_steps * pace_s
    period_s, period_reason = least_s, "the fewest steps that the run allows"
    fills_links = measured.scale and payloads.density and measured.uplinks
    budget = _budget_of(least, payloads, measured) if fills_links else None
    if least.slack_steps:
        period_reason = "fixed, because the run paces its merges"
    else:
        bounds = _full_bounds(budget, measured) if budget else _bounds(payloads, measured, pace_s)
        if payloads.features.fits_payloads and payloads.dense_bytes and measured.uplinks:
            bounds.append(_dense_bound(least, payloads, measured))
        period_s, period_reason = max((period_s, period_reason), *bounds)
    budget_s = min(period_s, max(least_s, PERIOD_LONG_S))
    if budget and payloads.features.fits_payloads and not budget.has_spreader:
        filled_s = budget.period_s(DENSITY_FILLED, _median_uplink(measured))
        budget_s = min(budget_s, max(least_s, filled_s))
    density: float | None
    if budget and measured.own_uplink:
        density, density_reason = _full_density(budget, measured, budget_s)
    else:
        density, density_reason = _density(payloads, measured, budget_s)

    def in_steps_of(step_s: float) -> SyncTimes:
        return replace(
            least,
            inner_steps=max(least.inner_steps, round(period_s / step_s)),
            overlap_steps=max(least.overlap_steps, math.ceil(measured.sync_s / step_s)),
        )

    plan = RoundPlan(
        times=in_steps_of(pace_s),
        median_times=in_steps_of(max(pace_s, statistics.median_low(measured.steps_s))),
        pace_s=pace_s,
        sync_s=measured.sync_s,
        period_reason=period_reason,
        density=density,
        density_reason=density_reason,
    )
    return _scaled(plan, payloads, measured, measured.scale) if measured.scale else plan


def pace_of(steps_s: Sequence[float]) -> float:
    """Returns the median step time, weighted by throughput. With the plain median, one GPU among
    laptops would make hundreds of steps between merges."""
    return 1 / schedule.self_weighted_median([_speed(step_s) for step_s in steps_s])


def _speed(step_s: float) -> float:
    return 1 / max(step_s, STEP_MIN_S)


def _scaled(plan: RoundPlan, payloads: Payloads, measured: Measurements, scale: Scale) -> RoundPlan:
    def batch_factor(step_s: float) -> int:
        return scaling.batch_factor(plan.period_s * _speed(step_s), scale.run_s * _speed(step_s))

    own = batch_factor(scale.own_step_s) if scale.own_step_s else 1
    run_steps = scale.run_s / plan.pace_s if scale.rates_follow_length else math.inf
    return replace(
        plan,
        batch_factor=own,
        rate_factor=scaling.rate_factor(own, scale.effective_members, run_steps),
        lead_steps=batch_factor(plan.pace_s),
        dense_s=payloads.num_values / slowest_awaited(measured),
    )


def slowest_awaited(measured: Measurements) -> float:
    """Returns the slowest uplink that rounds allow for. The median bounds a false claim."""
    if not measured.uplinks:
        return UPLINK_ASSUMED
    return max(min(measured.uplinks), _median_uplink(measured) / SLOWER_UPLINK_MAX)


def _budget_of(least: SyncTimes, payloads: Payloads, measured: Measurements) -> LinkBudget:
    scale = measured.scale
    return LinkBudget(
        num_values=payloads.num_values,
        largest_share=payloads.largest_share,
        num_fragments=least.num_fragments,
        num_members=scale.num_members if scale else len(measured.steps_s),
        has_spreader=scale.has_spreader if scale else False,
    )


def _full_bounds(budget: LinkBudget, measured: Measurements) -> list[tuple[float, str]]:
    uplink, sync_s = _median_uplink(measured), measured.sync_s
    link_s = max(budget.messages_s(uplink), budget.period_s(DENSITY_MIN, uplink))
    return [
        (SYNCS_PER_FULL_PERIOD * sync_s, f"lengthened, because a merge takes {sync_s:.1f} s"),
        (link_s, f"lengthened to fit the median uplink of {mbit_s_of(uplink)}"),
    ]


def _full_density(budget: LinkBudget, measured: Measurements, period_s: float) -> tuple[float, str]:
    """Returns the density that fills our uplink, or the median one, as all download our part."""
    uplink = min(measured.own_uplink, _median_uplink(measured))
    whose = "this uplink" if uplink == measured.own_uplink else "the median uplink"
    return budget.density(period_s, uplink), f"as many as fit {whose} of {mbit_s_of(uplink)}"


def _median_uplink(measured: Measurements) -> float:
    return max(UPLINK_MIN, statistics.median_high(measured.uplinks))


def _bounds(payloads: Payloads, measured: Measurements, pace_s: float) -> list[tuple[float, str]]:
    """Returns the lower bounds on the period, each with its reason."""
    sync_s = measured.sync_s
    usual_s = min(SYNCS_PER_PERIOD * sync_s - pace_s, PERIOD_LONG_S)
    hidden_s = max(usual_s, SYNCS_PER_PERIOD_MIN * sync_s)
    bounds = [(hidden_s, f"lengthened, because a merge takes {sync_s:.1f} s")]
    if payloads.density and measured.uplinks:
        uplink = _median_uplink(measured)
        upload_s, sparsest_s = (
            COPIES * payloads.num_bytes(density) / uplink / LINK_SHARE
            for density in (payloads.density, DENSITY_MIN)
        )
        reason = f"lengthened to fit the median uplink of {mbit_s_of(uplink)}"
        bounds.append((min(upload_s, max(sparsest_s, PERIOD_LONG_S)), reason))
    return bounds


def _dense_bound(least: SyncTimes, payloads: Payloads, measured: Measurements) -> tuple[float, str]:
    """Returns the period that a dense payload needs on the slowest uplink, and its reason."""
    uplink, size = slowest_awaited(measured), payloads.dense_bytes
    period_s = _budget_of(least, payloads, measured).period_for(size, size, uplink)
    return period_s, f"lengthened to fit the slowest uplink of {mbit_s_of(uplink)}"


def _density(
    payloads: Payloads, measured: Measurements, period_s: float
) -> tuple[float | None, str]:
    density, uplink = payloads.density, measured.own_uplink
    if density is None:
        return None, "the run's codec is dense"
    if not uplink:
        return density, "the run's setting; this uplink is not measured yet"
    room = period_s / COPIES * uplink * LINK_SHARE_MAX
    # Everybody downloads what we add, and a downlink is at least as fast as its uplink.
    spare = (
        min(period_s, SPARE_PERIOD_S) / COPIES * min([uplink * LINK_SHARE_SPARE, *measured.uplinks])
    )
    reason = f"the run's setting; it fits this uplink of {mbit_s_of(uplink)}"
    while density / 2 >= DENSITY_MIN and payloads.num_bytes(density) > room:
        density, reason = density / 2, f"lowered to fit this uplink of {mbit_s_of(uplink)}"
    while 2 * density <= DENSITY_MAX and payloads.num_bytes(2 * density) <= spare:
        density *= 2
        reason = f"raised, because this uplink of {mbit_s_of(uplink)} has room"
    return density, reason


def mbit_s_of(bytes_per_s: float) -> str:
    mbit_s = bytes_per_s * 8e-6
    return f"{mbit_s:,.{1 if mbit_s < 10 else 0}f} Mbit/s"
