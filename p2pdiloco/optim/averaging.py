"""Weights for a running average of merged models, whose learning rate has not decayed.

The model that was current while progress went from s to t has the weight t^POWER - s^POWER. That is
polynomial-decay averaging (Shamir and Zhang, 2013) with samples at uneven distances. Its horizon
is a fixed share of the run so far, as arXiv 2602.03702 advises for runs without a known end.

The average is kept for each fragment, and a *sample* is a state that has entered it. This module
only decides when to take a sample and with which share. The caller averages the vectors.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Protocol, Self

from p2pdiloco.protocol.signed.lineage import RECORDS_KEPT
from p2pdiloco.spec import RunSpec

POWER = 9
"""The mean age of the averaged models is 1 / (POWER + 1) of the progress."""
GROWTH = 1.01
"""A sample is due when the progress has grown by this factor. Closer models differ too little to
be worth a write."""
VERSIONS_APART_MAX = RECORDS_KEPT // 2
"""A sample is also due after this many merges, so that the merge records that a node keeps still
reach back to the previous sample."""


def is_averaged(spec: RunSpec) -> bool:
    """Returns whether the run's models are averaged, until its learning rate has decayed."""
    return spec.inner.schedule == "linear" and spec.traits.is_steered


class Merge(Protocol):
    """What an average needs to know of a merge record."""

    @property
    def version(self) -> int: ...
    @property
    def state_digest(self) -> str: ...
    @property
    def tokens_total(self) -> int: ...


@dataclass(frozen=True, slots=True)
class Position:
    """A state of one fragment, and the newest merge `records` that lead to that state.

    A gossip run has no records.
    """

    version: int
    digest: str
    records: Sequence[Merge] = ()

    @property
    def progress(self) -> int:
        """The number of merged tokens, or the number of rounds if there are no records."""
        return self.records[-1].tokens_total if self.records else self.version

    def descends_from(self, version: int, digest: str) -> bool:
        """Returns whether this state is the given state or a descendant of it.

        The answer is False after a rollback or a change of lineage, and also if the records do not
        reach back to `version`.
        """
        if version >= self.version:
            return (version, digest) == (self.version, self.digest)
        known = ((record.version, record.state_digest) for record in self.records)
        return not self.records or (version, digest) in known


@dataclass(frozen=True, slots=True)
class Average:
    """Describes one fragment's running average. The first three fields identify its last sample."""

    version: int
    digest: str
    progress: int
    num_samples: int = 1
    weight: float = 1 - GROWTH**-POWER
    """The share of the total weight that the samples cover. It is 1 if they span the whole run."""

    @classmethod
    def of(cls, position: Position) -> Self:
        """Starts an average whose only sample is the state at `position`."""
        return cls(position.version, position.digest, position.progress)

    def leads_to(self, position: Position) -> bool:
        """Returns whether the state at `position` descends from the last sample."""
        return position.descends_from(self.version, self.digest)

    def is_due(self, position: Position) -> bool:
        """Returns whether the state at `position` should be sampled."""
        is_far = position.version >= self.version + VERSIONS_APART_MAX
        return is_far or position.progress >= GROWTH * self.progress or not self.leads_to(position)

    def followed_by(self, position: Position) -> tuple[Average, float]:
        """Returns the average with the state at `position` added, and that state's share in it."""
        if not self.leads_to(position):
            return Average.of(position), 1.0
        if position.progress <= self.progress:
            return self, 0.0
        # Weights are shares of progress^POWER, so the earlier samples' weight shrinks by `kept`.
        kept = (self.progress / position.progress) ** POWER
        weight = kept * self.weight + 1 - kept
        after = Average(
            position.version, position.digest, position.progress, self.num_samples + 1, weight
        )
        return after, (1 - kept) / weight
