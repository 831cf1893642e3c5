"""Plans adaptive rounds from the measured uplinks and step times.

`plan_rounds` takes the shortest period between two merges of a fragment that the spec, the duration
of a merge, the processors and the uplinks allow, and then the highest density that fits into it.

A plan consists of H (the steps in a period), tau (the steps that a merge may take), the grace
window, and the density of the payloads. Steps are counted at the pace of the fast learners. With
`inner.autoscale`, the plan also scales the learner's batch and rates.

Every node plans for itself, and the plans need not agree. The synchronizer's plan decides when its
rounds open and close, and each payload states its own density.

Rounds are sized to fill the uplinks; see `link_budget.py`. Until a member has measured its uplink,
the plan assumes `UPLINK_ASSUMED`.

The spec's batch may be *divided* into several inner steps (`inner.batch_divisor`), so that an
update can use a part of it. A merge reaches the members through a *spreader*, which is one peer
with a fast uplink, or is *streamed* down a tree (`broadcast.py`). Its *sync time* runs from the
opening of its round until we hold it.

An owner who is alone sends nothing, and merges at the highest density.
"""

import math
import statistics
from collections.abc import Sequence
from dataclasses import dataclass, replace

from p2pdiloco.pacing import schedule
from p2pdiloco.pacing.schedule import SyncTimes
from p2pdiloco.planning import link_budget, scaling
from p2pdiloco.planning.broadcast import highest_rate
from p2pdiloco.planning.cpu_budget import CpuBudget, MergeWork
from p2pdiloco.planning.gain import MERGES_MIN
from p2pdiloco.planning.link_budget import DENSITY_MAX as DENSITY_MAX
from p2pdiloco.planning.link_budget import DENSITY_MIN as DENSITY_MIN
from p2pdiloco.planning.link_budget import (
    PERIOD_LONG_S,
    SIMILAR_RATIO,
    LinkBudget,
    UploadBudget,
    mbit_s_of,
    sparse_bytes,
)

SYNCS_PER_FULL_PERIOD = 1.25
"""The shortest period as a multiple of the sync time, so that a merge arrives before the next."""
LEAD_STEPS = 1
"""A round opens during the last step of its period, because snapshots are taken between steps."""
DENSITY_FILLED = 1 / 16
"""Payloads exceed this density only if they fit the shortest period.

Otherwise a slow merge would lengthen the period, whose denser payloads would make the next merge
slower still. This does not apply with a spreader, which passes a merge on at once.
"""
SPARE_SHARE = 0.55
"""Streamed payloads exceed `DENSITY_FILLED` only if they fit this share of the shortest period.

The median uplink decides that. On full links the fragments delay each other, which costs more than
the higher density gains.
"""
DIVIDED_MIN_S = 2.0
"""A divided batch shortens the period as long as `DENSITY_FILLED` fits, but only to this time.

Each round also costs processor time and disk writes. The period may be shorter still if the run
would otherwise get fewer than `MERGES_MIN` merges.
"""
PACE_SHARE = 1 / 2
"""The fastest learners that together have this share of the throughput set the pace."""
PACE_SHARE_DIVIDED = 0.3
"""Replaces `PACE_SHARE` if the batch is divided.

Learners then keep the work that misses a round, so a round needs to wait for fewer of them.
"""
EMBEDDING_FACTOR_MAX = 8.0
"""A small embedding is sent at up to this multiple of the other fragments' density."""
GRACE_MARGIN_S = 3.0
"""The grace added for repeating an invitation.

Only a silent member makes a round wait this long.
"""
SLOW_RATIO = 2.0
"""Rounds do not wait for the step boundary of a learner that is this much slower than the pace."""
AWAITED_RATIO = 1.25
"""Rounds wait for a learner up to this much slower than the pace."""
AWAITED_PERIOD_SHARE = 0.25
"""Rounds wait for a learner up to `SLOW_RATIO` slower if its update fits this share of a period."""
SLOW_MIN_S = 0.25
"""The shortest step that counts as slow. Waiting for a shorter one is cheaper than snapshots."""
UPLINK_ASSUMED = 625e3
"""The bytes per second, 5 Mbit/s, that are assumed for an uplink that is not known."""
SLOWER_UPLINK_MAX = 4
"""A dense merge allows for an uplink that is at most this many times slower than the median."""
STEP_MIN_S = 1e-4
"""A lower bound on the step times that peers claim, because the plan divides by them."""
UPLINK_MIN = 8e3
"""A lower bound on the uplinks that peers claim, in bytes per second, for the same reason."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Payloads:
    """The size of what a learner contributes in a period. `density` is None for a dense codec."""

    num_values: int
    density: float | None
    num_embedding_values: int = 0
    """The size of fragment 0, if that holds only the embeddings."""
    largest_share: float = 1.0
    """The share of the values that the largest fragment has."""
    dense_bytes: int = 0
    """The size of all values in the run's codec, if that is dense."""

    def density_of(self, fragment: int, density: float) -> float:
        """Returns one fragment's density, given the planned `density` of all.

        A small embedding is sent more densely, up to a quarter of all values sent. Nearly all of it
        changes at the start of a run, and the model cannot predict anything until it has arrived.
        """
        if fragment > 0 or not self.num_embedding_values:
            return density
        factor = min(EMBEDDING_FACTOR_MAX, self.num_values / (4 * self.num_embedding_values))
        return min(DENSITY_MAX, density * max(1.0, factor))

    def num_bytes(self, density: float) -> float:
        return sparse_bytes(self.num_values, density)


