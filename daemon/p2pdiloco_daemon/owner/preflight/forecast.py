"""Forecasts how a group of members would train a run: its pace, its merges, its gain and its time.

`forecast` makes up the measurements that a node of that group would take, such as step times and
uplinks, and runs the nodes' own planners on them. Every figure of the check that depends on a group
comes from its result; see `assessment.py`. A `density` is the share of values that a payload sends.

The `TimeForecast` tells the owner how long `train` takes. The `WorkForecast` is stored, and the
owner's node plans its deadline and its evaluations by it.
"""

import math
import statistics
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NamedTuple, Self

from pydantic import BaseModel

from p2pdiloco.compress.codec import expected_bytes
from p2pdiloco.display import estimated_duration
from p2pdiloco.optim.fragments import fragments_of
from p2pdiloco.optim.replica import DENSE_WIRE
from p2pdiloco.planning.adaptive import Measurements, Payloads, RoundPlan, Scale, plan_rounds
from p2pdiloco.planning.cpu_budget import MergeWork
from p2pdiloco.planning.duration import Duration, Work
from p2pdiloco.planning.gain import WARNED_RUN_MIN_S, GainEstimate, effective_members_of
from p2pdiloco.planning.gossip import DENSITY_USUAL, plan_mixes
from p2pdiloco.planning.link_budget import DENSE, merge_density
from p2pdiloco.planning.rollouts import plan_waits
from p2pdiloco.planning.scaling import BatchRule, UpdateCost
from p2pdiloco.protocol.config import NodeConfig
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.spec import RunSpec
from p2pdiloco.strategies.gossip.settings import follows_links
from p2pdiloco.strategies.settings import config_from_spec
from p2pdiloco_daemon.status.figures import plural
from p2pdiloco_daemon.storage.files import read_json, write_json

MEMBERS = 4
"""The size of a group, unless the owner expects another."""
UPLINKS_MBIT = (5, 20, 100)
"""Typical uplinks of homes."""
UPLINKS_TRIED_MBIT = (1, 2, 5, 10, 20, 50, 100, 200, 500, 1000)
ROUND_TRIPS_S = 0.2
"""The assumed duration of an adaptive round without its uploads and its arithmetic."""

_FILE = "genesis/work-forecast.json"

_UNTIL = "until the model is saved and evaluated"
_LEFT_OUT = "plus any wait for friends or slow links"


class Member(NamedTuple):
    speed: float
    """The member's speed, as a multiple of that which the group's `step_s` describes."""
    uplink_mbit: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Group:
    """The members for whom a run is forecast."""

    step_tokens: float
    """The tokens of the spec's batch that count towards the run's end."""
    step_s: float
    """The time of an update on that batch."""
    overhead_s: float = 0.0
    """The part of `step_s` that does not depend on the size of the batch."""
    shares_cores: bool = False
    """Whether the learners compute on all cores, so that merges hold them up."""
    members: tuple[Member, ...] = (Member(1.0, max(UPLINKS_MBIT)),) * MEMBERS

    def of(self, num_members: int, uplink_mbit: float = max(UPLINKS_MBIT)) -> Self:
        """Returns a group of this many identical members."""
        return replace(self, members=(Member(1.0, uplink_mbit),) * num_members)


class Pace(NamedTuple):
    """The pace of a member of speed 1, with the batch that it chooses in its group."""

    step_s: float
    """The time that the member takes for as many examples as the spec's batch has."""
    run_s: float
    """The duration of the run's steps, or 0 if it has no end."""
    least_steps: int = 1
    """The number of inner steps that one update of the optimizer covers."""


class MergeCost(BaseModel):
    """The cost of merging every fragment once in a group, and what the group gains."""

    num_members: int
    uplink_mbit: int
    payload_bytes: int
    merge_s: float
    inner_steps_min: int
    """The fewest inner steps that take as long as the merges, at the measured time of a step. With
    adaptive rounds, it is the number of inner steps that the plan would choose."""
    batch_factor: int = 1
    speed_up: float | None = None
    """`GainEstimate.speed_up`, in a run for which that holds."""


@dataclass(frozen=True, slots=True)
class Forecast:
    """How a group would train a run. `gain` also has the period between two merges."""

    pace: Pace
    cost: MergeCost
    gain: GainEstimate


