"""Models the processor time of a merge, and finds the shortest period that members can afford.

The plan, the forecast and the virtual clock use the model. Each stage passes over all values, and
then works on those that its payloads carry. The constants are fitted by
`benchmarks.node.merge_stages`, on one x86-64 core of 2 GHz, with the settings of a new adapter. A
faster core needs less, and a node that pages its states to files needs more. The model leaves out
the network, the disk and gossip.

Merges may take most of a core that has nothing else to do, and little of one that also trains. A
member that is alone gains nothing from a merge but a saved model, and spends still less.

The plans of RL and gossip do not allow for processor time, and neither do fixed rounds.

Merges use one thread, whatever `--threads` allows. They consist of many short numpy operations,
between which a thread needs Python's global lock, so a second thread did not shorten a round.
"""

from dataclasses import dataclass
from enum import StrEnum, auto
from typing import NamedTuple

from p2pdiloco.planning.gain import MERGES_MIN
from p2pdiloco.planning.link_budget import PERIOD_LONG_S, merge_density

COSTLIEST_DENSITY = 1 / 8
"""Denser payloads count as this dense, because the densest ones have a cheaper encoding."""
AUDITS_PER_MERGE = 1 / 8
"""The expected number of audits of a merge by all members.

Each repeats the contributors' uploads and the merge's arithmetic.
"""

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


class Stage(StrEnum):
    """The jobs that a merge gives to the worker threads of the nodes, in their order."""

    SNAPSHOT = auto()
    """A contributor takes its learner's values out of shared memory."""
    ENCODE = auto()
    CHECK = auto()
    """The synchronizer checks one contribution."""
    SCREEN = auto()
    MERGE = auto()
    """The synchronizer merges the contributions, and applies the result."""
    FOLLOW = auto()
    """Any other node applies it."""
    COMPARE = auto()
    """Any other contributor compares it with its contribution."""
    INSTALL = auto()
    AUDIT = auto()


class Terms(NamedTuple):
    """A number for each of the three things that the time of a stage grows with."""

    values: float
    contributed_values: float
    merged_values: float


COSTS_NS = {
    Stage.SNAPSHOT: Terms(2.2, 0.0, 0.0),
    Stage.ENCODE: Terms(16.6, 95.7, 0.0),
    Stage.CHECK: Terms(2.2, 20.2, 0.0),
    Stage.SCREEN: Terms(3.9, 1.0, 0.0),
    Stage.MERGE: Terms(33.4, 91.1, 23.3),
    Stage.FOLLOW: Terms(14.2, 15.0, 41.5),
    Stage.COMPARE: Terms(1.8, 1.8, 2.8),
    Stage.INSTALL: Terms(6.8, 34.4, 10.1),
    Stage.AUDIT: Terms(21.7, 64.9, 0.0),
}
"""The nanoseconds that each stage takes for one value of each kind."""


@dataclass(frozen=True, slots=True)
class MergeWork:
    """A merge of `num_values`, of which each contribution carries the share `density`."""

    num_values: float
    density: float
    num_contributors: int

    def amounts(self, stage: Stage) -> Terms:
        """Returns the numbers of values on which a stage works."""
        reads_all = stage in (Stage.SCREEN, Stage.MERGE, Stage.AUDIT)
        num_read = self.num_contributors if reads_all else 1
        contributed = min(COSTLIEST_DENSITY, self.density)
        merged = min(COSTLIEST_DENSITY, merge_density(self.density, self.num_contributors))
        num = self.num_values
        return Terms(num, num_read * contributed * num, merged * num)

    def time_s(self, *stages: Stage) -> float:
        """Returns the time of these stages together."""
        return 1e-9 * sum(
            cost_ns * amount
            for stage in stages
            for cost_ns, amount in zip(COSTS_NS[stage], self.amounts(stage), strict=True)
        )

    @property
    def member_s(self) -> float:
        """The mean time that a contributor spends, if all take turns as the synchronizer."""
        num = self.num_contributors
        shared_s = self.time_s(Stage.MERGE) + (num - 1) * self.time_s(Stage.FOLLOW, Stage.COMPARE)
        if num > 1:
            shared_s += self.time_s(Stage.SCREEN) + AUDITS_PER_MERGE * self.time_s(Stage.AUDIT)
        own_s = self.time_s(Stage.SNAPSHOT, Stage.ENCODE, Stage.CHECK, Stage.INSTALL)
        return own_s + shared_s / num

    @property
    def delay_s(self) -> float:
        """The time that the arithmetic adds to a round, until a follower holds the merge."""
        checks_s = self.num_contributors * self.time_s(Stage.CHECK)
        return checks_s + self.time_s(Stage.SNAPSHOT, Stage.ENCODE, Stage.MERGE, Stage.FOLLOW)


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
