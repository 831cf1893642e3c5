"""Simulates M learners that merge by the production protocol, under failures or at mixed speeds.

Each learner is an elastic job with a share of the chips, and one machine of the `World`. When its
job stops, its node is killed; it then restarts from disk and catches up while the others keep
merging. A learner that blocks ends the run with `PromiseBroken`.

The protocol code is too slow for the thousands of failures that a narrow confidence interval needs.
Goodput is therefore the product of two factors. One is the share of time that failures leave to M
independent learners, from a long run of the failure process alone. The other is the protocol's
efficiency in a short window of the World, where catch-ups and aborted steps lose time.

`run_decoupled` does that for one cell of the paper's table. `run_mixed` repeats the paper's
experiment with two kinds of accelerator, which has no failures.
"""

import random
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from statistics import fmean

from p2pdiloco.simulation.goodput_failures import (
    RESOLUTION_S,
    Cluster,
    Run,
    elastic_runs,
    stepping_s,
    uptime,
    window,
)
from p2pdiloco.simulation.learner import LEARNER_START_S
from p2pdiloco.simulation.machine import Machine
from p2pdiloco.simulation.runtime import Swarm
from p2pdiloco.simulation.world import World

LEAD_S = 20.0
"""Warm-up before the first failure, in which all nodes start and fetch the genesis weights."""
WINDOW_LEARNER_STEPS = 1200
"""Window length in steps, summed over the learners. Each takes at least `WINDOW_STEPS_MIN`."""
WINDOW_STEPS_MIN = 100
INNER_STEPS = 24
"""H of the paper."""
NUM_FRAGMENTS = 6
"""The number of fragments, P. The paper has 24, but fewer and larger merges simulate faster."""
OVERLAP_STEPS = 2
LOOK_EVERY_S = 0.5
PAPER_SWARM = Swarm(
    num_machines=8,
    num_fragments=NUM_FRAGMENTS,
    inner_steps=INNER_STEPS,
    overlap_steps=OVERLAP_STEPS,
    is_robust=False,  # The paper's rounds wait for no second member.
)

MIXED_STEPS_S = (1.0,) * 4 + (1.18,) * 4
MIXED_NOISE = 0.1
"""The relative standard deviation of a step's time."""
WORLD_NOISE = 0.1 / 3**0.5
"""Standard deviation of the World's own step jitter, which is uniform within 10 %."""
MIXED_WINDOW_S = 60.0
BARRIERS = 10_000
GRACE_FACTOR = 0.8


@dataclass(frozen=True, slots=True)
class Merging:
    """The protocol's statistics in one window of the World."""

    window_s: float
    efficiency: float
    """Steps taken, as a share of those that fit into the time that failures left."""
    num_merges: int
    num_contributions: int
    num_forks: int
    merged_tokens: int
    processed_tokens: int
    """This count and `merged_tokens` come from the ledgers of the nodes that were up at the end."""
    longest_pause_s: float
    """Longest time in which no learner finished a step."""


@dataclass(frozen=True, slots=True)
class Decoupled:
    """One seed of one cell."""

    goodput: float
    uptime: float
    uptime_instant: float
    """Uptime that counts every pause, however short."""
    merging: Merging


def run_decoupled(
    cluster: Cluster, num_chips: int, num_learners: int, span_s: float, seed: int
) -> Decoupled:
    """Simulates one cell, following the failure process for `span_s`."""
    rng = random.Random(f"failures {seed}")
    share = num_chips / num_learners
    jobs = [window(elastic_runs(cluster, share, rng), 0.0, span_s) for _ in range(num_learners)]
    merging = merge_under_failures(cluster, num_chips, num_learners, seed)
    available = stepping_s(jobs) / (span_s * num_learners)
    return Decoupled(
        goodput=available * merging.efficiency,
        uptime=uptime(jobs, span_s, RESOLUTION_S),
        uptime_instant=uptime(jobs, span_s, 0.0),
        merging=merging,
    )


def merge_under_failures(cluster: Cluster, num_chips: int, num_learners: int, seed: int) -> Merging:
    """Runs one window of the World. Raises PromiseBroken if the protocol breaks a promise."""
    window_s = cluster.step_s * max(WINDOW_STEPS_MIN, WINDOW_LEARNER_STEPS / num_learners)
    rng = random.Random(f"window {seed}")
    # The window begins once the failure process is in its steady state.
    settled_s = 2 * (cluster.return_s + cluster.standby_s)
    endless = (elastic_runs(cluster, num_chips / num_learners, rng) for _ in range(num_learners))
    jobs = [window(each, settled_s, settled_s + window_s) for each in endless]
    swarm = replace(
        PAPER_SWARM,
        num_machines=num_learners,
        step_s=cluster.step_s,
        step_spread=cluster.step_spread,
    )
    world = World(seed, swarm)
    world.start_all()
    world.run(until=LEAD_S)
    meter = _Meter(world)
    for machine, runs in zip(world.machines.values(), jobs, strict=True):
        _schedule(world, machine, runs, LEAD_S - settled_s, LEAD_S + window_s)
    world.run(until=LEAD_S + window_s)
    return meter.result(window_s, stepping_s(jobs))


