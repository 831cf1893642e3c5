"""Models the processor time of a merge, for the plan, the forecast and the virtual clock.

Each stage passes over all values, and then works on those that its payloads carry. The constants
are fitted by `benchmarks.node.merge_stages`, on one x86-64 core of 2 GHz, with the settings of a
new adapter. A faster core needs less, and a node that pages its states to files needs more. The
model leaves out the network, the disk and gossip.
"""

from dataclasses import dataclass
from enum import StrEnum, auto
from typing import NamedTuple

from p2pdiloco.planning.link_budget import merge_density

COSTLIEST_DENSITY = 1 / 8
"""Denser payloads count as this dense, because the densest have a cheaper form, the grid."""
AUDITS_PER_MERGE = 1 / 8
"""The expected number of audits of a merge by all members.

Each repeats the contributors' uploads and the merge's arithmetic.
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
