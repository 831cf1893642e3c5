"""Scales the batch, the learning rates and the outer step with the period and the swarm's size.

The spec has the settings for one machine alone. The mean of n learners has the same signal as one
learner and 1/n of the variance. The swarm can therefore take longer steps, and a learner's own
unmerged work says less about where the swarm is going. The exponents are tuned with
`benchmarks.worth`.

Every replica must compute the outer step to the same bits. Its factors therefore use only sums,
products and square roots, which IEEE 754 defines exactly.
"""

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from statistics import median_low
from typing import Protocol

STEPS_PER_PERIOD = 8
"""The fewest updates in a period. The batch doubles once a period has twice as many."""
STEPS_PER_RUN = 2000
"""The batch stays small enough for this many updates in the whole run."""
SHORTNESS_MAX = 16.0
"""Rates rise as a run gets shorter, until it is this many times shorter than `STEPS_PER_RUN`."""
BATCH_FACTOR_MAX = 256
FRESH_PERIODS = 4.0
"""An update that takes longer than this many periods loses weight in proportion."""
MEMBERS_MAX = 64.0
"""More members than this do not enlarge the step."""

UPDATES_PER_RUN_MIN = 48
"""A learner's batch is small enough for this many updates in the run, if one step allows that.

Members that share a short run thus take smaller batches in place of fewer updates. A period is
counted in updates, so this also gives the run its merges: a dozen for an adapter.
"""
OVERHEAD_SHARE_MAX = 0.25
"""Without a critical batch, the fixed cost may take this share of an update's time."""


class Counters(Protocol):
    """The tokens and steps of one contribution."""

    @property
    def tokens(self) -> int: ...
    @property
    def steps(self) -> int: ...


class Group(Protocol):
    """The tokens of each member behind one contribution to a two-stage merge."""

    @property
    def claims(self) -> Sequence[int]: ...


@dataclass(frozen=True, slots=True)
class UpdateCost:
    """An update takes `overhead_s`, and `step_s` for each of its steps."""

    overhead_s: float
    """The fixed cost of an update. It is infinite for a learner that cannot measure it."""
    step_s: float

    def mean_step_s(self, steps: int) -> float:
        """Returns the time per step in an update of `steps` steps, including the overhead."""
        return self.step_s + self.overhead_s / steps


@dataclass(frozen=True, slots=True)
class BatchRule:
    """Chooses the batch size with which a learner reaches a given loss soonest.

    McCandlish et al. (arXiv 1812.06162) find that the number of updates to reach a loss is
    proportional to 1 + C / B, where B is the batch and C the critical batch size. If an update
    takes the time o + c B, the total time is least at B = sqrt(C o / c). In a swarm the batches of
    n members add up, so each member uses C / n. We also bound B, because a run ends after a number
    of examples and not at a loss.

    Batches are counted in inner steps. `batch_factor` enlarges them further if both the period and
    the run are long.

    A learner with several devices takes the spec's batch, and gossip divides it only while the
    fixed overhead takes at most a quarter of an update's time.

    `critical_steps` is 0 if the spec names no critical batch, or does not divide its batch.
    """

    batch_steps: int = 1
    """The spec's batch, in steps."""
    critical_steps: int = 0

    def least_steps(self, cost: UpdateCost, members: float, run_steps: float) -> int:
        """Returns the number of steps in one update, which is a power of two.

        The learner is one of `members` effective members, and takes `run_steps` steps in the run.
        """
        if math.isinf(cost.overhead_s):
            return self.batch_steps
        most = self._steps_allowed(run_steps)
        steps = 1
        while 2 * steps <= most and self._gains_by_doubling(steps, cost, members):
            steps *= 2
        return steps

    def most_steps(self, run_steps: float) -> int:
        """Returns the upper bound on `least_steps`, which also applies to what a peer claims."""
        return max(self.batch_steps, self._steps_allowed(run_steps))

    def _steps_allowed(self, run_steps: float) -> int:
        useful_steps = max(self.batch_steps, self.critical_steps)
        return int(min(useful_steps, run_steps / UPDATES_PER_RUN_MIN))

    def _gains_by_doubling(self, steps: int, cost: UpdateCost, members: float) -> bool:
        if not self.critical_steps:
            return steps * cost.step_s < cost.overhead_s * (1 / OVERHEAD_SHARE_MAX - 1)
        # Two batch sizes take equally long if the best size is their geometric mean.
        return 2 * steps * steps * cost.step_s < self.critical_steps / members * cost.overhead_s


