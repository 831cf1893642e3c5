"""Policies that choose the moment of a sync within its window.

A sync may slow the machine's other work, so it can come at any step of a `schedule.Window`. The
window opens when the merge is due, usually after H steps, and closes when the run's slack is used
up.

A policy looks at one moment and answers "sync" or "wait", with a reason. `decide` keeps every
policy within the window.

`Fixed`, `Tokens`, `Load`, `PressureGate` and `WorkloadAware` are the policies of WA-DiLoCo
(Maincode, 2026), which chooses when an outer sync may disturb serving on shared machines.
`Calibrated` is ours. It compares what a sync would cost now, as measured on this machine, with the
expected cost after waiting. `RandomMoment` is the baseline that the others must beat.
"""

import operator
import random
from collections import deque
from dataclasses import astuple, dataclass, field
from itertools import pairwise
from math import exp
from statistics import fmean
from typing import NamedTuple, Protocol

from p2pdiloco.pacing.calibration import Forecast
from p2pdiloco.pacing.forecast import LoadForecast

LOSS_FALL_FULL = 0.05
"""A fall in loss of this many nats since the last sync counts as full progress."""
TOKENS_FULL = 1_000_000
"""This many tokens since the last sync count as full progress."""
STALENESS_FULL_S = 1800.0
"""This much time since the last sync counts as full staleness."""
COSTS_KEPT = 600
"""The costs kept, one per second: ten minutes cover some cycles of the machine's other work."""
GAIN_MIN = 0.01
"""Waiting must promise to save this many late answers."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Pressure:
    """The utilization of each shared resource, from 0 (idle) to 1 (saturated)."""

    link: float = 0.0
    serving: float = 0.0
    checkpoint: float = 0.0
    """1 while the learner saves a checkpoint or the node waits for its disk, and otherwise 0."""
    owner: float = 0.0
    """The share of the processors that other programs use. It is named for the machine's owner."""

    @property
    def highest(self) -> tuple[float, str]:
        """The highest utilization, with a name for users."""
        named = (
            (self.link, "the link"),
            (self.serving, "serving"),
            (self.checkpoint, "a checkpoint"),
            (self.owner, "other programs"),
        )
        return max(named, key=lambda pair: pair[0])


@dataclass(frozen=True, slots=True, kw_only=True)
class Moment:
    """The inputs of a policy, for one fragment.

    The learner received the version before `version` `staleness_s` seconds ago. Since then it has
    trained `steps` steps with `tokens` tokens, and its loss has fallen by `loss_fall` nats.

    The sync must come between the steps `opens` and `closes`. `forecast` is None until a server on
    this machine has been measured.
    """

    fragment: int
    version: int
    steps: int
    tokens: int
    opens: int
    closes: int
    step_s: float
    staleness_s: float = 0.0
    loss_fall: float = 0.0
    pressure: Pressure = Pressure()
    forecast: Forecast | None = None

    @property
    def left_s(self) -> float:
        """The time for which the sync can still be put off."""
        return max(0, self.closes - self.steps) * self.step_s


class Decision(NamedTuple):
    """A policy's answer. `wait_steps` is the most steps until the sync, and 0 for a sync now."""

    sync: bool
    reason: str
    wait_steps: int = 0


class Policy(Protocol):
    """Chooses the moment of a sync."""

    def judge(self, moment: Moment) -> tuple[bool, str]:
        """Returns whether to sync at a moment inside the window, and why."""
        ...


def decide(policy: Policy, moment: Moment) -> Decision:
    """Returns the policy's decision, clamped to the window."""
    steps = moment.steps
    left = moment.closes - moment.steps
    if steps < moment.opens:
        return Decision(False, f"{steps} of {moment.opens} steps are done", left)
    if left <= 0:
        return Decision(True, f"put off as long as it may be: {moment.closes} steps are done")
    sync, reason = policy.judge(moment)
    return Decision(sync, reason, 0 if sync else left)


# -------------------------------------------------------------------- as published


@dataclass(frozen=True, slots=True)
class Fixed:
    """Syncs as soon as the window opens, after H steps."""

    def judge(self, moment: Moment) -> tuple[bool, str]:
        return True, f"{moment.steps} steps are done"


@dataclass(frozen=True, slots=True)
class Tokens:
    """Syncs after a fixed number of tokens."""

    tokens: int = TOKENS_FULL

    def judge(self, moment: Moment) -> tuple[bool, str]:
        return moment.tokens >= self.tokens, f"{moment.tokens} of {self.tokens} tokens are done"


_LOAD_WEIGHTS = Pressure(link=0.5, serving=0.75, checkpoint=0.25, owner=0.75)
"""WA-DiLoCo's weights for network, inference and checkpoint. Other programs weigh like serving."""


def _weighted(pressure: Pressure, weights: Pressure = _LOAD_WEIGHTS) -> float:
    return float(sum(map(operator.mul, astuple(pressure), astuple(weights), strict=True)))


@dataclass(frozen=True, slots=True)
class Load:
    """Waits while the weighted load is above the limit. Weights and limit are as published."""

    limit: float = 0.6

    def judge(self, moment: Moment) -> tuple[bool, str]:
        load = _weighted(moment.pressure)
        return load <= self.limit, f"the load is {load:.2f}, the limit {self.limit:.2f}"


