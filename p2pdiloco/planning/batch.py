"""Chooses the batch size with which a learner reaches a given loss soonest.

McCandlish et al. (arXiv 1812.06162) find that the number of updates to reach a loss is proportional
to 1 + C / B, where B is the batch and C the critical batch size. If an update takes the time
o + c B, the total time is least at B = sqrt(C o / c). In a swarm the batches of n members add up,
so each member uses C / n. We also bound B, because a run ends after a number of examples and not at
a loss.

Batches are counted in inner steps. `scaling.py` enlarges them further if both the period and the
run are long.

A learner with several devices takes the spec's batch, and gossip divides it only while the fixed
overhead takes at most a quarter of an update's time.
"""

import math
from dataclasses import dataclass

UPDATES_PER_RUN_MIN = 48
"""A learner's batch is small enough for this many updates in the run, if one step allows that.

Members that share a short run thus take smaller batches in place of fewer updates. A period is
counted in updates, so this also gives the run its merges: a dozen for an adapter.
"""
OVERHEAD_SHARE_MAX = 0.25
"""Without a critical batch, the fixed cost may take this share of an update's time."""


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
    """The spec's batch and its critical batch, in steps.

    `critical_steps` is 0 if the spec names no critical batch, or does not divide its batch.
    """

    batch_steps: int = 1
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
