"""Models chips that fail and return, and when a data-parallel job on them runs, at what speed.

Chips fail independently, each once per `interruption_s` on average. A cluster of N chips therefore
sees a Poisson process of rate N / interruption_s (Decoupled DiLoCo: MTBF = MTBI / N).

Delays follow an exponentiated Weibull distribution, as in the paper, which gives neither means nor
shapes. The means below are calibrated against all rows of its Table 1 together; see
`benchmarks/results/goodput.md`. The shapes are our choice. They hardly matter, because goodput
depends only on the means as long as a stop absorbs the failures that happen during it.

Chips fail and return in groups, called *slices*. A `Run` here is one stretch of training between
two stops of a job.

In a rigid job, a failure stops all chips until the failed slice is replaced and all have restarted.
In an elastic job, a failure stops all chips briefly. Training then resumes on the remaining slices,
and slices that return are taken in later. Both kinds keep their state in the memory of the
remaining slices, so no checkpoint is read. A failure costs only the current step and the stop, and
a further failure during a stop costs nothing more.

A learner of Decoupled DiLoCo is an elastic job with a share of the chips, so `goodput_decoupled.py`
builds its swarm from `elastic_runs` too.
"""

import heapq
import itertools
import math
import random
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, fields

from p2pdiloco.errors import UserError

YEAR_S = 365.25 * 24 * 3600
DELAY_SHAPE = 1.5
"""Exponent of the Weibull distribution; 1 would be memoryless."""
DELAY_POWER = 2
"""Power of the CDF, which makes very short delays rare. An integer, for a closed-form mean."""

_DAY_S = 24 * 3600.0
_RANGES = {
    "interruption_s": (1.0, 1e6 * YEAR_S),
    "slice_chips": (1, 1_000_000),
    "return_s": (0.0, 7 * _DAY_S),
    "standby_s": (0.0, 7 * _DAY_S),
    "scale_down_s": (0.0, _DAY_S),
    "scale_up_s": (0.0, _DAY_S),
    "restart_s": (0.0, _DAY_S),
    "replace_s": (0.0, _DAY_S),
    "step_s": (0.1, 60.0),
    "step_spread": (0.0, 0.9),
}

RESOLUTION_S = 10.0
"""Pauses up to this long do not count against uptime."""


def delay_s(mean_s: float, rng: random.Random) -> float:
    """Draws from (1 - exp(-(x / scale)^shape))^power with the given mean."""
    level: float = rng.random() ** (1 / DELAY_POWER)
    drawn: float = (-math.log1p(-level)) ** (1 / DELAY_SHAPE)
    return mean_s / _UNIT_MEAN * drawn


@dataclass(frozen=True, slots=True, kw_only=True)
class Cluster:
    """Failure rates and recovery times, shared by all rows. Invalid values raise UserError."""

    interruption_s: float = YEAR_S
    """Mean time between interruptions of one chip: a year in the paper."""
    slice_chips: int = 256
    """Chips that are out of use together when one of them fails."""
    return_s: float = 300.0
    """Mean time until a failed slice works again."""
    standby_s: float = 60.0
    """How long a recovered slice stands by.

    During that time, an elastic job takes the slice in at its next stop, and a rigid job uses it to
    replace the next slice that fails. Afterwards, an elastic job makes an extra stop for the slice,
    and a rigid job hands it back.
    """
    scale_down_s: float = 18.0
    """Mean stop of an elastic job after a failure. The other slices hold the whole state."""
    scale_up_s: float = 14.0
    """Mean stop of an elastic job that takes returned slices in."""
    restart_s: float = 66.0
    """Mean stop of a rigid job after a failure: every chip starts anew."""
    replace_s: float = 31.0
    """The mean extra time to obtain another slice if none stands by."""
    step_s: float = 1.0
    """Time of an inner step. A failure costs the step under way."""
    step_spread: float = 0.1
    """Each learner's step time is drawn from `step_s * (1 +- step_spread)`. Learners do not wait
    for each other, so the spread costs no goodput. All chips within one job have the same speed."""

    def __post_init__(self) -> None:
        for field in fields(self):
            least, most = _RANGES[field.name]
            value = getattr(self, field.name)
            if not least <= value <= most:
                raise UserError(
                    f"{field.name}: expected a number from {least:g} to {most:g}, got {value:g}"
                )


class Failures:
    """The chips of one job: when the next one fails, and when slices that failed work again."""

    def __init__(self, cluster: Cluster, num_chips: float, rng: random.Random):
        self._cluster = cluster
        self._rng = rng
        self._rate = num_chips / cluster.interruption_s
        self._returns: list[float] = []
        self.next_s = rng.expovariate(self._rate)

    @property
    def next_return_s(self) -> float:
        return self._returns[0] if self._returns else math.inf

    def fail(self) -> float:
        """Applies the next failure and returns its time."""
        now = self.next_s
        heapq.heappush(self._returns, now + delay_s(self._cluster.return_s, self._rng))
        self.next_s = now + self._rng.expovariate(self._rate)
        return now

    def take_return(self) -> float:
        """Takes the next slice to recover and returns its recovery time."""
        return heapq.heappop(self._returns)

    def returned_until(self, when: float) -> int:
        """Takes all slices that have recovered by `when`, and returns their number."""
        count = 0
        while self.next_return_s <= when:
            self.take_return()
            count += 1
        return count


class Standby:
    """Returned slices that wait for `standby_s`, and are gone afterwards."""

    def __init__(self, failures: Failures, standby_s: float):
        self._failures = failures
        self._standby_s = standby_s
        self._since: deque[float] = deque()

    def take(self, now: float) -> bool:
        """Takes a standby slice, and returns whether there was one."""
        while self._failures.next_return_s <= now:
            self._since.append(self._failures.take_return())
        while self._since and self._since[0] < now - self._standby_s:
            self._since.popleft()
        if self._since:
            self._since.popleft()
            return True
        return False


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


def _until_stop(failures: Failures, standby_s: float) -> tuple[int, bool, float]:
    """Returns the slices that came back meanwhile, whether a failure ends the run, and when."""
    num_back = 0
    due = math.inf
    while failures.next_return_s < min(failures.next_s, due):
        due = min(due, failures.take_return() + standby_s)
        num_back += 1
    return num_back, failures.next_s <= due, min(failures.next_s, due)


def _unit_mean() -> float:
    """Returns the mean at scale 1, by integrating the binomial expansion of the density."""
    terms: list[float] = [
        (-1) ** i * math.comb(DELAY_POWER - 1, i) * (i + 1) ** -(1 + 1 / DELAY_SHAPE)
        for i in range(DELAY_POWER)
    ]
    return DELAY_POWER * math.gamma(1 + 1 / DELAY_SHAPE) * math.fsum(terms)


_UNIT_MEAN = _unit_mean()
