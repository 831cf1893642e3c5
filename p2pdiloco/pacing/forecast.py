"""Predicts how many answers a sync would make late if it began now, and if it waited.

The cost of a sync is the number of answers, of a server on this machine, that it pushes beyond
their latency target. The sync may wait until the end of its `schedule.Window`.

A sync disturbs the requests of the coming seconds, not those of the past ones. The paper WA-DiLoCo
takes them from a known schedule of bursts. We predict them by a regression on the recent load,
fitted to this machine's own history.

The value of waiting is found by least-squares optimal stopping (Longstaff and Schwartz, 2001).
Going backwards from the end of the window, a sync begins wherever its predicted cost is at most the
predicted cost of waiting longer.

`LoadForecast` does both. `SyncLength` and `SyncProfile` tell it how long a sync usually takes, and
which of its seconds disturb the most.
"""

from bisect import bisect_right
from collections import Counter, deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from math import exp
from operator import mul
from statistics import fmean, median
from typing import NamedTuple

SECONDS_KEPT = 900
"""The length of the history to which the forecast is fitted."""
MEMORIES_S = (1.0, 2.0, 4.0, 8.0, 16.0, 32.0)
"""Time constants of the moving averages of the rate. Their differences show trends and rhythms."""
WAITS_S = (0, 1, 2, 3, 4, 6, 8, 11, 15, 20, 28, 40, 60, 90)
"""The waits whose cost is predicted. Any other wait counts as the next shorter one."""
REFIT_S = 30
"""The interval between fits, each of which takes some tens of milliseconds."""
RIDGE = 1.0
"""Shrinks the coefficients of standardized features, with the weight of this many seconds."""
_JITTER = 1e-8
"""Keeps the regression solvable under a constant load."""
SYNCS_KEPT = 8
"""The usual duration of a sync is the median of this many."""
SYNC_GUESSED_S = 3
"""The assumed duration of a sync, until one has been observed."""
GAP_S = 2
"""A sync may pause this long, such as between its upload and its download."""
EVEN_ANSWERS = 10
"""The prior is that a sync disturbs all its seconds equally, weighted as this many answers each."""


class Prospect(NamedTuple):
    """The answers that a sync is expected to make late: begun now, or at the best later moment."""

    now: float
    later: float


@dataclass
class SyncLength:
    """Estimates the usual duration of a sync, from whether one was under way in each second."""

    _lengths_s: deque[int] = field(default_factory=lambda: deque(maxlen=SYNCS_KEPT))
    _current_s: int = 0
    _pause_s: int = 0

    def add(self, syncing: bool) -> None:
        if syncing:
            self._current_s += 1 + self._pause_s
            self._pause_s = 0
        elif self._current_s:
            self._pause_s += 1
        if self._pause_s > GAP_S:
            self._lengths_s.append(self._current_s)
            self._current_s = self._pause_s = 0

    @property
    def seconds(self) -> int:
        return round(median(self._lengths_s)) if self._lengths_s else SYNC_GUESSED_S

    @property
    def elapsed_s(self) -> int:
        """The age of the sync in flight, including the last second; 0 if there is none."""
        return self._current_s + self._pause_s


class SyncProfile:
    """The share of late answers in each second of a sync.

    That share varies. Waiting for peers costs nothing, for example, while installing the merged
    weights stops every answer.
    """

    def __init__(self) -> None:
        self.length = SyncLength()
        self._seconds: deque[tuple[int, int, int]] = deque(maxlen=SECONDS_KEPT)
        """For each second with a sync: its place in the sync, its answers, and its late answers."""

    def add(self, syncing: bool, num_answers: int, num_late: int) -> None:
        self.length.add(syncing)
        if self.length.elapsed_s:
            self._seconds.append((self.length.elapsed_s - 1, num_answers, num_late))

    def weights(self) -> list[float]:
        """Returns the relative share of late answers in each second of a sync. Their mean is 1."""
        answers = Counter[int]()
        late = Counter[int]()
        for second, num_answers, num_late in self._seconds:
            answers[second] += num_answers
            late[second] += num_late
        # Adding 1 keeps every share above zero, even before any answer was late.
        overall = (late.total() + 1) / (answers.total() + 1)
        shares = [
            (late[second] + EVEN_ANSWERS * overall) / (answers[second] + EVEN_ANSWERS)
            for second in range(self.length.seconds)
        ]
        mean = fmean(shares)
        return [share / mean for share in shares]


class _Second(NamedTuple):
    """The load in one second, and the features from which the regression predicts."""

    level: int
    rate: float
    active: float
    features: tuple[float, ...]


