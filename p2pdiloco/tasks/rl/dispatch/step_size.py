"""Chooses the size of a step: its *growth*, a multiple of `RlSpec.num_groups_min`.

A worker generates as many answers at once as it has *rows*. A step ends with its longest answer,
and rows stand empty while it waits for that. The step should therefore fill the rows several times.
A larger step has more minibatches (`shares.py`), so an update keeps its size.

Two dispatchers need not agree on the growth. A larger step only adds tasks to those of a smaller
one, and a learner is told the growth together with its episodes.
"""

from collections.abc import Collection
from dataclasses import dataclass
from typing import NamedTuple

from p2pdiloco.tasks.rl.dispatch.replicas import pass_s
from p2pdiloco.tasks.rl.dispatch.turns import Load

FILLS = 3
"""A step fills the rows about this many times."""
BATCH_SLOWDOWN_MAX = 2.0
"""Rows count while a pass with them takes at most this many times as long as with one.

Beyond that, the device is busy without them. A CPU thus counts with only a few rows.
"""
SLOWNESS_MAX = 8.0
"""A worker that is more than this many times as slow as the fastest gets few turns, and does not
count."""
STEP_S_MAX = 900.0
"""A step grows only until it takes this long, since members join, leave and finish between steps.
"""


class LastStep(NamedTuple):
    """The growth of the last step in which this node had a share, and how long a step took."""

    growth: int
    seconds: float


@dataclass(frozen=True, slots=True)
class StepSize:
    """The trajectories of a step that has not grown, and the limit on its growth."""

    num_trajectories: int
    growth_max: int = 1

    def growth(self, loads: Collection[Load], last: LastStep) -> int:
        """Returns the growth for workers with these loads. It is 1 until a step has been timed."""
        slowest_s = SLOWNESS_MAX * min((pass_s(load.token_s, 1) for load in loads), default=0.0)
        counted = [load for load in loads if pass_s(load.token_s, 1) <= slowest_s]
        wanted = round(FILLS * sum(map(_useful_rows, counted)) / self.num_trajectories)
        affordable = int(last.growth * STEP_S_MAX / last.seconds) if last.seconds else 1
        return max(1, min(wanted, affordable, self.growth_max))


def _useful_rows(load: Load) -> int:
    limit_s = BATCH_SLOWDOWN_MAX * pass_s(load.token_s, 1)
    return sum(pass_s(load.token_s, batch) <= limit_s for batch in range(1, load.num_rows + 1))
