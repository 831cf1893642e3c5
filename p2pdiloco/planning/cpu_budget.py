"""Computes the shortest period whose merges the members' processors can afford.

Merges may take most of a core that has nothing else to do, and little of one that also trains. A
member that is alone gains nothing from a merge but a saved model, and spends still less.

Merges use one thread, whatever `--threads` allows. They consist of many short numpy operations,
between which a thread needs Python's global lock, so a second thread did not shorten a round.
"""

from dataclasses import dataclass

from p2pdiloco.planning.gain import MERGES_MIN
from p2pdiloco.planning.link_budget import PERIOD_LONG_S
from p2pdiloco.planning.merge_work import MergeWork

WORKER_SHARE = 0.6
"""Merges may take this share of the worker thread. Beyond it, rounds queue behind each other."""
TRAINING_SHARE = 0.03
"""Merges may take this share of the swarm's training, as long as the run gets `MERGES_MIN`."""
ALONE_SHARE = 0.005
"""The merges of a member that is alone may take this share of a core."""
ALONE_PERIODS_MIN = 10
"""A member's time alone spans at least this many periods.

The period thus grows slowly enough for the limit on a merge's norm to follow, and a partner that
returns after a short outage finds it unchanged.
"""
STRETCH_MAX = 24
"""Processor time lengthens the period to at most this multiple of the spec's H.

With any slack, that stays below the `merge_limits.STEPS_RATIO_MAX` at which steps cease to count.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class CpuBudget:
    """The processor time that one period costs a member."""

    work: MergeWork
    """The merges of all fragments."""
    spec_period_s: float
    """The time of the spec's H steps."""

    def period_s(self, run_s: float, crowded_share: float) -> float:
        """Returns the shortest period of a swarm.

        `crowded_share` of its throughput comes from learners that leave their daemon no core.
        """
        worker_s = self.work.member_s / WORKER_SHARE
        training_s = min(crowded_share * self.work.member_s / TRAINING_SHARE, run_s / MERGES_MIN)
        return self._bounded(max(worker_s, training_s))

    def lone_period_s(self, alone_s: float) -> float:
        """Returns the shortest period of a member that has trained alone for this long.

        It is at most `PERIOD_LONG_S`, because a node that stops loses its unmerged work.
        """
        cheap_s = self.work.member_s / ALONE_SHARE
        return self._bounded(min(cheap_s, alone_s / ALONE_PERIODS_MIN, PERIOD_LONG_S))

    def _bounded(self, period_s: float) -> float:
        return min(period_s, STRETCH_MAX * self.spec_period_s)