def forecast(spec: RunSpec, group: Group) -> Forecast:
    """Forecasts a built run, as a member with the top speed and the median uplink would plan it."""
    assert spec.genesis
    config = config_from_spec(spec, run_id="", me=PeerId(""))
    pace = _pace_of(spec, group)
    measured = _measurements(config, group, pace)
    plan, payload_bytes, merge_s = _rounds(spec, config, measured)
    step_s = min(measured.steps_s)
    steps = plan.times.inner_steps if plan else math.ceil(merge_s / step_s)
    period_s = plan.period_s if plan else max(config.times.inner_steps, steps) * step_s
    speeds = [member.speed for member in group.members]
    density = plan.density if plan and spec.rounds.has_forecast else None
    gain = GainEstimate(
        period_s=period_s,
        num_merges=pace.run_s / period_s if spec.end_tokens else None,
        num_values=spec.genesis.num_parameters,
        uplink=measured.own_uplink,
        fastest_share=max(speeds) / sum(speeds),
        merge_density=density and merge_density(density, len(speeds)),
        divides_batch=config.divides_batch,
        effective_members=effective_members_of(speeds),
    )
    cost = MergeCost(
        num_members=len(speeds),
        uplink_mbit=round(8e-6 * measured.own_uplink),
        payload_bytes=payload_bytes,
        merge_s=merge_s,
        inner_steps_min=steps,
        batch_factor=plan.batch_factor if plan else 1,
        speed_up=gain.speed_up,
    )
    return Forecast(pace, cost, gain)


def least_uplink_mbit(spec: RunSpec, group: Group) -> int | None:
    """Returns the lowest of `UPLINKS_TRIED_MBIT` on which identical members are likely to gain."""
    for mbit in UPLINKS_TRIED_MBIT:
        if not forecast(spec, group.of(len(group.members), mbit)).gain.is_poor:
            return mbit
    return None


def adapts(spec: RunSpec) -> bool:
    """Returns whether `sync.adaptive` is set and has an effect."""
    return spec.rounds.are_planned or follows_links(spec)


class _Rounds(NamedTuple):
    plan: RoundPlan | None
    """None if the rounds are fixed."""
    payload_bytes: int
    merge_s: float


class WorkForecast(BaseModel, frozen=True):
    """The run on this machine alone, and in the expected group."""

    alone: Work
    together: Work

    @classmethod
    def of_loading(cls, load_s: float) -> WorkForecast:
        """Returns the forecast for a run whose steps cannot be timed beforehand, as in RL."""
        work = Work(
            elapsed_s=0.0, load_s=load_s, warm_up_s=0.0, steps_s=0.0, period_s=0.0, merge_s=0.0
        )
        return cls(alone=work, together=work)


def keep_work_forecast(directory: Path, forecast: WorkForecast) -> None:
    write_json(directory / _FILE, forecast)


def read_work_forecast(directory: Path) -> WorkForecast:
    """Returns the stored forecast, or one without any steps if there is none.

    There is none if this machine could not hold the model.
    """
    return read_json(directory / _FILE, WorkForecast) or WorkForecast.of_loading(0.0)


def read_evaluated_work(directory: Path, spec: RunSpec) -> Work | None:
    """Returns the work of the group that starts the run, or None if no evaluation is forecast."""
    forecast = read_work_forecast(directory)
    work = forecast.together if spec.sync.wait_for > 1 else forecast.alone
    return work if work.standard_sample_s else None


class TimeForecast(BaseModel):
    """The time from the command until the final result, alone and in the expected group."""

    alone: Duration
    together: Duration
    num_threads: int | None
    """The CPU threads with which each member trains, or None on a GPU."""
    uplink_mbit_min: int | None
    """The uplink from which that group is likely to beat one member, if there is one."""

    def lines(self) -> list[str]:
        """Renders each forecast with its phases."""
        head = f"{_UNTIL}, on {self._device}, {_LEFT_OUT}:"
        return [head, *map(_phases, self._durations)]

    def verdict(self) -> str:
        """Says on which uplinks the group is likely to beat one of its members."""
        kind = "machines" if self.num_threads else "GPUs"
        group = f"{self.together.num_members} {kind} like this one"
        if self.uplink_mbit_min is None:
            return f"{group} are unlikely to beat one alone, because the run is too short"
        return f"{group} need uplinks of roughly {self.uplink_mbit_min} Mbit/s to beat one alone"

    def summary(self) -> str:
        """Renders the totals, and how far they exceed the time left that the progress bar shows."""
        together = self.together
        totals = f"about {estimated_duration(self.alone.total_s)} on {self._device}"
        if together.num_members > 1:
            totals += f", or {estimated_duration(together.total_s)} {_group(together)}"
        ends = estimated_duration(together.before_s + together.after_s)
        return (
            f"{totals}, {_UNTIL} ({ends} of it to start and finish), "
            f"{_LEFT_OUT}{self._needed_links()}"
        )

    def _needed_links(self) -> str:
        """Names the uplinks that the group needs, unless any home has them or the run is brief."""
        mbit = self.uplink_mbit_min
        if not mbit or mbit <= min(UPLINKS_MBIT) or self.together.training_s < WARNED_RUN_MIN_S:
            return ""
        return f"; uplinks should have {mbit} Mbit/s"

    @property
    def _durations(self) -> list[Duration]:
        return [self.alone, self.together] if self.together.num_members > 1 else [self.alone]

    @property
    def _device(self) -> str:
        return plural(self.num_threads, "thread") if self.num_threads else "this GPU"


