"""Chooses the batch with which a learner reaches a loss soonest, from what an update costs it.

McCandlish et al. (arXiv 1812.06162) find that the updates to a given loss are in proportion to
1 + C / B, for a batch B and a *critical batch* C. If an update takes o + c B, the time is least at
B = sqrt(C o / c). Here the batches of n members add up, so each has C / n. We also bound B, because
a run ends after its examples and not at a loss.

Batches are counted in steps. `scaling.py` enlarges them further in long periods of long runs.
"""

import math
from dataclasses import dataclass

UPDATES_PER_RUN_MIN = 48
"""A batch exceeds the spec's only while that leaves the learner so many updates in the run."""
OVERHEAD_SHARE_MAX = 0.25
"""Without a critical batch, the fixed cost may take this share of an update's time."""


@dataclass(frozen=True, slots=True)
class UpdateCost:
    """An update takes `overhead_s`, and `step_s` for each of its steps."""

    overhead_s: float
    """Infinite for a learner that cannot measure it."""
    step_s: float

    def mean_step_s(self, steps: int) -> float:
        """Returns the time of a step in an update of so many, with its part of the overhead."""
        return self.step_s + self.overhead_s / steps


@dataclass(frozen=True, slots=True)
class BatchRule:
    """The spec's batch and its critical batch, in steps. Runs before 0.6.0 have no critical one."""

    batch_steps: int = 1
    critical_steps: int = 0

    def least_steps(self, cost: UpdateCost, members: float, run_steps: float) -> int:
        """Returns the steps of an update, a power of two, for one of so many effective members
        that makes `run_steps` in the whole run."""
        if math.isinf(cost.overhead_s):
            return self.batch_steps
        most, steps = self.most_steps(run_steps), 1
        while 2 * steps <= most and self._gains_by_doubling(steps, cost, members):
            steps *= 2
        return steps

    def most_steps(self, run_steps: float) -> int:
        """Returns the bound on `least_steps`, which also bounds what a peer claims of its own."""
        return max(self.batch_steps, int(min(self.critical_steps, run_steps / UPDATES_PER_RUN_MIN)))

    def _gains_by_doubling(self, steps: int, cost: UpdateCost, members: float) -> bool:
        if not self.critical_steps:
            return steps * cost.step_s < cost.overhead_s * (1 / OVERHEAD_SHARE_MAX - 1)
        # Two batches take the same time if the best one is their geometric mean.
        return 2 * steps * steps * cost.step_s < self.critical_steps / members * cost.overhead_s