@dataclass(frozen=True, slots=True, kw_only=True)
class Measurements:
    """The inputs of a plan.

    Uplinks are in bytes per second, and unknown values are 0 or left out.
    """

    steps_s: Sequence[float]
    """The step times of the active learners, including ours."""
    uplinks: Sequence[float]
    own_uplink: float
    sync_s: float
    """The usual sync time, from a round's opening until we hold its merge."""
    scale: Scale | None = None
    """The swarm's size and the run's length, which the plan of an RL run does not need."""
    serving_uplinks: Sequence[float] = ()
    """Where merges go down a tree: the uplink with which each node can pass them on."""
    other_learners: Sequence[tuple[float, float]] = ()
    """The step time and the uplink of each other active learner."""
    crowded_steps_s: Sequence[float] = ()
    """The step times of the learners that compute on all cores, so that merges hold them up."""
    alone_s: float = 0.0
    """For how long the swarm has had just one learner."""
    has_nobody_to_send_to: bool = False
    """Whether this is the owner's node, and no other node is online."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Scale:
    """The size of the swarm and the length of the run, by which batch and rates are scaled."""

    num_members: int
    effective_members: float
    """The result of `scaling.effective_members` for the newest merges."""
    has_spreader: bool
    own_step_s: float
    run_s: float
    """How long the whole run takes at the swarm's speed."""
    rates_follow_length: bool = False
    """Whether the learning rates rise in a short run, as they do for a new language model."""
    rates_follow_members: bool = True
    steers: bool = True
    """Whether the batch and the rates follow the plan. Those of an attached script do not."""
    batch_steps: int = 1
    """The steps into which the spec's batch is divided."""
    own_least_steps: int = 1
    """The steps per update that `BatchRule` chooses for our learner."""
    pace_least_steps: int = 1
    """The steps per update that it chooses for the fastest learner."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RoundPlan:
    """The period and density of adaptive rounds, each with a reason for the status page.

    `times` counts steps of `pace_s` seconds, and `median_times` counts the median learner's steps.
    """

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
    effective_members: float = 1.0
    run_s: float = 0.0
    """This and `effective_members` are copied from the `Scale` that the factors follow from."""
    lead_steps: int = LEAD_STEPS
    """The steps in one update of a learner at the pace. A round opens this many steps early."""
    pace_share: float = PACE_SHARE
    dense_s: float = 0.0
    """The time that the slowest member needs to upload the model at a byte per value."""
    wait_s: float = 0.0
    """The time of a round's uploads, where learners wait for them."""
    usual_density: float | None = None
    """The density of a member with the planned uplink. Our own `density` may be lower."""
    synchronizer_density: float | None = None
    """Replaces `density` in sizing our own merges, where our uplink is below the planned one."""
    stride: int = 1
    """This node contributes to one in this many rounds."""
    needed_uplink: float = 0.0
    """If our uplink is too slow to help: the bytes per second that would be enough."""

    @property
    def period_s(self) -> float:
        return self.times.inner_steps * self.pace_s

    @property
    def slow_step_s(self) -> float:
        """The step time beyond which a learner offers its last snapshot.

        A round does not wait for such a learner to finish the update that it is in.
        """
        update_s = self.lead_steps * self.pace_s
        awaited_s = max(AWAITED_RATIO * update_s, AWAITED_PERIOD_SHARE * self.period_s)
        return max(SLOW_MIN_S, min(awaited_s, SLOW_RATIO * update_s))

    @property
    def grace_s(self) -> float:
        """The grace window, in which every other learner can reach a step boundary."""
        return self.slow_step_s + GRACE_MARGIN_S

    def is_due(self, fragment: int, version: int, learners: Sequence[tuple[int, float]]) -> bool:
        """Returns whether the fragment's round is due, given each learner's (steps, step time).

        It is due once learners with enough throughput to set the pace are in their last update. The
        median learner is enough too, so that a false claim of speed cannot block a round.
        """
        due = schedule.window(self.times, fragment, version, self.lead_steps).opens
        done = sum(_speed(step_s) for steps, step_s in learners if steps >= due)
        if done and done >= self.pace_share * sum(_speed(step_s) for _, step_s in learners):
            return True
        counts = [steps for steps, _ in learners]
        return schedule.is_due(self.median_times, fragment, version, counts, LEAD_STEPS)


