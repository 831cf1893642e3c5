"""Estimates what a run's merges cost on typical uplinks."""

import math
import statistics
from collections.abc import Sequence
from dataclasses import replace

from pydantic import BaseModel

from p2pdiloco.compress.codec import expected_bytes
from p2pdiloco.optim.fragments import fragments_of
from p2pdiloco.optim.replica import DENSE_WIRE
from p2pdiloco.planning.adaptive import Measurements, RoundPlan, Scale, plan_rounds
from p2pdiloco.planning.gossip import DENSITY_USUAL, plan_mixes
from p2pdiloco.planning.link_budget import DENSE, merge_density
from p2pdiloco.planning.merge_work import MergeWork
from p2pdiloco.planning.rollouts import plan_waits
from p2pdiloco.spec import RunSpec
from p2pdiloco.strategies.gossip.settings import follows_links, mix_sizes
from p2pdiloco.strategies.settings import payloads_of, sync_times_of

UPLINKS_MBIT = (5, 20, 100)

MEMBERS = 4
"""The number of members that the estimates assume. A merge then takes one upload to the
synchronizer, and three uploads from it."""
RELAY_MBIT = 20
"""The uplink of a relay in a home. It is divided among the members and the bootstrap peer."""
ROUND_TRIPS_S = 0.2
"""The assumed duration of an adaptive round without its uploads and its arithmetic."""


class MergeCost(BaseModel):
    """The cost of merging every fragment once."""

    uplink_mbit: int
    payload_bytes: int
    merge_s: float
    inner_steps_min: int
    """The fewest inner steps that take as long as the merges, at the measured time of a step. With
    adaptive rounds, it is the number of inner steps that the plan would choose."""
    batch_factor: int = 1


def adapts(spec: RunSpec) -> bool:
    """Returns whether `sync.adaptive` is set and has an effect."""
    return spec.rounds.are_planned or follows_links(spec)


def merge_costs(
    spec: RunSpec,
    step_s: float,
    run_s: float = 0.0,
    uplinks_mbit: Sequence[int] = UPLINKS_MBIT,
    least_steps: int = 1,
) -> list[MergeCost]:
    """Estimates the cost on each uplink. `step_s`, `run_s` and `least_steps` come from a `Pace`."""
    if follows_links(spec):
        return [_gossip_cost(spec, step_s, mbit) for mbit in uplinks_mbit]
    if adapts(spec):
        return [_adaptive_cost(spec, step_s, mbit, run_s, least_steps) for mbit in uplinks_mbit]
    return [_cost(spec, step_s, mbit) for mbit in uplinks_mbit]


def relayed_cost(spec: RunSpec, step_s: float, run_s: float, least_steps: int = 1) -> MergeCost:
    """Estimates the cost if all traffic passes through a relay in a home."""
    share_mbit = RELAY_MBIT // (MEMBERS + 1)
    return merge_costs(spec, step_s, run_s, [share_mbit], least_steps)[0]


def _cost(spec: RunSpec, step_s: float, mbit: int, density: float | None = None) -> MergeCost:
    """Estimates the cost of merges at a fixed density, which defaults to the spec's."""
    density = density or spec.sync.density
    payload_bytes = _payload_bytes(spec, density)
    merge_bytes = _payload_bytes(spec, max(density, merge_density(density, MEMBERS)))
    merge_s = 8 * (payload_bytes + (MEMBERS - 1) * merge_bytes) / (mbit * 1e6)
    return MergeCost(
        uplink_mbit=mbit,
        payload_bytes=payload_bytes,
        merge_s=merge_s,
        inner_steps_min=math.ceil(merge_s / step_s),
    )


def _adaptive_cost(
    spec: RunSpec, step_s: float, mbit: int, run_s: float, least_steps: int
) -> MergeCost:
    """Estimates the cost of adaptive rounds.

    The density follows from the link, and the period from the time that merges of this density
    take. That needs a second plan, unless the first one fills the link and so allows for the time.
    """
    plan = plan_for(spec, [step_s] * MEMBERS, mbit, run_s, least_steps)
    cost = _cost(spec, step_s, mbit, plan.density)
    if not (_fills_links(spec) and plan.density):
        sync_s = ROUND_TRIPS_S + cost.merge_s / spec.sync.num_fragments
        plan = plan_for(spec, [step_s] * MEMBERS, mbit, run_s, least_steps, sync_s)
    chosen = {"inner_steps_min": plan.times.inner_steps, "batch_factor": plan.batch_factor}
    return cost.model_copy(update=chosen)


