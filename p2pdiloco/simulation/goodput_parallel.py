"""Models data-parallel training under failures: when a job runs, and at what speed.

In a rigid job, a failure stops all chips until the failed slice is replaced and all have restarted.
In an elastic job, a failure stops all chips briefly. Training then resumes on the remaining slices,
and slices that return are taken in later. Both kinds keep their state in the memory of the
remaining slices, so no checkpoint is read. A failure costs only the current step and the stop, and
a further failure during a stop costs nothing more.

A learner of Decoupled DiLoCo is an elastic job with a share of the chips, so `goodput_decoupled.py`
builds its swarm from `elastic_runs` too.
"""

import itertools
import math
import random
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass

from p2pdiloco.simulation.goodput_failures import Cluster, Failures, Standby, delay_s

RESOLUTION_S = 10.0
"""Pauses up to this long do not count against uptime."""


@dataclass(frozen=True, slots=True)
class Run:
    """Training from `start` to `end`, in seconds, with the share `speed` of the chips."""

    start: float
    end: float
    speed: float
    torn: bool
    """Whether a failure ended this stretch of training in the middle of a step."""

    def useful_s(self, step_s: float) -> float:
        """Returns the equivalent time on all chips, less the step that a failure aborted."""
        full_s = (self.end - self.start) * self.speed
        return math.floor(full_s / step_s) * step_s if self.torn else full_s

    def within(self, start: float, end: float) -> Run:
        """Returns the part of this stretch that lies between `start` and `end`."""
        return Run(
            max(self.start, start), min(self.end, end), self.speed, self.torn and self.end <= end
        )


def elastic_runs(cluster: Cluster, num_chips: float, rng: random.Random) -> Iterator[Run]:
    """Yields runs endlessly, in time order. The gaps between them are the stops."""
    failures = Failures(cluster, num_chips, rng)
    num_slices = max(1.0, num_chips / cluster.slice_chips)
    start = 0.0
    num_out = 0
    while True:
        num_back, torn, end = _until_stop(failures, cluster.standby_s)
        yield Run(start, end, max(0.0, 1 - num_out / num_slices), torn)
        start = end + delay_s(cluster.scale_down_s if torn else cluster.scale_up_s, rng)
        while failures.next_s <= start:
            failures.fail()
            num_out += 1
        num_out -= num_back + failures.returned_until(start)


def _until_stop(failures: Failures, standby_s: float) -> tuple[int, bool, float]:
    """Returns the slices that came back meanwhile, whether a failure ends the run, and when."""
    num_back = 0
    due = math.inf
    while failures.next_return_s < min(failures.next_s, due):
        due = min(due, failures.take_return() + standby_s)
        num_back += 1
    return num_back, failures.next_s <= due, min(failures.next_s, due)


def rigid_runs(cluster: Cluster, num_chips: float, rng: random.Random) -> Iterator[Run]:
    """Yields runs endlessly, in time order. The gaps between them are the stops."""
    failures = Failures(cluster, num_chips, rng)
    standby = Standby(failures, cluster.standby_s)
    start = 0.0
    while True:
        end = failures.fail()
        yield Run(start, end, 1.0, torn=True)
        replace_s = 0.0 if standby.take(end) else delay_s(cluster.replace_s, rng)
        start = end + delay_s(cluster.restart_s, rng) + replace_s
        while failures.next_s <= start:
            failures.fail()


def window(runs: Iterable[Run], start: float, end: float) -> list[Run]:
    """Clips the runs to a window."""
    reach = itertools.takewhile(lambda run: run.start < end, runs)
    return [run.within(start, end) for run in reach if run.end > start]


def goodput(jobs: Sequence[Sequence[Run]], span_s: float, step_s: float) -> float:
    """Returns the share of the chip time spent on finished steps. All jobs must be of one size."""
    useful_s = sum(run.useful_s(step_s) for runs in jobs for run in runs)
    return useful_s / (span_s * len(jobs))


def stepping_s(jobs: Sequence[Sequence[Run]]) -> float:
    """Returns the time that the jobs had for steps, scaled by the share of their chips in use."""
    return sum((run.end - run.start) * run.speed for runs in jobs for run in runs)


def uptime(jobs: Sequence[Sequence[Run]], span_s: float, resolution_s: float) -> float:
    """Returns the share of time in which any job trains, ignoring `resolution_s` per pause."""
    running = (run for runs in jobs for run in runs if run.speed > 0)
    down_s = 0.0
    up_to = 0.0
    for run in sorted(running, key=lambda run: run.start):
        down_s += max(0.0, run.start - up_to - resolution_s)
        up_to = max(up_to, run.end)
    return 1 - (down_s + max(0.0, span_s - up_to - resolution_s)) / span_s
