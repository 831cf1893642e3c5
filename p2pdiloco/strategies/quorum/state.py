"""The state that the roles of the quorum strategy share, on top of `CoreState`.

It holds their data and their policies, and says with whom this node can merge. The decisions are
made elsewhere: `election.py` says who leads a round, `due.py` when it opens, `planner.py` how long
and how dense the rounds are, and `last_merge.py` how they end.
"""

from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cached_property
from math import inf

from p2pdiloco.protocol.backoff import Backoff
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.membership import Heard
from p2pdiloco.protocol.register import FragmentProgress
from p2pdiloco.protocol.state import BAN_MAX_S, RETRY_MAX_S, CoreState
from p2pdiloco.protocol.trust.verdicts import proof_against
from p2pdiloco.protocol.wire import Committed, Heartbeat
from p2pdiloco.strategies.quorum import election
from p2pdiloco.strategies.quorum.election import Elections
from p2pdiloco.strategies.quorum.round import Round
from p2pdiloco.strategies.quorum.speeds import SpeedCaps, Speeds
from p2pdiloco.strategies.quorum.stragglers import StragglerPolicy, UnweightedPolicy
from p2pdiloco.strategies.quorum.trust import OpenTrust, trust_of

SYNCS_KEPT = 9
"""The plan rests on the median duration of this many merges, which one outlier does not move."""
REFUSED_S = 60.0
"""After a failed check, a member's unwitnessed work is refused for this long, doubled each time."""
SPREADER_PAUSE_MAX_S = 3600.0
"""The longest time for which a member that has failed to pass on merges is not asked again."""

QuorumRegister = FragmentProgress[Round]
"""Our progress on one fragment, with the round that we lead for it, if any."""


@dataclass
class Deferral:
    """An unwitnessed merge that we put off, because it has more tokens than others would count."""

    parent: str
    """The digest of the record on which the merge builds."""
    tokens: int
    is_due: bool = False
    """Whether the round may be opened again."""


@dataclass
class QuorumState(CoreState):
    """The state of a node in a run with synchronizers."""

    registers: list[QuorumRegister]

    # Kept by `planner.py`.
    syncs_s: deque[float] = field(default_factory=lambda: deque(maxlen=SYNCS_KEPT))
    """The durations of the last merges, from hearing of the round until we held the result."""
    too_slow_since: float = inf
    """Since when our uplink has been too slow for the rounds; infinite while it is not."""
    alone_since: float = inf
    """Since when the swarm has had just one learner; infinite while it has more, or none."""

    # Kept by `contributor.py`.
    launch_seen_at: float = -inf
    """When we last heard of a round for a new version, so that we space our own rounds after it."""
    takes_last_step: bool = False
    """Whether the learner was resumed at the end of the run, so that it is in the last merges."""

    # Kept by `spreading.py` and `follower.py`.
    failed_spreaders: Backoff = field(
        default_factory=lambda: Backoff(RETRY_MAX_S, SPREADER_PAUSE_MAX_S)
    )
    """The members that were asked to pass a merge on to the others, and did not."""

    # Kept by the defences against unwitnessed work: `model_check.py` and `token_limits.py`.
    refused_work: Backoff = field(default_factory=lambda: Backoff(REFUSED_S, BAN_MAX_S))
    """The invites whose unwitnessed work has failed its check here."""
    speeds: Speeds = field(default_factory=Speeds)
    """Each invite's speed in witnessed merges, which limits the tokens of its unwitnessed work."""
    deferrals: dict[int, Deferral] = field(default_factory=dict)
    """The unwitnessed merges that we have put off, by fragment."""

    # ---------------------------------------------------------------- parts that read this state

    @cached_property
    def elections(self) -> Elections:
        """The elections of the synchronizers, as this node sees them."""
        return Elections(self)

    @cached_property
    def trust(self) -> OpenTrust:
        """The policy on what this run signs, checks and bounds."""
        return trust_of(self, self.speeds)

    @cached_property
    def stragglers(self) -> StragglerPolicy:
        """The policy on how our learner takes part in rounds that do not wait for it."""
        return StragglerPolicy(self) if self.config.autoscales else UnweightedPolicy(self)

    @cached_property
    def speed_caps(self) -> SpeedCaps:
        """The caps on the speeds that members claim in their heartbeats."""
        return SpeedCaps(self)

    # ---------------------------------------------------------------- the other members

    def merge_partners(self, ago_s: float = 0.0) -> list[tuple[str, Heartbeat]]:
        """Returns the invite and heartbeat of each other node that we could merge with.

        That includes nodes that have timed out within the last `ago_s` seconds.
        """
        partners = []
        for member, heartbeat in self.membership.ready(self.now - ago_s):
            invite = self.keyring.invite_of(member.peer)
            if self.is_trusted(member.peer) and self.refused_work.over(PeerId(invite), self.now):
                partners.append((invite, heartbeat))
        return partners

    def training_invites(self) -> set[str]:
        """Returns the invites of all nodes that can merge now, including ours."""
        own = [self.keyring.invite_of(self.me)] if self.is_ready else []
        return {*own, *(invite for invite, _ in self.merge_partners())}

    def may_contribute(self, peer: PeerId) -> bool:
        """Returns whether to invite the peer to a round.

        A peer that is flagged without proof is invited, so that its contribution is screened again.
        """
        return self.bans.over(peer, self.now) and not proof_against(self, peer)

    def tell_head(self, peer: PeerId, register: QuorumRegister) -> None:
        """Sends our head to a peer that is behind, or on a lighter lineage."""
        if register.chain and register.chain.head and peer != self.me:
            self.send(peer, Committed(register.chain.head))

    # ---------------------------------------------------------------- overrides of `CoreState`

    def with_capped_speeds(self, heard: Heard) -> Heard:
        """Caps the speeds once there are several invites, and keeps each member's fastest node."""
        return self.speed_caps.apply(heard) if self.keyring.has_several_invites else heard

    def attempt(self, register: QuorumRegister) -> int:
        """Returns the highest attempt at electing the fragment's synchronizer that we have seen."""
        return register.attempt_in(election.term_of(register.version + 1, self.config.term_merges))

    def share_to_keep(self, register: QuorumRegister) -> float:
        """Keeps nothing unless the head builds on the state that the learner was last given."""
        head = register.chain.head if register.chain else None
        if not self.config.keep_in_flight or not head or head.parent != register.handed_digest:
            return 0.0
        return self.stragglers.share_to_keep(register, head)

    def should_skip_install(self, register: QuorumRegister) -> bool:
        return self.stragglers.should_skip_install(register)

    @contextmanager
    def restoring_caches(self) -> Iterator[None]:
        terms = dict(self.elections.terms)
        speeds = dict(self.speed_caps.measured)
        try:
            yield
        finally:
            self.elections.terms = terms
            self.speed_caps.measured = speeds
