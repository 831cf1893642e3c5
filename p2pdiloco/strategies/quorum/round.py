"""The state of one round at its synchronizer. A round is one try at a merge.

    GATHERING   the invited members report that their contributions are ready, until there is a
                quorum and all have answered or the grace window has ended
    PULLING     the synchronizer downloads the contributions, until all are in or time is up
    MERGING     the shell merges them, and the synchronizer then commits the result

The round is given up if it gets no quorum in time, or if less than a quorum could be downloaded.
`synchronizer.py` drives it through these stages.

Every decision comes with a sentence that explains it. The same sentence goes into the merge record,
the log and the status page.

A merge is witnessed only if members of two invites sign it, so a round may need a second member
beside its quorum. In a two-stage merge, each aggregator first merges its group of members in a
`Round` of its own.
"""

import enum
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, Self

from p2pdiloco.protocol.ids import PeerId, RoundId, sentence
from p2pdiloco.protocol.signed.lineage import Attestation, Contributor, GroupRecord
from p2pdiloco.protocol.signed.orders import Order
from p2pdiloco.protocol.wire import ContributionReady, GroupOpened, RoundOpened

GATHER_MIN_S = 20.0
"""A round without a quorum times out after this long, or after 4 tau steps if that is longer."""
PULL_MIN_S = 10.0
"""A pull times out after this long, or after 8 usual sync times.

The shell detects stalls sooner.
"""


class RoundStage(enum.Enum):
    """The stage of an open round; see the module's docstring."""

    GATHERING = "gathering"
    PULLING = "pulling"
    MERGING = "merging"


@dataclass(slots=True)
class Pulled:
    """The counts of a contribution that has been downloaded and checked."""

    tokens: int
    steps: int
    invite: str = ""
    """The contributor's invite, or "" in a run that is not robust."""
    rate: float = 1.0
    """The factor on its rates. It is fixed here, so that the merge and its record have the same."""


class Decision(NamedTuple):
    """What a gathering round does next, and why: it waits, gives up or closes."""

    admitted: Sequence[PeerId] | None
    """The members to merge if the round closes. Otherwise, ask `waits` and `gives_up`."""
    reason: str

    @classmethod
    def wait(cls, reason: str) -> Self:
        return cls(None, reason)

    @classmethod
    def give_up(cls, reason: str) -> Self:
        return cls((), reason)

    @classmethod
    def close(cls, admitted: Collection[PeerId], reason: str) -> Self:
        return cls(sorted(admitted), reason)

    @property
    def waits(self) -> bool:
        return self.admitted is None

    @property
    def gives_up(self) -> bool:
        return not self.waits and not self.admitted