def plan_rounds(least: SyncTimes, payloads: Payloads, measured: Measurements) -> RoundPlan:
    """Plans the rounds. `least` has the spec's H and tau, which are the minimums.

    `measured` must have a `scale`, and the step time of at least one learner.
    """
    scale = measured.scale
    assert scale
    # A longer period gets denser payloads, so the budget allows for the densest.
    budget = CpuBudget(
        work=MergeWork(payloads.num_values, DENSITY_MAX, scale.num_members),
        spec_period_s=least.inner_steps * pace_of(measured.steps_s),
    )
    crowded_share = sum(map(_speed, measured.crowded_steps_s)) / sum(map(_speed, measured.steps_s))
    cpu_s = budget.period_s(scale.run_s, crowded_share)
    reason = "lengthened, because merges take CPU time"
    plan = _plan(least, payloads, measured, scale, (cpu_s, reason))
    lone_s = budget.lone_period_s(measured.alone_s)
    # Only with scaled settings does a lone member learn the same at any period.
    if not scale.steers or lone_s <= plan.period_s:
        return plan
    reason = "lengthened, because one member trains alone"
    lone = _plan(least, payloads, measured, scale, (lone_s, reason))
    # Only the rounds become rarer. The batch and the rates stay those of the usual period.
    return replace(
        lone,
        batch_factor=plan.batch_factor,
        rate_factor=plan.rate_factor,
        lead_steps=plan.lead_steps,
    )


def _plan(
    least: SyncTimes,
    payloads: Payloads,
    measured: Measurements,
    scale: Scale,
    affordable: tuple[float, str],
) -> RoundPlan:
    """Plans rounds that the links can carry. `affordable` is a least period, with its reason."""
    pace_share = PACE_SHARE_DIVIDED if scale.batch_steps > 1 else PACE_SHARE
    pace_s = pace_of(measured.steps_s, pace_share)
    budget = LinkBudget(
        num_values=payloads.num_values,
        largest_share=payloads.largest_share,
        num_fragments=least.num_fragments,
        num_members=scale.num_members,
        has_spreader=scale.has_spreader,
        is_streamed=bool(measured.serving_uplinks),
    )
    uplink = _planned_uplink(measured)
    # Dense payloads cannot be thinned to fit more rounds, so their period counts whole batches.
    room_s = budget.period_s(DENSITY_FILLED, uplink) if payloads.density else math.inf
    fewest_s = _shortest_period_s(least.inner_steps * pace_s, scale, room_s)
    # Each lower bound on the period is a pair of seconds and reason, and the longest one wins.
    least_s, least_reason = max((fewest_s, "the fewest steps that the run allows"), affordable)
    period_s, period_reason = max(
        (least_s, least_reason),
        _link_bound(budget, payloads, measured),
        _merge_bound(measured.sync_s),
    )
    density, density_reason = _density(budget, payloads, measured, least_s, period_s)

    def in_steps_of(step_s: float) -> SyncTimes:
        steps = max(least.inner_steps, round(period_s / step_s))
        return replace(
            least,
            inner_steps=steps,
            slack_steps=least.slack_steps * steps // least.inner_steps,
            overlap_steps=max(least.overlap_steps, math.ceil(measured.sync_s / step_s)),
        )

    plan = RoundPlan(
        times=in_steps_of(pace_s),
        median_times=in_steps_of(max(pace_s, statistics.median_low(measured.steps_s))),
        pace_s=pace_s,
        pace_share=pace_share,
        sync_s=measured.sync_s,
        period_reason=period_reason,
        density=density,
        density_reason=density_reason,
    )
    if payloads.density and measured.own_uplink:
        # The usual density is the one that we would choose if we had the planned uplink.
        usual = replace(measured, own_uplink=uplink)
        usual_density, _ = _density(budget, payloads, usual, least_s, period_s)
        plan = _with_own_upload(replace(plan, usual_density=usual_density), payloads, measured)
    if not scale.steers:
        return plan
    dense_s = payloads.num_values / slowest_awaited(measured)
    return scaled(replace(plan, dense_s=dense_s), scale)