def effective_members(parts: Iterable[Counters], groups: Sequence[Group] = ()) -> float:
    """Returns the number of equal learners whose merge has the same variance as that of `parts`.

    With one of `groups` for each part, a part is itself a mean of n learners, and has 1/n of the
    variance. Otherwise each part counts as one learner.
    """
    # These are the parts' weights in the merge: the tokens, times the tokens per step.
    weights = [part.tokens * part.tokens / part.steps for part in parts]
    sizes = _effective_sizes(groups) if len(groups) == len(weights) else [1.0] * len(weights)
    total = math.fsum(weights)
    variance = math.fsum(w * w / size for w, size in zip(weights, sizes, strict=True))
    return min(MEMBERS_MAX, max(1.0, total * total / variance))


def outer_factor(members: float, is_outer_only: bool = False) -> float:
    """Returns the factor on the outer learning rate.

    The swarm steps about sqrt(members) times as far as one learner. If `is_outer_only`, the outer
    step takes all of that factor. Otherwise it takes members^(5/16), and the inner rates the rest.
    """
    if is_outer_only:
        return math.sqrt(members)
    fourth = math.sqrt(math.sqrt(members))
    return fourth * math.sqrt(math.sqrt(fourth))


def trend_gain(members: float) -> float:
    """Returns the multiple of the outer EMA (in names: *trend*) that the outer step adds.

    Simply taking a longer step would overshoot in the steep directions, in which a learner
    converges within a period. The EMA holds only the flat directions, in which one merge after
    another goes the same way.
    """
    return math.sqrt(members) - 1


def lookahead_factor(members: float, has_trend: bool = False) -> float:
    """Returns the factor on the share of its unsent work that a learner keeps in its weights.

    With an outer EMA (`has_trend`), that work will move the model further once it is sent.
    """
    return keep_factor(members) if has_trend else 1 / math.sqrt(members)


def keep_factor(members: float) -> float:
    """Returns the factor on the work that a learner keeps while a merge is under way."""
    return 1 / math.sqrt(math.sqrt(members))


def age_factor(periods: float) -> float:
    """Returns the weight of an update that takes this many periods, and so ends stale."""
    return FRESH_PERIODS / max(FRESH_PERIODS, periods)


def batch_factor(period_steps: float, run_steps: float) -> int:
    """Returns the number of steps in one update, which is a power of two.

    The learner takes `period_steps` steps in a period, and `run_steps` steps in the whole run.
    """
    most = min(period_steps / STEPS_PER_PERIOD, run_steps / STEPS_PER_RUN, BATCH_FACTOR_MAX)
    # This rounds down to a power of two, and to at least 1.
    return 1 << max(0, int(most).bit_length() - 1)


def rated_batches(batches: float, run_steps: float) -> float:
    """Returns the multiple of the spec's batch by which the learning rates are scaled.

    `batches` is the real multiple. A smaller batch is noisier and needs lower rates, but a short
    run gains more from long steps. There, a multiple below 1 is therefore raised towards 1.
    """
    shortness = STEPS_PER_RUN / max(1.0, run_steps)
    return max(batches, min(1.0, batches * shortness))


def rate_factor(batch_factor: float, members: float, run_steps: float = math.inf) -> float:
    """Returns the factor on the inner learning rates, rounded so that it seldom changes.

    The rates are tuned for `STEPS_PER_RUN` steps or more.
    """
    shortness = min(SHORTNESS_MAX, max(1.0, STEPS_PER_RUN / max(1.0, run_steps)))
    factor = math.pow(batch_factor, 0.4) * math.pow(members, 0.2) * math.pow(shortness, 0.25)
    return round(factor, 1)


def _effective_sizes(groups: Sequence[Group]) -> list[float]:
    """Returns the number of equal learners that each group is worth.

    An aggregator could invent members. Groups are drawn with sizes that differ by at most one, so
    none counts for more than the median size plus one.
    """
    claims = [group.claims for group in groups]
    most = median_low(map(len, claims)) + 1
    sizes = []
    for tokens in claims:
        squares = sum(num * num for num in tokens)
        sizes.append(min(most, sum(tokens) ** 2 / squares) if squares else 1.0)
    return sizes