def _gossip_cost(spec: RunSpec, step_s: float, mbit: int) -> MergeCost:
    """Estimates the cost of adaptive gossip rounds."""
    uplink = mbit * 1e6 / 8
    sizes = mix_sizes(spec)
    steps_s = [step_s / spec.inner.batch_steps]
    measured = Measurements(steps_s=steps_s, uplinks=[uplink], own_uplink=uplink, sync_s=0.0)
    plan = plan_mixes(sync_times_of(spec), sizes, measured, MEMBERS)
    return MergeCost(
        uplink_mbit=mbit,
        payload_bytes=round(sizes.mix1_bytes(MEMBERS, plan.density or DENSITY_USUAL)),
        merge_s=plan.sync_s,
        inner_steps_min=plan.times.inner_steps,
    )


def plan_for(
    spec: RunSpec,
    steps_s: Sequence[float],
    mbit: float | Sequence[float],
    run_s: float,
    least_steps: int = 1,
    sync_s: float = ROUND_TRIPS_S,
    shares_cores: bool = False,
) -> RoundPlan:
    """Returns the plan that the fastest member would make.

    `steps_s` has each member's time for the spec's batch. `mbit` is one uplink for all members, or
    one for each. The planning member is assumed to have the median uplink. With `shares_cores`,
    merges hold up every learner. A single member gets the plan of the middle of its run.
    """
    uplinks = uplinks_of(mbit, len(steps_s))
    steps_s = [each / spec.inner.batch_steps for each in steps_s]
    scale = Scale(
        num_members=len(steps_s),
        effective_members=len(steps_s),
        has_spreader=False,
        own_step_s=min(steps_s),
        run_s=run_s,
        steers=spec.rounds.autoscales,
        batch_steps=spec.inner.batch_steps,
        own_least_steps=least_steps,
        pace_least_steps=least_steps,
    )
    measured = Measurements(
        steps_s=steps_s,
        uplinks=uplinks,
        own_uplink=statistics.median_high(uplinks),
        sync_s=sync_s,
        scale=scale if _fills_links(spec) else None,
        serving_uplinks=uplinks if spec.features.streams_merges else (),
        crowded_steps_s=steps_s if shares_cores else (),
        alone_s=run_s / 2 if len(steps_s) == 1 else 0.0,
    )
    times = sync_times_of(spec)
    payloads = payloads_of(spec)
    # The time of the rollouts is unknown here. It would only leave more time for the merges.
    if spec.traits.rolls_out:
        return plan_waits(times, payloads, measured, len(steps_s), times.inner_steps * max(steps_s))
    plan = plan_rounds(times, payloads, measured)
    if not spec.features.budgets_cpu:
        return plan
    # The sync time that a node measures includes the arithmetic.
    fragment_values = payloads.largest_share * payloads.num_values
    work = MergeWork(fragment_values, plan.density or DENSE, len(steps_s))
    return plan_rounds(times, payloads, replace(measured, sync_s=sync_s + work.delay_s))


def uplinks_of(mbit: float | Sequence[float], num_members: int) -> list[float]:
    """Returns each member's bytes per second, given the Mbit/s of all or of each."""
    each_mbit = mbit if isinstance(mbit, Sequence) else [mbit] * num_members
    return [each * 1e6 / 8 for each in each_mbit]


def _fills_links(spec: RunSpec) -> bool:
    return spec.rounds.autoscales or (
        spec.features.always_fills_links and spec.rounds.overlaps_merges
    )


def _payload_bytes(spec: RunSpec, density: float) -> int:
    wire = DENSE_WIRE if density == DENSE else spec.sync.wire
    return sum(expected_bytes(p.size, wire, density) for p in fragments_of(spec))
