"""Estimates whether a swarm will train faster than its fastest member would alone.

That depends on how often the swarm exchanges each value, so a run needs enough merges, and enough
uplink per parameter. Both limits are rough, and lie below the shortest run of `benchmarks.worth`.
A run with an adapter gets a forecast of its speed-up instead, which is fitted to that benchmark.
The speed-up rises with the *turnovers*, which are how often each value is merged in the whole run,
from `WORTH_MIN` towards the most that the members could reach on unlimited links. The *gain* is
the speed-up less 1. `GainWarning` turns a series of estimates into a steady warning.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple


class SpeedUpFit(NamedTuple):
    """The two numbers of the forecast that depend on the kind of rounds."""

    members_exponent: float
    """On unlimited links, n members learn about n to this power times as fast as one."""
    turnovers_half: float
    """A run that merges each value this often gets halfway from the least speed-up to the most."""


BITS_PER_PARAMETER_MIN = 100
"""The bits per trained parameter that an uplink must be able to carry during the run."""
MERGES_MIN = 20
"""The merges per fragment that a run needs."""
DOMINANT_SHARE = 0.5
"""A member with more than this share of the throughput leaves the swarm little to gain.

Both limits then rise in proportion to that member's share, to at most twice their value.
"""
FAST_FIT = SpeedUpFit(members_exponent=0.95, turnovers_half=6.0)
"""The fit for a divided batch."""
SLOW_FIT = SpeedUpFit(members_exponent=0.8, turnovers_half=12.0)
"""The fit for whole batches."""
WORTH_MIN = 0.6
"""The speed-up on the slowest links."""
END_PERIODS = 1.5
"""The end of a run takes this many periods."""
FEW_MEMBERS = 4.0
CROWDING_EXPONENT = 0.42
"""The gain falls by this power of the effective members beyond `FEW_MEMBERS`."""
EVENNESS_EXPONENT = 0.15
"""The gain also falls by this power of the members' unevenness.

The unevenness is the effective members over the summed speed, and is 1 for equal members. A slow
member's work is older when it is merged, and so adds less than its tokens suggest.
"""
GAIN_MIN = 0.1
"""The smallest gain that counts; a smaller forecast is within its error."""
OPEN_PERIOD_MAX_S = 3600.0
"""A run without an end is poor beyond this period, at which `MERGES_MIN` merges take a day."""
STEADY_S = 30.0
"""A verdict must hold for this long, which outlasts the first measurements of a new member."""
WARNED_RUN_MIN_S = 600.0
"""A shorter run gets no warning, because it ends sooner than its owner could start a better one."""
ALL_CLEAR_MARGIN = 1.25
"""A warning is withdrawn only at this margin, so that a run at the limit does not flicker."""


@dataclass(frozen=True, slots=True, kw_only=True)
class GainEstimate:
    """The facts about a run from which its gain over the fastest member is estimated."""

    period_s: float
    num_merges: float | None
    """The merges of each fragment in the whole run; None in a run without an end."""
    num_values: int
    """The trained parameters."""
    uplink: float | None
    """The median member's uplink in bytes per second, if it is known."""
    fastest_share: float
    """The fastest member's share of the throughput."""
    merge_density: float | None = None
    """The share of the values that a merge carries, in a run for which the forecast holds."""
    divides_batch: bool = False
    effective_members: float = 1.0
    """The result of `effective_members_of` for the members' speeds."""

    @property
    def speed_up(self) -> float | None:
        """How many times as fast as its fastest member the swarm reaches its loss, if forecast."""
        if not (self.merge_density and self.num_merges):
            return None
        turnovers = self.num_merges * self.merge_density
        least = min(1.0, WORTH_MIN + self.merge_density)  # A dense mean is as good as one member.
        reached = turnovers / (turnovers + self._fit.turnovers_half)
        worth = least + (1 + self._gain_max - least) * reached
        return worth / (1 + END_PERIODS / max(1.0, self.num_merges))

    @property
    def _fit(self) -> SpeedUpFit:
        return FAST_FIT if self.divides_batch else SLOW_FIT

    @property
    def is_dominated(self) -> bool:
        """Whether the other members add so little that no longer run or faster link would help."""
        return self.speed_up is not None and self._gain_max <= GAIN_MIN

    @property
    def _gain_max(self) -> float:
        """The gain over the fastest member on unlimited links, where 0 is no gain."""
        summed_speed = 1 / self.fastest_share  # as a multiple of the fastest member's
        crowding = math.pow(max(1.0, self.effective_members / FEW_MEMBERS), CROWDING_EXPONENT)
        unevenness = math.pow(max(1.0, self.effective_members / summed_speed), EVENNESS_EXPONENT)
        return math.pow(summed_speed, self._fit.members_exponent) / (crowding * unevenness) - 1

    @property
    def bits_per_parameter(self) -> float | None:
        """The bits per trained parameter that an uplink can carry during the run."""
        if self.num_merges is None or self.uplink is None:
            return None
        return 8 * self.uplink * self.num_merges * self.period_s / self.num_values

    @property
    def margin(self) -> float:
        """The run's gain, merges or bandwidth, as a multiple of what it needs."""
        if self.num_merges is None:
            return OPEN_PERIOD_MAX_S / self.period_s
        if self.speed_up is not None:
            return max(0.0, self.speed_up - 1) / GAIN_MIN
        bits = math.inf if self.bits_per_parameter is None else self.bits_per_parameter
        return min(self.num_merges / MERGES_MIN, bits / BITS_PER_PARAMETER_MIN) / self._strictness

    @property
    def is_poor(self) -> bool:
        return self.margin < 1

    @property
    def run_s(self) -> float:
        """The duration of the whole run, which is infinite without an end."""
        return math.inf if self.num_merges is None else self.num_merges * self.period_s

    @property
    def reason(self) -> str:
        """The basis of the margin, in words."""
        if self.num_merges is None:
            return f"each value is merged only once in about {_rough(self.period_s / 60)} minutes"
        merges = max(1, round(self.num_merges))  # The end of a run always brings one merge.
        has = f"about {_rough(merges)} merge{'s' if merges > 1 else ''} of the whole model"
        is_cause = self._strictness > 1 if self.speed_up is None else self.is_dominated
        percent = 100 * self.fastest_share
        dominance = f", since one member does {percent:.0f} % of the work" if is_cause else ""
        if self.speed_up is not None:
            speed = f"{rounded_down(self.speed_up)} times the fastest machine's speed"
            return f"the run has {has}, which gives about {speed}{dominance}"
        needs = f"{_rough(round(MERGES_MIN * self._strictness))} merges"
        bits = self.bits_per_parameter
        if bits is not None:
            has += f" and {_rough(bits)} bits of uplink per trained parameter"
            needs += f" and {_rough(BITS_PER_PARAMETER_MIN * self._strictness)} bits"
        return f"the run has {has}; a swarm begins to gain at roughly {needs}{dominance}"

    @property
    def _strictness(self) -> float:
        """The factor by which a dominant member raises both limits."""
        return max(1.0, self.fastest_share / DOMINANT_SHARE)