@dataclass(frozen=True, slots=True)
class PressureGate:
    """Waits while any utilization is above the limit."""

    limit: float = 0.6

    def judge(self, moment: Moment) -> tuple[bool, str]:
        pressure, name = moment.pressure.highest
        return pressure <= self.limit, f"{name} is at {pressure:.2f}, the limit {self.limit:.2f}"


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkloadAware:
    """Syncs when progress outweighs pressure, with the published weights and scales.

    We count staleness as progress, so an older state makes a sync more likely. The published code
    counts it as pressure, which is `staleness=-0.25` here. `cost` is the weight of the calibrated
    cost, which is 0 in that code's `wa_diloco` and 1 in its `wa_calibrated`.
    """

    loss: float = 0.5
    tokens: float = 0.5
    staleness: float = 0.25
    cost: float = 0.0
    threshold: float = 0.0

    def judge(self, moment: Moment) -> tuple[bool, str]:
        progress = (
            self.loss * _capped(moment.loss_fall, LOSS_FALL_FULL)
            + self.tokens * _capped(moment.tokens, TOKENS_FULL)
            + self.staleness * _capped(moment.staleness_s, STALENESS_FULL_S)
        )
        pressure = _weighted(moment.pressure)
        if moment.forecast:
            pressure += self.cost * moment.forecast.extra_late
        sync = progress - pressure > self.threshold
        return sync, f"progress {progress:.2f} against pressure {pressure:.2f}"


def _capped(value: float, full: float) -> float:
    return min(1.0, max(0.0, value / full))


# -------------------------------------------------------------------- ours


@dataclass
class CostHistory:
    """The cost of a sync in each recent second, for estimating what waiting would gain.

    Load comes in bursts. Moments that cost more than the mean count as expensive. The model
    consists of the mean costs of cheap and of expensive moments, and the mean length of a burst of
    expensive moments.
    """

    costs: deque[float] = field(default_factory=lambda: deque(maxlen=COSTS_KEPT))
    _known: tuple[float, float, float] | None = None
    """The cached result of `known`."""

    def add(self, cost: float) -> None:
        self.costs.append(cost)
        self._known = None

    def known(self) -> tuple[float, float, float]:
        """Returns the mean cheap cost, the mean expensive cost, and a burst's mean seconds."""
        if self._known is None:
            mean = fmean(self.costs)
            expensive = [cost for cost in self.costs if cost > mean]
            cheap = [cost for cost in self.costs if cost <= mean] or [mean]
            # A burst ends wherever a cheap moment follows an expensive one.
            ends = sum(a > mean >= b for a, b in pairwise(self.costs))
            burst_s = len(expensive) / max(1, ends)
            self._known = fmean(cheap), fmean(expensive) if expensive else mean, burst_s
        return self._known

    def expected(self, left_s: float) -> float:
        """Returns the expected cost of a sync that waits out a burst, for at most `left_s`."""
        cheap, expensive, burst_s = self.known()
        if not burst_s:
            return cheap
        # This is the chance that the burst outlasts the wait, if its length is exponential.
        lasts = exp(-left_s / burst_s)
        return (1 - lasts) * cheap + lasts * expensive


@dataclass
class Calibrated:
    """Syncs when that is safe for the answers served on this machine, or at the least bad moment.

    A sync is safe if the calibrated bound on an answer's latency during it is within the target.
    Otherwise the policy syncs once that would make no more answers late than waiting would.

    `load_forecast` predicts both costs, and the cruder `history` stands in until that is fitted.
    The caller feeds both once a second. While nothing has been measured, the pressure gate decides.
    """

    history: CostHistory = field(default_factory=CostHistory)
    gate: PressureGate = PressureGate()
    load_forecast: LoadForecast = field(default_factory=LoadForecast)

    def judge(self, moment: Moment) -> tuple[bool, str]:
        forecast = moment.forecast
        if forecast is None or not self.history.costs:
            sync, reason = self.gate.judge(moment)
            return sync, f"no server here has been measured; {reason}"
        if forecast.bound_s <= forecast.target_s:
            return True, (
                f"answers should stay below {1e3 * forecast.bound_s:.0f} ms during a sync, "
                f"{1e3 * forecast.target_s:.0f} are allowed"
            )
        prospect = self.load_forecast.prospect(moment.left_s)
        if prospect:
            return prospect.now <= prospect.later + GAIN_MIN, (
                f"a sync now should make {prospect.now:.2f} answers late, "
                f"a later one {prospect.later:.2f}"
            )
        waiting = self.history.expected(moment.left_s)
        cost = f"a sync now would make {forecast.cost:.2f} answers late per second"
        if forecast.cost <= waiting:
            return True, f"{cost}, and waiting would not do better"
        return False, f"{cost}, and a later one about {waiting:.2f}"


# -------------------------------------------------------------------- the baseline


@dataclass
class RandomMoment:
    """Syncs at a step of the window that is drawn uniformly: the baseline that ignores load."""

    rng: random.Random
    _drawn: dict[int, tuple[int, int]] = field(default_factory=dict)
    """For each fragment, the version for which a step was drawn, and that step."""

    def judge(self, moment: Moment) -> tuple[bool, str]:
        version, at = self._drawn.get(moment.fragment, (-1, 0))
        if version != moment.version:
            at = self.rng.randint(moment.opens, moment.closes)
            self._drawn[moment.fragment] = (moment.version, at)
        return moment.steps >= at, f"step {at} was drawn"
