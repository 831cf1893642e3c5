"""The loads and windows of the pacing benchmarks, and the oracle that knows a load in advance."""

import random
from bisect import bisect_right
from collections.abc import Callable
from dataclasses import dataclass, field
from math import inf, pi, sin

from p2pdiloco.pacing.policies import Moment

STEPS_PER_PERIOD = 80
SLACK_STEPS = 60
QUIET_RATE, BURST_RATE = 1.5, 6.0
"""Requests per second."""
TAIL_S = 3.0
"""Half of the shortest pause between bursts."""
KINDS = ("bursty", "wave", "periodic", "memoryless")


@dataclass(frozen=True, slots=True)
class Schedule:
    """Requests per second over time, known in advance to the oracle alone."""

    kind: str
    seed: int
    length_s: float
    bursts: tuple[tuple[float, float], ...] = ()

    @classmethod
    def drawn(cls, kind: str, seed: int, length_s: float) -> Schedule:
        """`bursty`: spells of 4 to 9 s, quiet for 6 to 18 s; `memoryless`: exponential spells of
        the same means; `periodic`: 30 s in every 120, as in the paper; `wave`: a sine of 40 s."""
        rng, at, bursts = random.Random(seed), 0.0, []
        if kind == "periodic":
            at = -rng.uniform(0, 120)
        while at < length_s:
            quiet_s, burst_s = _spells(kind, rng)
            at += quiet_s
            end = at + burst_s
            bursts.append((at, end))
            at = end
        return cls(kind, seed, length_s, tuple(bursts))

    @classmethod
    def of_bursts(cls, seed: int, num_bursts: int) -> Schedule:
        """A piece of `bursty` that begins and ends inside a pause. Pieces join to that load."""
        rng, at, bursts = random.Random(seed), -TAIL_S, []
        for _ in range(num_bursts):
            quiet_s, burst_s = _spells("bursty", rng)
            bursts.append((at + quiet_s, at := at + quiet_s + burst_s))
        return cls("bursty", seed, at + TAIL_S, tuple(bursts))

    def rate(self, t: float) -> float:
        if self.kind == "wave":
            share = (1 + sin(2 * pi * t / 40 + self.seed)) / 2
            return QUIET_RATE + (BURST_RATE - QUIET_RATE) * share
        begun = bisect_right(self.bursts, (t, inf))
        busy = begun and t < self.bursts[begun - 1][1]
        return BURST_RATE if busy else QUIET_RATE

    def requests_between(self, start: float, end: float) -> float:
        """As many are expected."""
        return sum(self.rate(start + 0.1 * n) for n in range(round((end - start) / 0.1))) * 0.1


def _spells(kind: str, rng: random.Random) -> tuple[float, float]:
    """Returns the seconds of the next pause, and of the burst after it."""
    if kind == "periodic":
        return 90.0, 30.0
    if kind == "memoryless":
        return rng.expovariate(1 / 12), rng.expovariate(1 / 6.5)
    return rng.uniform(6, 18), rng.uniform(4, 9)


@dataclass
class Oracle:
    """Knows the schedule: syncs at the moment of its window that meets the fewest requests."""

    schedule: Schedule
    elapsed_s: Callable[[], float]
    duration_s: Callable[[], float]
    _planned: dict[int, float] = field(default_factory=dict)

    def judge(self, moment: Moment) -> tuple[bool, str]:
        now = self.elapsed_s()
        if moment.version not in self._planned:
            starts = [now + 0.25 * n for n in range(1 + round(moment.left_s / 0.25))]
            self._planned[moment.version] = min(starts, key=self._requests_met)
        return now >= self._planned[moment.version], "the schedule says so"

    def _requests_met(self, start: float) -> float:
        """Includes those in progress at the start, and those that queue behind the last."""
        return self.schedule.requests_between(start - 0.3, start + self.duration_s() + 0.7)