class LoadForecast:
    """Forecasts the cost of a sync from the load in each past second.

    It keeps loads and not costs, because the cost of a sync at a given load is still being learnt.
    """

    def __init__(self) -> None:
        self._seconds: deque[_Second] = deque(maxlen=SECONDS_KEPT)
        self._averages: list[float] = []
        self._sync = SyncProfile()
        self._weights: list[list[float]] = []
        """For each of the first `WAITS_S`, the coefficients that predict the cost of that wait."""
        self._unfitted_s = 0

    def add(
        self,
        level: int,
        rate: float,
        active: float,
        syncing: bool,
        num_answers: int = 0,
        num_late: int = 0,
    ) -> None:
        """Records one second, in which `rate` requests arrived and `num_answers` were answered.

        `level` is the load level of `calibration.level_of`, and `active` the number of answers in
        progress.
        """
        before = self._averages or [rate] * len(MEMORIES_S)
        self._averages = [
            rate + exp(-1 / memory_s) * (average - rate)
            for memory_s, average in zip(MEMORIES_S, before, strict=True)
        ]
        # The constant feature gives the regression its intercept.
        self._seconds.append(_Second(level, rate, active, (1.0, active, *self._averages)))
        self._sync.add(syncing, num_answers, num_late)
        self._unfitted_s += 1

    @property
    def needs_fit(self) -> bool:
        return self._unfitted_s >= REFIT_S and len(self._seconds) >= 2 * self._sync.length.seconds

    def fit(self, extra_late: Sequence[float]) -> None:
        """Fits the forecast, given the share of answers that a sync delays at each load."""
        costs = self._costs(extra_late)
        rows = [second.features for second in self._seconds][: len(costs)]
        regression = _Regression(rows)
        self._weights = [regression.fit(costs)]
        self._unfitted_s = 0
        predicted = [_dot(row, self._weights[0]) for row in rows]
        # For each past second, `outcomes` is the cost that the stopping rule would have met, had it
        # been allowed the longest wait that is fitted so far.
        outcomes = costs
        for shorter_s, wait_s in pairwise(WAITS_S):
            if wait_s > len(costs) / 2:
                break
            skipped = wait_s - shorter_s
            # The last seconds have no successors, so their own outcomes stand in.
            waited = outcomes[skipped:] + outcomes[-skipped:]
            weights = regression.fit(waited)
            self._weights.append(weights)
            outcomes = [
                cost if now <= _dot(row, weights) else later
                for row, now, cost, later in zip(rows, predicted, costs, waited, strict=True)
            ]

    def prospect(self, left_s: float) -> Prospect | None:
        """Returns the prospect of a sync that may wait `left_s` more; None before the first fit."""
        if not self._weights:
            return None
        features = self._seconds[-1].features
        # A wait of one second is always allowed for, so that `later` is not `now` again.
        usable = self._weights[: bisect_right(WAITS_S, max(1.0, left_s))]
        now = max(0.0, _dot(features, usable[0]))
        later = max(0.0, _dot(features, usable[-1]))
        return Prospect(now, later)

    def _costs(self, extra_late: Sequence[float]) -> list[float]:
        """Returns the answers that a sync would have made late, for each past starting second."""
        weights = self._sync.weights()
        arrived = [extra_late[s.level] * s.rate for s in self._seconds]
        costs = []
        # A sync that starts after `second` delays the answers in progress, and the requests that
        # arrive from the next second, `first`, on. The newest seconds lack that future.
        for first, second in zip(
            range(1, len(arrived) - len(weights) + 1), self._seconds, strict=False
        ):
            in_progress = weights[0] * extra_late[second.level] * second.active
            arriving = _dot(weights, arrived[first : first + len(weights)])
            costs.append(in_progress + arriving)
        return costs


class _Regression:
    """Ridge regression of several targets on the same rows, since the core may not use numpy."""

    def __init__(self, rows: Sequence[Sequence[float]]) -> None:
        self._columns = list(zip(*rows, strict=True))
        gram = [[_dot(a, b) for b in self._columns] for a in self._columns]
        for i, column in enumerate(self._columns):
            variance = max(0.0, gram[i][i] / len(rows) - fmean(column) ** 2)
            # Scaling the penalty by the variance standardizes the feature, and spares the
            # intercept.
            gram[i][i] += RIDGE * variance + _JITTER * (1.0 + gram[i][i])
        self._inverse = _inverse(gram)

    def fit(self, targets: Sequence[float]) -> list[float]:
        moments = [_dot(column, targets) for column in self._columns]
        return [_dot(row, moments) for row in self._inverse]


def _inverse(matrix: Sequence[Sequence[float]]) -> list[list[float]]:
    """Inverts a positive definite matrix by Gauss-Jordan elimination, which needs no pivoting."""
    size = len(matrix)
    rows = [[*row, *(float(i == j) for j in range(size))] for i, row in enumerate(matrix)]
    for i in range(size):
        pivot = [value / rows[i][i] for value in rows[i]]
        rows = [[a - row[i] * b for a, b in zip(row, pivot, strict=True)] for row in rows]
        rows[i] = pivot
    return [row[size:] for row in rows]


def _dot(a: Iterable[float], b: Iterable[float]) -> float:
    return float(sum(map(mul, a, b, strict=True)))
