"""Learns how much a sync delays the requests that this machine serves.

Each answered request gives a sample: its latency, the load when it arrived, and whether a sync was
under way. For a given load, the model predicts a bound on the latency with and without a sync, and
the share of answers that a sync would push beyond the server's latency target.

The bound is a quantile of the newest samples with a similar load. The level of that quantile
follows the bound's own errors, by adaptive conformal inference (Gibbs and Candes, 2021):

    level <- level + rate * (wanted share of misses - was missed)

In the long run, the share of misses is then right however the latencies behave. The status page
shows that share.
"""

from bisect import bisect_left, bisect_right, insort
from collections import deque
from dataclasses import dataclass, field
from math import ceil, fsum, inf, log2
from operator import mul

MISSES_WANTED = 0.05
"""The bound should hold for 95 % of the answers."""
ADAPTATION_RATE = 0.01
"""The step of the quantile's level.

About a hundred answers move it noticeably, but no burst does.
"""
ANSWERS_KEPT = 256
"""This many samples are kept per load level, with and without a sync; 13 lie above the bound."""
ANSWERS_MIN = 20
"""A load level with fewer samples than this borrows those of its neighbours."""
LEVELS = 16
"""The number of load levels into which the samples are sorted."""
LEVELS_PER_DOUBLING = 2
"""The levels per doubling of load + 1. They end at 0.4, 1, 1.8, 3, ...; the last starts at 180."""
EXTRA_GUESSED = 0.1
GUESS_ANSWERS = 100
"""The prior, that a sync makes `EXTRA_GUESSED` of the answers late, counts as this many samples.

That is about ten syncs. Under the prior, the best moment is the one with the fewest requests.
"""
EXTRA_MIN = 0.01
"""The least share of answers that a sync makes late, so that the quietest safe moment wins."""
OUTCOMES_KEPT = 500
"""`Coverage.share` is computed over this many of the newest answers."""
CHANGE_ANSWERS = 100
"""A change of the machine is detected in this many of the newest answers without a sync.

About half of them should be above the median of their load level.
"""
CHANGE_SHARE = 0.85
"""If more than this share is on one side, the machine has changed and the model is reset."""
_ALL_LEVELS = frozenset(range(LEVELS))


@dataclass(frozen=True, slots=True)
class LatencySample:
    """A served request: its latency, the load on arrival, and whether a sync overlapped it.

    The best measure of load is requests per second over a few seconds. Queue length predicts less
    well, and itself grows during a sync.
    """

    latency_s: float
    load: float
    syncing: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class Forecast:
    """The predicted effect of a sync that would start now."""

    target_s: float
    bound_s: float
    """The latency that 5 % of the answers exceed during the sync, or infinity if unknown."""
    quiet_bound_s: float
    """The latency that 5 % of the answers exceed without a sync, or infinity if unknown."""
    quiet_late: float
    """The share of the answers that is late even without a sync."""
    extra_late: float
    """The further share that the sync makes late."""
    rate: float
    """The answers per second."""

    @property
    def cost(self) -> float:
        """Answers per second that a sync would make late."""
        return self.extra_late * self.rate


@dataclass
class Coverage:
    """Tracks how often a bound has held, and adapts the level of its quantile."""

    level: float = MISSES_WANTED
    """The share of the samples above the bound. A miss lowers it, and so raises the bound."""
    outcomes: deque[bool] = field(default_factory=lambda: deque(maxlen=OUTCOMES_KEPT))

    def add(self, held: bool) -> None:
        self.outcomes.append(held)
        self.level += ADAPTATION_RATE * (MISSES_WANTED - (not held))

    @property
    def share(self) -> float | None:
        """The share of recent answers that kept the bound; the target is 95 %."""
        return sum(self.outcomes) / len(self.outcomes) if self.outcomes else None