@dataclass
class Round:
    """The state of one round. Its methods follow in the order of the stages."""

    # These are set when the round opens.
    id: RoundId
    parent: str
    """The digest of the record on which the round builds."""
    invited: tuple[PeerId, ...]
    """The members that are asked to contribute, which are those that were ready at the opening."""
    quorum: int
    opening: int
    """A random number that distinguishes openings of rounds with the same id."""
    opened: float
    gather_deadline: float

    # These record the round's progress.
    stage: RoundStage = RoundStage.GATHERING
    reports: dict[PeerId, ContributionReady] = field(default_factory=dict)
    """The reports of the members whose contributions are ready."""
    refused: dict[PeerId, str] = field(default_factory=dict)
    """For each member that declined or was left out, the reason."""
    admitted: tuple[PeerId, ...] = ()
    """The members whose reports had arrived when the round closed."""
    pulled: dict[PeerId, Pulled] = field(default_factory=dict)
    quorum_at: float | None = None
    """When the quorum was reached. This and `grace_until` are None while there is no quorum."""
    grace_until: float | None = None
    pull_deadline: float = 0.0
    closed: float = 0.0
    """When the gathering ended."""
    reason: str = "just opened"
    """The sentence that explains the newest decision."""
    requested: set[PeerId] = field(default_factory=set)
    """The members whose contributions we have begun to pull, possibly before the round closed."""

    # These say how the merge is made.
    is_final: bool = False
    """Whether the round merges the last work of the run, and therefore waits for everybody."""
    is_dense: bool = False
    """Whether the merge is dense. The synchronizer decides that for all."""
    density: float | None = None
    amendment: Order | None = None
    """The amendment in force. Like `density`, it is set when the merge begins."""

    # These matter only in a robust run.
    invites: Mapping[PeerId, str] = field(default_factory=dict)
    """The invite with which each invited peer joined the run, if the round needs two members."""
    bystanders: dict[PeerId, Attestation] = field(default_factory=dict)
    """The signatures of the members that have declined the round, but witness it."""

    # These matter only in a two-stage merge.
    groups: Mapping[PeerId, tuple[PeerId, ...]] = field(default_factory=dict)
    """The members of each aggregator's group. In a two-stage round only aggregators are invited."""
    upstream: PeerId | None = None
    """In the round of one group: the synchronizer, to which the aggregator reports the `result`."""
    result: ContributionReady | None = None
    """The aggregator's report of its group's merge, once that is made."""

    @property
    def deadline(self) -> float | None:
        """When the current stage ends at the latest. Merging has no deadline."""
        if self.stage is RoundStage.GATHERING:
            return self.gather_deadline if self.grace_until is None else self.grace_until
        if self.stage is RoundStage.PULLING:
            return self.pull_deadline
        return None

    # ---------------------------------------------------------------- gathering

    def invitation(self, peer: PeerId) -> RoundOpened | GroupOpened:
        if self.groups:
            members = self.groups[peer]
            return GroupOpened(self.id, self.parent, self.opening, members, is_dense=self.is_dense)
        return RoundOpened(
            self.id, self.parent, self.opening, upstream=self.upstream, is_dense=self.is_dense
        )

    @property
    def waiting_for(self) -> list[PeerId]:
        """The invited members that have not answered yet."""
        return [p for p in self.invited if p not in self.reports and p not in self.refused]

    def report(self, peer: PeerId, report: ContributionReady, now: float) -> bool:
        """Records a report, and returns whether it completes the quorum.

        A report is ignored if we have begun to download that member's contribution.
        """
        if peer not in self.invited or peer in self.requested:
            return False
        if self.stage is not RoundStage.GATHERING:
            if peer not in self.reports:
                self.refused[peer] = "late: the round had closed"
            return False
        self.reports[peer] = report
        self.refused.pop(peer, None)
        self.bystanders.pop(peer, None)
        return self.reaches_quorum(now)

    def decline(self, peer: PeerId, reason: str, witness: Attestation | None = None) -> None:
        """Records that a member will not contribute, which may cost the round its quorum."""
        if self.stage is not RoundStage.GATHERING or peer not in self.invited:
            return
        if witness:
            self.bystanders[peer] = witness
        self.refused[peer] = reason
        self.reports.pop(peer, None)
        self.pulled.pop(peer, None)
        if not self.is_enough(self.reports):
            self.quorum_at = None
            self.grace_until = None

    def reaches_quorum(self, now: float) -> bool:
        """Returns whether the quorum has been reached just now, and records the time if so."""
        if self.quorum_at is None and self.is_enough(self.reports):
            self.quorum_at = now
            return True
        return False

    def is_enough(self, peers: Collection[PeerId]) -> bool:
        """Returns whether these peers make a quorum, with a second member if one is needed."""
        signing_invites = {self.invites.get(peer) for peer in (*peers, *self.bystanders)}
        lacks_second_member = bool(self.invites) and len(signing_invites) < 2
        return len(peers) >= self.quorum and not lacks_second_member

    def decide(self, now: float) -> Decision:
        """Decides whether the gathering goes on, ends with a quorum, or has failed."""
        num_ready = len(self.reports)
        num_invited = len(self.invited)
        num_waiting = len(self.waiting_for)
        if self.is_enough(self.reports) and num_waiting == 0:
            reason = f"all invited have answered: {num_ready} of {num_invited} ready"
            return Decision.close(self.reports, reason)
        if self.quorum_at is None:
            if num_waiting == 0 or now >= self.gather_deadline:
                return Decision.give_up(self._why_no_quorum(num_ready))
            return Decision.wait(
                f"quorum {num_ready}/{self.quorum}, waiting for {num_waiting} of {num_invited}"
            )
        assert self.grace_until is not None
        if now < self.grace_until:
            left_s = self.grace_until - now
            return Decision.wait(
                f"{num_ready}/{num_invited} ready, {left_s:.2f} s of grace for {num_waiting} more"
            )
        grace_s = self.grace_until - self.quorum_at
        reason = (
            f"quorum {self.quorum} met, {num_ready} of {num_invited} ready "
            f"when the grace window of {grace_s:.2f} s closed"
        )
        return Decision.close(self.reports, reason)

    def _why_no_quorum(self, num_ready: int) -> str:
        if num_ready < self.quorum:
            lack = f"{num_ready} of {self.quorum} needed were ready"
        else:
            lack = "no second member was ready"
        first_refusal = next(iter(self.refused.values()), "")
        detail = f" ({first_refusal})" if first_refusal else ""
        return sentence(f"no quorum: {lack}{detail}")

    def close(self, admitted: Sequence[PeerId], reason: str, now: float, pull_s: float) -> None:
        """Stops gathering, and allows `pull_s` for the admitted contributions to arrive."""
        self.stage = RoundStage.PULLING
        self.reason = reason
        self.closed = now
        self.admitted = tuple(admitted)
        self.requested.update(admitted)
        self.pull_deadline = now + pull_s

    # ---------------------------------------------------------------- pulling

    def pull_done(self, peer: PeerId, pulled: Pulled) -> None:
        if self._is_pulling(peer) and peer not in self.refused:
            self.pulled[peer] = pulled

    def pull_failed(self, peer: PeerId, reason: str) -> None:
        if self._is_pulling(peer) and peer not in self.pulled:
            self.refused[peer] = reason

    def _is_pulling(self, peer: PeerId) -> bool:
        return self.stage is not RoundStage.MERGING and peer in self.requested

    def pulls_open(self) -> list[PeerId]:
        """Returns the admitted members whose contributions have neither arrived nor failed."""
        return [p for p in self.admitted if p not in self.pulled and p not in self.refused]

    # ---------------------------------------------------------------- merging

    def leave_out(self, peer: PeerId, reason: str) -> None:
        """Excludes a pulled contribution from the merge."""
        del self.pulled[peer]
        self.refused[peer] = reason

    @property
    def parts(self) -> tuple[Contributor, ...]:
        """The contributors that were pulled and not left out."""
        invites = sorted({pulled.invite for pulled in self.pulled.values()})
        return tuple(
            Contributor(
                peer=peer,
                tokens=pulled.tokens,
                steps=pulled.steps,
                attestation=self.reports[peer].attestation,
                # Contributors of the same invite get the same number.
                member=invites.index(pulled.invite),
                rate=pulled.rate,
            )
            for peer, pulled in sorted(self.pulled.items())
        )

    @property
    def group_records(self) -> tuple[GroupRecord, ...]:
        """The group behind each of the `parts`. Empty unless the round has two stages."""
        groups = (self.reports[peer].group for peer in sorted(self.pulled))
        return tuple(group for group in groups if group)

    @property
    def num_members(self) -> int:
        """The number of learners whose work is in the pulled contributions."""
        groups = (self.reports[peer].group for peer in self.pulled)
        return sum(group.num_members if group else 1 for group in groups)