def _pace_of(spec: RunSpec, group: Group) -> Pace:
    """Returns the part of the forecast that does not depend on the links."""
    throughput = sum(member.speed for member in group.members)
    num_batches = (spec.end_tokens or 0) / (throughput * group.step_tokens)
    batch_steps = spec.inner.batch_steps
    if not spec.inner.critical_steps:
        return Pace(group.step_s, num_batches * group.step_s)
    cost = UpdateCost(group.overhead_s, (group.step_s - group.overhead_s) / batch_steps)
    rule = BatchRule(batch_steps, spec.inner.critical_steps)
    run_steps = num_batches * batch_steps if spec.end_tokens else math.inf
    steps = rule.least_steps(cost, len(group.members), run_steps)
    paced_s = batch_steps * cost.mean_step_s(steps)
    return Pace(paced_s, num_batches * paced_s, steps)


def _measurements(config: NodeConfig, group: Group, pace: Pace) -> Measurements:
    """Returns what the planning member would have measured by the middle of the run."""
    steps_s = [pace.step_s / config.batch_steps / member.speed for member in group.members]
    uplinks = [member.uplink_mbit * 1e6 / 8 for member in group.members]
    scale = Scale(
        num_members=len(steps_s),
        effective_members=len(steps_s),
        has_spreader=False,
        own_step_s=min(steps_s),
        run_s=pace.run_s,
        steers=config.autoscales,
        batch_steps=config.batch_steps,
        own_least_steps=pace.least_steps,
        pace_least_steps=pace.least_steps,
    )
    return Measurements(
        steps_s=steps_s,
        uplinks=uplinks,
        own_uplink=statistics.median_high(uplinks),
        sync_s=ROUND_TRIPS_S,
        scale=scale if config.fills_links else None,
        serving_uplinks=uplinks,
        crowded_steps_s=steps_s if group.shares_cores else (),
        alone_s=pace.run_s / 2 if len(steps_s) == 1 else 0.0,
    )


def _rounds(spec: RunSpec, config: NodeConfig, measured: Measurements) -> _Rounds:
    """Returns the rounds that the planner of the run's strategy chooses."""
    num_members = len(measured.steps_s)
    if config.gossip and config.gossip.sizes:
        sizes = config.gossip.sizes
        mixes = plan_mixes(config.times, sizes, measured, num_members)
        num_bytes = sizes.mix1_bytes(num_members, mixes.density or DENSITY_USUAL)
        return _Rounds(mixes, round(num_bytes), mixes.sync_s)
    if not config.adaptive:
        return _at_density(spec, measured, plan=None)
    if config.rolls_out:
        # The time of the rollouts is unknown here. It would only leave more time for the merges.
        work_s = config.times.inner_steps * max(measured.steps_s)
        waits = plan_waits(config.times, config.adaptive, measured, num_members, work_s)
        return _at_density(spec, measured, waits)
    return _planned_rounds(spec, config, config.adaptive, measured)


def _planned_rounds(
    spec: RunSpec, config: NodeConfig, payloads: Payloads, measured: Measurements
) -> _Rounds:
    """Plans twice, as a node does: before its first merge, and after it has timed that."""
    first = plan_rounds(config.times, payloads, measured)
    fragment_values = payloads.largest_share * payloads.num_values
    work = MergeWork(fragment_values, first.density or DENSE, len(measured.steps_s))
    sync_s = ROUND_TRIPS_S + work.delay_s
    if not first.density:  # A plan of sparse payloads allows for their uploads.
        sync_s += _at_density(spec, measured, first).merge_s / config.times.num_fragments
    second = plan_rounds(config.times, payloads, replace(measured, sync_s=sync_s))
    return _at_density(spec, measured, second)


def _at_density(spec: RunSpec, measured: Measurements, plan: RoundPlan | None) -> _Rounds:
    """Sizes the merges at the plan's density, or else at the spec's.

    A merge takes one upload to the synchronizer, and one from it to each other member.
    """
    num_members = len(measured.steps_s)
    density = (plan.density if plan else None) or spec.sync.density
    payload_bytes = _payload_bytes(spec, density)
    merge_bytes = _payload_bytes(spec, max(density, merge_density(density, num_members)))
    merge_s = (payload_bytes + (num_members - 1) * merge_bytes) / measured.own_uplink
    return _Rounds(plan, payload_bytes, merge_s)


def _payload_bytes(spec: RunSpec, density: float) -> int:
    wire = DENSE_WIRE if density == DENSE else spec.sync.wire
    return sum(expected_bytes(p.size, wire, density) for p in fragments_of(spec))


def _phases(duration: Duration) -> str:
    return (
        f"about {estimated_duration(duration.total_s)} {_group(duration)}: "
        f"{estimated_duration(duration.before_s)} to start, "
        f"{estimated_duration(duration.training_s)} to train, "
        f"{estimated_duration(duration.after_s)} to finish"
    )


def _group(duration: Duration) -> str:
    return f"with {duration.num_members} such members" if duration.num_members > 1 else "alone"
