"""Plays a load against a pacing policy on a modelled server.

Service times, the duration of a sync and the learner's pace are drawn from a `Trace`. Requests
arrive at the rate of a schedule, and are served in order. The policies are the product's, and their
calibration starts from nothing.
"""

import heapq
import random
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from statistics import fmean

from benchmarks.pacing.loads import BURST_RATE, SLACK_STEPS, STEPS_PER_PERIOD, Oracle, Schedule
from p2pdiloco.pacing.calibration import LatencySample
from p2pdiloco.pacing.forecast import LoadForecast
from p2pdiloco.pacing.pacer import Pacer, Served
from p2pdiloco.pacing.policies import (
    Calibrated,
    Fixed,
    Load,
    Moment,
    Policy,
    Pressure,
    PressureGate,
    RandomMoment,
    WorkloadAware,
)
from p2pdiloco.pacing.schedule import SyncTimes, next_offset, window

TICK_S = 0.25
TELL_TICKS = 4
"""Once a second, as in a node."""
RATE_S = 3.0
TOKENS_PER_STEP = 512

TIMES = SyncTimes(
    inner_steps=STEPS_PER_PERIOD,
    num_fragments=1,
    overlap_steps=2,
    quorum=1,
    grace_factor=0.8,
    slack_steps=SLACK_STEPS,
)


@dataclass(frozen=True, slots=True)
class Trace:
    """An answer is a pair: its service time, and what link and client add to its latency."""

    quiet: Sequence[tuple[float, float]]
    syncing: Sequence[tuple[float, float]]
    sync_s: Sequence[float]
    step_s: float


@dataclass(slots=True)
class _Request:
    arrived: float
    quiet: tuple[float, float]
    syncing: tuple[float, float]
    load: float = 0.0


@dataclass
class Outcome:
    late: int = 0
    answers: int = 0
    syncs: int = 0
    periods: list[int] = field(default_factory=list)

    @property
    def percent(self) -> float:
        return 100 * self.late / max(1, self.answers)


