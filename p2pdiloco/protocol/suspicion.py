"""Turns a node's noisy findings into suspicions, and the swarm's suspicions into accusations.

A single finding proves little, so each node adds up its own findings about each member (a CUSUM
test; Page, 1954). Once the sum is high enough, the node says in its heartbeats that it suspects the
member. A member is flagged as faulty only if more than a third of the swarm suspects it, so a
smaller group of faulty members cannot frame an honest one.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

from p2pdiloco.protocol.ids import PeerId, PeerText

Fault = Literal["harmful", "oversized", "inflated", "withholding", "exclusive"]

DESCRIPTIONS: Mapping[Fault, str] = {
    "harmful": "its contributions do not help the model",
    "oversized": "its contributions are far larger than its steps explain",
    "inflated": "it claims far more steps or tokens than its contributions show",
    "withholding": "it withholds what is needed to audit its merges",
    "exclusive": "its merges leave out all other members",
}

SUSPECT_AT = 1.0
"""A suspicion begins at this much evidence, and ends when none is left."""
EVIDENCE_MAX = 2.0
"""The cap on a sum of evidence, so that a member that behaves well again can clear itself."""
TRACKED_MAX = 1024
"""The most sums kept. Beyond that, the smallest is forgotten."""
SUSPICIONS_MAX = 16
"""The most suspicions in a heartbeat."""
ACCUSERS_MIN = 2
"""The fewest accusers that can flag a member, however small the swarm is."""


@dataclass(frozen=True, slots=True)
class Finding:
    """An observation of a member. Positive `evidence` speaks for the fault, negative against."""

    peer: PeerId
    fault: Fault
    evidence: float


class Suspicion(NamedTuple):
    """One node's belief that a member has a fault."""

    peer: PeerText
    """A key, or in a robust run also an invite."""
    fault: Fault


@dataclass(frozen=True, slots=True)
class Accusation:
    """Why a member counts as faulty. `proof` is the digest of a false record that it has signed."""

    reason: str
    num_accusers: int = 0
    proof: str | None = None


@dataclass
class Evidence:
    """The evidence that one node has found by itself."""

    _sums: dict[Suspicion, float] = field(default_factory=dict)
    """The evidence for each possible suspicion."""
    _held: dict[Suspicion, None] = field(default_factory=dict)
    """The suspicions that this node holds, as an ordered set."""
    member_of: Callable[[PeerId], PeerId] = lambda peer: peer
    """Maps a key to its member, so that a new key does not shake off the evidence."""

    @property
    def suspicions(self) -> tuple[Suspicion, ...]:
        return tuple(self._held)[:SUSPICIONS_MAX]

    def add(self, finding: Finding) -> None:
        """Adds a finding's evidence to its sum, which may begin or end a suspicion."""
        key = Suspicion(self.member_of(finding.peer), finding.fault)
        total = min(self._sums.get(key, 0.0) + finding.evidence, EVIDENCE_MAX)
        if not total > 0:
            self._forget(key)
            return
        self._sums[key] = total
        if total >= SUSPECT_AT:
            self._held[key] = None
        if len(self._sums) > TRACKED_MAX:
            self._forget(min(self._sums, key=self._sums.__getitem__))

    def add_round(self, findings: Iterable[Finding]) -> None:
        """Adds one round's worst finding for each member and fault.

        That way, a member's good keys cannot cover for a bad one.
        """
        worst: dict[Suspicion, float] = {}
        for finding in findings:
            key = Suspicion(self.member_of(finding.peer), finding.fault)
            worst[key] = max(finding.evidence, worst.get(key, finding.evidence))
        for key, evidence in worst.items():
            self.add(Finding(*key, evidence))

    def fade(self, faults: Sequence[Fault], amount: float) -> None:
        """Lowers all evidence for these faults."""
        for peer, fault in [key for key in self._sums if key.fault in faults]:
            self.add(Finding(peer, fault, -amount))

    def _forget(self, key: Suspicion) -> None:
        self._sums.pop(key, None)
        self._held.pop(key, None)


def accusations(views: Iterable[Iterable[Suspicion]], num_voters: int) -> dict[PeerId, Accusation]:
    """Returns the faulty members, given the suspicions of the voters that were heard."""
    votes: dict[PeerId, Counter[Fault]] = {}
    for view in views:
        for peer, fault in dict(view).items():
            votes.setdefault(peer, Counter())[fault] += 1
    needed = max(ACCUSERS_MIN, num_voters // 3 + 1)
    return {
        peer: Accusation(DESCRIPTIONS[max(sorted(faults), key=faults.__getitem__)], faults.total())
        for peer, faults in sorted(votes.items())
        if faults.total() >= needed
    }