class GainWarning:
    """Debounces the estimates into a steady warning."""

    def __init__(self) -> None:
        self.poor: GainEstimate | None = None
        """The estimate to warn of. It changes at most once in `STEADY_S`."""
        self.newest: GainEstimate | None = None
        self._was_poor = False
        self._since = -math.inf

    def add(self, now: float, estimate: GainEstimate | None) -> None:
        """Records an estimate, which is None while there is nothing to estimate."""
        self.newest = estimate
        margin_needed = ALL_CLEAR_MARGIN if self.poor else 1
        is_poor = (
            estimate is not None
            and estimate.margin < margin_needed
            and estimate.run_s >= WARNED_RUN_MIN_S
        )
        if is_poor != self._was_poor:
            self._was_poor = is_poor
            self._since = now
        elif now - self._since >= STEADY_S:
            self.poor = estimate if is_poor else None
            self._since = now


def effective_members_of(speeds: Sequence[float]) -> float:
    """Returns the number of equal members among whom the work would be spread as evenly."""
    fastest = max(speeds)
    shares = [speed / fastest for speed in speeds]
    return sum(shares) ** 2 / sum(share * share for share in shares)


def remedies(*, could_use_adapter: bool, is_dominated: bool = False) -> str:
    """Returns the remedies for a poor estimate, as part of a sentence."""
    if is_dominated:
        return "invite more or faster members, or train on the fastest machine alone"
    adapter = "train an adapter, " if could_use_adapter else ""
    return (
        f"make the run longer, {adapter}use faster uplinks, or train on the fastest machine alone"
    )


def rounded_down(speed_up: float) -> str:
    """Formats a speed-up, rounded down so that none under the limit is shown as the limit."""
    return f"{math.floor(10 * speed_up) / 10:.1f}"


def _rough(number: float) -> str:
    """Formats a number with two significant digits."""
    rounded = float(f"{number:.2g}")
    return f"{rounded:,.0f}" if rounded >= 10 else f"{rounded:g}"
