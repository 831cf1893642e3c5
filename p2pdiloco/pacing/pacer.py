"""Decides whether a sync would disturb this machine now, from its load and the run's policy.

The daemon reports the load once a second, and the core asks for a decision on each fragment. A node
that wants to wait says so in its heartbeats, and `schedule.is_put_off` decides whether it may.
"""

import random
from dataclasses import dataclass, replace

from p2pdiloco.pacing.calibration import Forecast, LatencyModel, LatencySample, level_of
from p2pdiloco.pacing.forecast import LoadForecast
from p2pdiloco.pacing.policies import (
    TOKENS_FULL,
    Calibrated,
    CostHistory,
    Decision,
    Fixed,
    Load,
    Moment,
    Policy,
    Pressure,
    PressureGate,
    RandomMoment,
    Tokens,
    WorkloadAware,
    decide,
)


@dataclass(frozen=True, slots=True)
class Served:
    """The requests that a local server has answered in the last second.

    `target_s` is the server's latency target, `load` its current load, and `rate` its answers per
    second.
    """

    target_s: float
    load: float
    rate: float
    answers: tuple[LatencySample, ...] = ()
    per_token: bool = False
    """Whether these are the node's own completions, whose times are in seconds per token."""
    active: int = 0
    """The answers in progress, if that is known."""
    syncing: bool = False
    """Whether a sync was in flight in this second."""

    @property
    def num_late(self) -> int:
        return sum(answer.latency_s > self.target_s for answer in self.answers)


@dataclass(frozen=True, slots=True, kw_only=True)
class NextSync:
    """When this node wants the next merge of one fragment."""

    fragment: int
    steps: int
    """The inner steps since the fragment was last received."""
    opens: int
    """The number of steps after which the fragment may be merged."""
    closes: int
    """The number of steps after which the merge can no longer be deferred."""
    asks_for_time: bool
    """Whether this node asks the synchronizer to defer the merge."""
    reason: str
    """Why this node wants the merge now, or wants to wait."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Latency:
    """A bound on the latency of answers at the current load."""

    bound_s: float | None
    """The time within which 95 % of the answers should come, or None if that is not known."""
    late: float | None
    """The share of answers that took longer than the target."""
    coverage: float | None
    """The share of recent answers that met their bound; the target is 0.95."""


def policy_called(name: str, rng: random.Random, tokens: int = TOKENS_FULL) -> Policy:
    """Returns the policy that a run spec names. Only the policy "tokens" uses `tokens`."""
    match name:
        case "tokens":
            return Tokens(tokens)
        case "load":
            return Load()
        case "pressure-gate":
            return PressureGate()
        case "workload-aware":
            return WorkloadAware()
        case "calibrated":
            return Calibrated()
        case "random":
            return RandomMoment(rng)
        case "fixed":
            return Fixed()
    raise ValueError(f"no policy is called {name!r}")


class Pacer:
    """Feeds the machine's measurements to the latency model, and asks the policy for decisions."""

    def __init__(self, policy: Policy) -> None:
        self.policy = policy
        self.model = LatencyModel()
        self._per_token = False
        self._other_model = LatencyModel()
        """The model for the other unit of latency, which is either per token or per answer."""
        self.pressure = Pressure()
        self.served: Served | None = None
        self.decisions: dict[int, Decision] = {}
        """The newest decision for each fragment."""

    @property
    def forecast(self) -> Forecast | None:
        """The effect of a sync now; None without a local server or enough samples."""
        served = self.served
        if served is None:
            return None
        return self.model.forecast(served.load, served.rate, served.target_s)

    def measured(self, pressure: Pressure, served: Served | None) -> None:
        """Takes the measurements of the last second."""
        self.pressure = pressure
        self.served = served
        if served is None:
            return
        if served.per_token != self._per_token:
            self._change_source()
        for answer in served.answers:
            self.model.add(answer)
        if not isinstance(self.policy, Calibrated):
            return
        forecast = self.forecast
        if forecast:
            self.policy.history.add(forecast.cost)
            load_forecast = self.policy.load_forecast
            load_forecast.add(
                level_of(served.load),
                served.rate,
                served.active,
                served.syncing,
                len(served.answers),
                served.num_late,
            )
            if load_forecast.needs_fit:
                load_forecast.fit(self.model.extra_late_by_level(served.target_s))

    def decide(self, moment: Moment) -> Decision:
        """Returns the policy's decision, and keeps it in `decisions`."""
        decision = self.decisions[moment.fragment] = decide(self.policy, moment)
        return decision

    def asks_for_time(self, moment: Moment) -> bool:
        """Returns whether this node wants the fragment's round to wait.

        A learner asks even before its own window opens, since faster ones may make the round due.
        """
        decision = self.decide(moment)
        if moment.steps < moment.opens:
            decision = decide(self.policy, replace(moment, steps=moment.opens))
        return not decision.sync

    def _change_source(self) -> None:
        """Switches between latencies per token and per answer, which cannot share a model."""
        self._per_token = not self._per_token
        self.model, self._other_model = self._other_model, self.model
        if isinstance(self.policy, Calibrated):
            self.policy.history = CostHistory()
            self.policy.load_forecast = LoadForecast()