def _with_own_upload(plan: RoundPlan, payloads: Payloads, measured: Measurements) -> RoundPlan:
    """Adapts the plan to our own uplink, if that is slower than the planned one."""
    assert plan.usual_density and measured.scale
    if measured.own_uplink >= _planned_uplink(measured):
        return plan
    budget = UploadBudget(
        num_values=payloads.num_values,
        largest_share=payloads.largest_share,
        period_s=plan.period_s,
        density=plan.usual_density,
        uplink=_planned_uplink(measured),
        merge_density=link_budget.merge_density(plan.usual_density, measured.scale.num_members),
    )
    throughput = sum(map(_speed, measured.steps_s))
    own_step_s = measured.scale.own_step_s
    work_share = _speed(own_step_s) / throughput if own_step_s else 1.0
    similar = SIMILAR_RATIO * measured.own_uplink
    behind_slow_links = sum(_speed(s) for s, uplink in measured.other_learners if uplink <= similar)
    slow_links_share = work_share + behind_slow_links / throughput
    upload = budget.upload_for(measured.own_uplink, work_share, slow_links_share)
    plan = replace(plan, density=upload.density, synchronizer_density=plan.density)
    if plan.times.quorum > 1 or not measured.scale.steers:
        return plan  # A quorum may need this member, and a script cannot be told to rest.
    return replace(plan, stride=upload.stride, needed_uplink=upload.needed_uplink)


def pace_of(steps_s: Sequence[float], share: float = PACE_SHARE) -> float:
    """Returns the median step time, weighted by throughput.

    With the plain median, one GPU among laptops would take hundreds of steps between merges.
    """
    return 1 / schedule.self_weighted_median([_speed(step_s) for step_s in steps_s], share)


def _speed(step_s: float) -> float:
    return 1 / max(step_s, STEP_MIN_S)


def scaled[Plan: RoundPlan](plan: Plan, scale: Scale) -> Plan:
    """Adds the factors on batch and rates to the plan of any strategy."""

    def batch_factor(step_s: float) -> int:
        return scaling.batch_factor(plan.period_s * _speed(step_s), scale.run_s * _speed(step_s))

    own_factor = batch_factor(scale.own_step_s) if scale.own_step_s else 1
    steps_per_update = max(scale.own_least_steps, own_factor)
    batches = steps_per_update / scale.batch_steps
    run_steps = scale.run_s / plan.pace_s
    if not scale.rates_follow_length:
        batches = scaling.rated_batches(batches, run_steps)
        # Treating the run as endless keeps `rate_factor` from raising the rates of a short one.
        run_steps = math.inf
    members = scale.effective_members if scale.rates_follow_members else 1.0
    return replace(
        plan,
        batch_factor=steps_per_update,
        rate_factor=scaling.rate_factor(batches, members, run_steps),
        effective_members=scale.effective_members,
        run_s=scale.run_s,
        lead_steps=max(scale.pace_least_steps, batch_factor(plan.pace_s)),
    )