class Replay:
    """One run of one policy; the same seed gives all policies the same requests."""

    def __init__(
        self, trace: Trace, schedule: Schedule, target_s: float, burst_rate: float, seed: int
    ) -> None:
        self.trace, self.schedule, self.target_s = trace, schedule, target_s
        self.burst_rate = burst_rate
        self.now = 0.0
        self.sync_until = float("-inf")
        self.sync_began = float("-inf")
        self.outcome = Outcome()
        self.pacer = Pacer(Fixed())
        rng = random.Random(seed)
        self.sync_rng = random.Random(seed + 1)
        self._requests = deque(_requests(trace, schedule, rng))
        self._waiting: deque[_Request] = deque()
        self._leaving: list[tuple[float, float, float, bool]] = []
        self._free_at = 0.0
        self._told: list[LatencySample] = []
        self._came: deque[float] = deque()
        self._num_came = 0

    def run(self, make: Callable[[Replay], Policy]) -> Outcome:
        self.pacer.policy = make(self)
        began_s, offset, version, ticks, then = 0.0, 0, 1, 0, 0.0
        while self.now < self.schedule.length_s:
            self.now += TICK_S
            ticks += 1
            self._serve()
            if ticks % TELL_TICKS == 0:
                self._tell()
            steps = int((self.now - began_s) / self.trace.step_s)
            opens, closes = window(TIMES, 0, version, offset)
            if self.now < self.sync_until or steps < opens:
                continue
            moment = self._moment(version, steps, opens, closes, self.now - then)
            if self.pacer.decide(moment).sync:
                offset = next_offset(TIMES, 0, version + 1, offset, steps)
                began_s += steps * self.trace.step_s
                self.sync_began, then = self.now, self.now
                self.sync_until = self.now + self.sync_rng.choice(self.trace.sync_s)
                self.outcome.syncs += 1
                self.outcome.periods.append(steps)
                version += 1
        return self.outcome

    def _moment(
        self, version: int, steps: int, opens: int, closes: int, staleness_s: float
    ) -> Moment:
        return Moment(
            fragment=0,
            version=version,
            steps=steps,
            tokens=steps * TOKENS_PER_STEP,
            opens=opens,
            closes=closes,
            step_s=self.trace.step_s,
            staleness_s=staleness_s,
            loss_fall=0.0002 * steps,
            pressure=self.pacer.pressure,
            forecast=self.pacer.forecast,
        )

    def _is_syncing(self, at: float) -> bool:
        return self.sync_began <= at < self.sync_until

    def _serve(self) -> None:
        while self._requests and self._requests[0].arrived <= self.now:
            request = self._requests.popleft()
            self._work(request.arrived)
            self._came.append(request.arrived)
            self._num_came += 1
            request.load = self._rate(request.arrived)
            self._waiting.append(request)
        self._work(self.now)
        while self._leaving and self._leaving[0][0] <= self.now:
            _, latency_s, load, syncing = heapq.heappop(self._leaving)
            self._told.append(LatencySample(latency_s, load, syncing))

    def _rate(self, now: float) -> float:
        """Requests per second, lately."""
        while self._came and self._came[0] < now - RATE_S:
            self._came.popleft()
        return len(self._came) / RATE_S

    def _work(self, until: float) -> None:
        while self._waiting:
            start = max(self._free_at, self._waiting[0].arrived)
            if start > until:
                return
            request = self._waiting.popleft()
            service_s, _ = request.syncing if self._is_syncing(start) else request.quiet
            self._free_at = start + service_s
            _, added_s = request.syncing if self._is_syncing(self._free_at) else request.quiet
            done = self._free_at + added_s
            touched = self.sync_began < done and request.arrived < self.sync_until
            self._answered(request, done, touched)

    def _answered(self, request: _Request, done: float, syncing: bool) -> None:
        latency_s = done - request.arrived
        late = latency_s > self.target_s
        self.outcome.answers += 1
        self.outcome.late += late
        heapq.heappush(self._leaving, (done, latency_s, request.load, syncing))

    def _tell(self) -> None:
        rate = self._rate(self.now)
        pressure = Pressure(
            link=float(self._is_syncing(self.now)), serving=min(1.0, rate / self.burst_rate)
        )
        passed_s = TELL_TICKS * TICK_S
        served = Served(
            self.target_s,
            rate,
            self._num_came / passed_s,
            tuple(self._told),
            active=len(self._waiting) + len(self._leaving),
            syncing=self.sync_until > self.now - passed_s,
        )
        self._told, self._num_came = [], 0
        uses_forecast = isinstance(self.pacer.policy, Calibrated | WorkloadAware)
        self.pacer.measured(pressure, served if uses_forecast else None)


def _requests(trace: Trace, schedule: Schedule, rng: random.Random) -> list[_Request]:
    """A Poisson process at the schedule's rate, by thinning."""
    at, found, most = 0.0, [], BURST_RATE
    while at < schedule.length_s:
        at += rng.expovariate(most)
        quiet, syncing = rng.choice(trace.quiet), rng.choice(trace.syncing)
        if rng.random() < schedule.rate(at) / most:
            found.append(_Request(at, quiet, syncing))
    return found


class NoOutlook(LoadForecast):
    """Never predicts, so that `Calibrated` judges by the load of the last seconds alone."""

    def fit(self, extra_late: Sequence[float]) -> None:
        pass


POLICIES: dict[str, Callable[[Replay], Policy]] = {
    "fixed H": lambda replay: Fixed(),
    "load": lambda replay: Load(),
    "pressure gate": lambda replay: PressureGate(),
    "workload-aware": lambda replay: WorkloadAware(),
    "random": lambda replay: RandomMoment(replay.sync_rng),
    "calibrated, no outlook": lambda replay: Calibrated(load_forecast=NoOutlook()),
    "calibrated": lambda replay: Calibrated(),
    "oracle": lambda replay: Oracle(
        replay.schedule, lambda: replay.now, lambda: fmean(replay.trace.sync_s)
    ),
}