class _Meter:
    """Measures steps, merges and pauses from its creation on."""

    def __init__(self, world: World):
        self.world = world
        self._begun_s = self._seen_s = self._worked_s()
        self._records = set(world.records)
        self._forks = world.checkers.forks
        self._since = world.now
        self._longest_s = 0.0
        self._sample()

    def _worked_s(self) -> float:
        """Returns the total time of all finished steps, at each learner's full speed."""
        learners = [machine.learner for machine in self.world.machines.values()]
        return sum(learner.steps_total * learner.step_s for learner in learners)

    def _sample(self) -> None:
        world = self.world
        worked_s = self._worked_s()
        if worked_s > self._seen_s:
            self._seen_s = worked_s
            self._since = world.now
        self._longest_s = max(self._longest_s, world.now - self._since)
        world.at(world.now + LOOK_EVERY_S, self._sample)

    def result(self, window_s: float, possible_s: float) -> Merging:
        world = self.world
        merges = [r for digest, r in world.records.items() if digest not in self._records]
        totals = [world.checkers.totals(machine) for machine in world.up]
        worked_s = self._worked_s() - self._begun_s
        return Merging(
            window_s=window_s,
            efficiency=worked_s / possible_s if possible_s else 1.0,
            num_merges=len(merges),
            num_contributions=sum(len(record.contributors) for record in merges),
            num_forks=world.checkers.forks - self._forks,
            merged_tokens=sum(t.merged for t in totals),
            processed_tokens=sum(t.processed for t in totals),
            longest_pause_s=self._longest_s,
        )


@dataclass(frozen=True, slots=True)
class Mixed:
    """The result of one policy. `contributors` is the mean number of contributors per merge."""

    policy: str
    published: float
    goodput: float
    contributors: float


def run_mixed(seed: int) -> tuple[Mixed, ...]:
    """Measures the cost of stragglers in a swarm with two kinds of accelerator, for each policy.

    The paper's experiment has 4 learners of one kind and 4 whose steps take 18 % longer, with 10 %
    of noise on every step. *K = M* is the synchronous baseline, in which every learner waits for
    the slowest at every step. *K = 1* merges with whoever reports first. *K = 1 with grace* first
    waits for the adaptive window of the paper's Eq. 3. Both K = 1 policies run the production
    protocol, in which no learner ever waits.

    Goodput is the share of the learners' time in which they compute.
    """
    num_learners = float(len(MIXED_STEPS_S))
    return (
        Mixed("K = M, everybody waits", 0.84, synchronous_goodput(seed), num_learners),
        Mixed("K = 1", 1.0, *_run_mixed_world(seed, grace_factor=0.0)),
        Mixed("K = 1 with grace", 1.0, *_run_mixed_world(seed, GRACE_FACTOR)),
    )


def synchronous_goodput(seed: int) -> float:
    """Returns the goodput with a barrier after every step, and a network that costs nothing."""
    rng = random.Random(f"barriers {seed}")
    worked_s = passed_s = 0.0
    for _ in range(BARRIERS):
        steps_s = [step_s * _noise(rng, MIXED_NOISE) for step_s in MIXED_STEPS_S]
        worked_s += sum(steps_s)
        passed_s += max(steps_s) * len(steps_s)
    return worked_s / passed_s


def _schedule(
    world: World, machine: Machine, runs: Sequence[Run], shift_s: float, end: float
) -> None:
    """Runs the node during each of its job's `runs`, and kills it in between.

    `shift_s` converts the job's times to the world's. The node starts early, so that its learner is
    ready when a run begins.
    """

    def begin(speed: float) -> None:
        machine.learner.slowdown = 1 / speed
        world.start(machine)

    if not runs or runs[0].start + shift_s > world.now:
        world.crash(machine)
    stopped_s = world.now
    for run in runs:
        if run.speed > 0:
            ready_s = max(stopped_s, run.start + shift_s - LEARNER_START_S)
            world.at(ready_s, partial(begin, run.speed))
        stopped_s = run.end + shift_s
        if stopped_s < end:
            world.at(stopped_s, lambda: world.crash(machine))


def _noise(rng: random.Random, deviation: float) -> float:
    return max(0.5, rng.gauss(1.0, deviation))


def _run_mixed_world(seed: int, grace_factor: float) -> tuple[float, float]:
    """Returns the goodput and the mean contributors per merge of the production protocol."""
    swarm = replace(PAPER_SWARM, num_machines=len(MIXED_STEPS_S), grace_factor=grace_factor)
    world = World(seed, swarm)
    rng = random.Random(f"noise {seed}")
    for machine, step_s in zip(world.machines.values(), MIXED_STEPS_S, strict=True):
        machine.learner.step_s = step_s
        _vary(world, machine, rng)
    world.start_all()
    world.run(until=LEAD_S)
    before = set(world.records)
    computing = []
    for sample in range(int(MIXED_WINDOW_S / LOOK_EVERY_S)):
        world.run(until=LEAD_S + sample * LOOK_EVERY_S)
        computing += [machine.learner.stepping for machine in world.machines.values()]
    merges = [record for digest, record in world.records.items() if digest not in before]
    return fmean(computing), fmean(len(record.contributors) for record in merges)


def _vary(world: World, machine: Machine, rng: random.Random) -> None:
    """Redraws the speed about once a step, so that the total jitter is `MIXED_NOISE`."""
    machine.learner.slowdown = _noise(rng, (MIXED_NOISE**2 - WORLD_NOISE**2) ** 0.5)
    world.at(world.now + machine.learner.step_s, lambda: _vary(world, machine, rng))