def slowest_awaited(measured: Measurements) -> float:
    """Returns the slowest uplink that rounds allow for. The median limits a false claim."""
    if not measured.uplinks:
        return UPLINK_ASSUMED
    return max(min(measured.uplinks), _median_uplink(measured) / SLOWER_UPLINK_MAX)


def _median_uplink(measured: Measurements) -> float:
    return max(UPLINK_MIN, statistics.median_high(measured.uplinks))


def _planned_uplink(measured: Measurements) -> float:
    """Returns the uplink that rounds fill: the median, or the rate of the tree if that is lower."""
    if not measured.uplinks:
        return UPLINK_ASSUMED
    median = _median_uplink(measured)
    if not measured.serving_uplinks:
        return median
    fastest_first = sorted(measured.serving_uplinks, reverse=True)
    return min(median, max(UPLINK_MIN, highest_rate(fastest_first)))


def _name_of_planned_uplink(measured: Measurements) -> str:
    if not measured.uplinks:
        return "an assumed uplink"
    is_median = _planned_uplink(measured) == _median_uplink(measured)
    return "the median uplink" if is_median else "the swarm's forwarding rate"


def _shortest_period_s(steps_s: float, scale: Scale, room_s: float) -> float:
    """Returns the time of H updates, which is the shortest period. H steps take `steps_s`.

    With a divided batch, the period grows from H of the smaller updates towards H whole batches, as
    far as `DIVIDED_MIN_S` and the links require. The links have room for a round every `room_s`.
    """
    updates_s = scale.pace_least_steps * steps_s
    cheap_s = min(DIVIDED_MIN_S, scale.run_s / MERGES_MIN)
    return max(updates_s, min(scale.batch_steps * steps_s, max(room_s, cheap_s)))


def _merge_bound(sync_s: float) -> tuple[float, str]:
    """Returns the shortest period in which training hides a merge, with its reason."""
    return SYNCS_PER_FULL_PERIOD * sync_s, f"lengthened, because a merge takes {sync_s:.1f} s"


def _link_bound(
    budget: LinkBudget, payloads: Payloads, measured: Measurements
) -> tuple[float, str]:
    """Returns the period that the smallest payloads of the run's codec need, and its reason.

    Dense payloads must fit the slowest uplink, because its member cannot send fewer values.
    """
    if payloads.density:
        uplink = _planned_uplink(measured)
        whose = _name_of_planned_uplink(measured)
        period_s = max(budget.messages_s(uplink), budget.period_s(DENSITY_MIN, uplink))
    else:
        uplink = slowest_awaited(measured)
        whose = "the slowest uplink" if measured.uplinks else "an assumed uplink"
        period_s = budget.period_for(payloads.dense_bytes, payloads.dense_bytes, uplink)
    return period_s, f"lengthened to fit {whose} of {mbit_s_of(uplink)}"


def _density(
    budget: LinkBudget,
    payloads: Payloads,
    measured: Measurements,
    least_s: float,
    period_s: float,
) -> tuple[float | None, str]:
    """Returns the density that fills our uplink, and the reason.

    An uplink above the planned one is not filled, because all members have to download our values.
    `least_s` is the shortest period that the run allows, and `period_s` the planned one.
    """
    density = payloads.density
    own = measured.own_uplink
    if density is None:
        return None, "the run's codec is dense"
    if not own and measured.has_nobody_to_send_to:  # Sparser merges would only lag behind.
        return DENSITY_MAX, "the most, since no other node is here"
    if not own:
        return density, "the run's setting; this uplink is not measured yet"
    # `room_s` is the time that the payloads may fill. Lengthening the period beyond `PERIOD_LONG_S`
    # adds nothing to it.
    room_s = min(period_s, max(least_s, PERIOD_LONG_S))
    planned = _planned_uplink(measured)
    if not budget.has_spreader:
        # Payloads denser than `DENSITY_FILLED` must fit into `spare_s`; see that constant.
        spare_s = least_s
        if budget.is_streamed:
            spare_s *= SPARE_SHARE * _median_uplink(measured) / planned
        room_s = min(room_s, max(spare_s, budget.period_s(DENSITY_FILLED, planned)))
    uplink = min(own, planned)
    whose = "this uplink" if own <= planned else _name_of_planned_uplink(measured)
    return budget.density(room_s, uplink), f"as many as fit {whose} of {mbit_s_of(uplink)}"