class _Cell:
    """The newest latencies at one load level, both in order of arrival and sorted."""

    def __init__(self) -> None:
        self._newest: deque[float] = deque()
        self.ordered: list[float] = []

    def __len__(self) -> int:
        return len(self.ordered)

    def add(self, latency_s: float) -> None:
        if len(self._newest) == ANSWERS_KEPT:
            del self.ordered[bisect_left(self.ordered, self._newest.popleft())]
        self._newest.append(latency_s)
        insort(self.ordered, latency_s)

    def late(self, target_s: float) -> float:
        """Returns the share of the answers that exceed the target. The cell must not be empty."""
        return 1.0 - bisect_right(self.ordered, target_s) / len(self.ordered)

    def side_of_median(self, latency_s: float) -> float:
        """Returns 1 above the median, 0 below it, and 0.5 for a tie, which coarse clocks cause."""
        median_s = self.ordered[len(self.ordered) // 2]
        return 0.5 if latency_s == median_s else float(latency_s > median_s)


class LatencyModel:
    """Predicts latencies from recent answers, and starts afresh when the machine has changed."""

    def __init__(self) -> None:
        self.relearned = 0
        """How often the model was reset because the machine had changed."""
        self.num_answers = 0
        self._forget()

    def _forget(self) -> None:
        self.coverage = {syncing: Coverage() for syncing in (False, True)}
        self._cells = {
            (level, syncing): _Cell() for level in range(LEVELS) for syncing in (False, True)
        }
        self._newest: deque[tuple[LatencySample, float]] = deque(maxlen=CHANGE_ANSWERS)
        """The newest answers without a sync, each with its side of its level's median."""

    def add(self, answer: LatencySample) -> None:
        """Checks whether the current bound held for this answer, and then learns from it."""
        self.num_answers += 1
        bound_s = self.bound_s(answer.load, answer.syncing)
        if bound_s is not None:
            self.coverage[answer.syncing].add(answer.latency_s <= bound_s)
        cell = self._cells[level_of(answer.load), answer.syncing]
        if not answer.syncing and len(cell) >= ANSWERS_MIN:
            self._newest.append((answer, cell.side_of_median(answer.latency_s)))
            if self._has_changed():
                self._relearn()
                return
        cell.add(answer.latency_s)

    def bound_s(self, load: float, syncing: bool) -> float | None:
        """Returns the latency that the next answer exceeds with probability 5 %; None at first."""
        latencies = self._latencies_near(load, syncing)
        if not latencies:
            return None
        level = self.coverage[syncing].level
        # After too many misses, no finite bound is promised until the level has recovered.
        if level <= 0.0:
            return inf
        # The conformal quantile counts the next answer as one more sample.
        rank = ceil((1.0 - level) * (len(latencies) + 1))
        return latencies[min(max(rank, 1), len(latencies)) - 1]

    def late(self, load: float, syncing: bool, target_s: float) -> float | None:
        """Returns the share of the answers that exceed the target, or None without any samples."""
        latencies = self._latencies_near(load, syncing)
        if not latencies:
            return None
        return 1.0 - bisect_right(latencies, target_s) / len(latencies)

    def forecast(self, load: float, rate: float, target_s: float) -> Forecast | None:
        """Returns the effect of a sync, or None until there was an answer without one."""
        quiet_bound_s = self.bound_s(load, False)
        quiet_late = self.late(load, False, target_s)
        if quiet_bound_s is None or quiet_late is None:
            return None
        bound_s = self.bound_s(load, True)
        return Forecast(
            target_s=target_s,
            bound_s=inf if bound_s is None else bound_s,
            quiet_bound_s=quiet_bound_s,
            extra_late=self.extra_late(load, target_s),
            quiet_late=quiet_late,
            rate=rate,
        )

    def extra_late(self, load: float, target_s: float) -> float:
        """Returns the share of answers that a sync makes late at this load."""
        return self.extra_late_by_level(target_s)[level_of(load)]

    def extra_late_by_level(self, target_s: float) -> list[float]:
        """Returns `extra_late` for each load level.

        Samples are few, so each level's estimate is shrunk towards the overall estimate, which in
        turn is shrunk towards the prior.
        """
        nums = []
        extras = []
        for level in range(LEVELS):
            quiet = self._cells[level, False]
            syncing = self._cells[level, True]
            # A level counts only if it has samples both with and without a sync.
            nums.append(len(syncing) if len(quiet) else 0)
            extras.append(syncing.late(target_s) - quiet.late(target_s) if nums[-1] else 0.0)
        overall = _shrunk_mean(fsum(map(mul, nums, extras, strict=True)), sum(nums), EXTRA_GUESSED)
        return [
            max(EXTRA_MIN, _shrunk_mean(num * extra, num, overall))
            for num, extra in zip(nums, extras, strict=True)
        ]

    def _latencies_near(self, load: float, syncing: bool) -> list[float]:
        """Returns the sorted latencies at this load, adding those of nearby levels if too few."""
        level = level_of(load)
        found = list[float]()
        for distance in range(LEVELS):
            for near in sorted({level - distance, level + distance} & _ALL_LEVELS):
                found += self._cells[near, syncing].ordered
            if len(found) >= ANSWERS_MIN:
                break
        return sorted(found)

    def _has_changed(self) -> bool:
        if len(self._newest) < CHANGE_ANSWERS:
            return False
        above = sum(side for _, side in self._newest) / CHANGE_ANSWERS
        return above > CHANGE_SHARE or above < 1 - CHANGE_SHARE

    def _relearn(self) -> None:
        """Resets the model, and keeps only the newest answers."""
        newest = [answer for answer, _ in self._newest]
        self._forget()
        self.relearned += 1
        for answer in newest:
            self._cells[level_of(answer.load), False].add(answer.latency_s)


def _shrunk_mean(total: float, num: int, towards: float) -> float:
    """Returns the mean of `num` values, as if there had been `GUESS_ANSWERS` more at `towards`."""
    return (total + GUESS_ANSWERS * towards) / (num + GUESS_ANSWERS)


def level_of(load: float) -> int:
    """Returns the load level into which a load falls."""
    return min(LEVELS - 1, int(LEVELS_PER_DOUBLING * log2(1.0 + max(0.0, load))))
