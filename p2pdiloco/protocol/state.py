"""The state that all parts of a node's core share.

`CoreState` holds the fragments, the membership and the ledger, and collects the actions that the
parts request. Its methods answer only what most parts ask. Any other question is a function in the
module of its topic, such as `ending.is_confirmed(state)`.

Larger groups of fields have classes of their own in `state_parts.py`. A strategy may add fields by
extending `CoreState`, as `QuorumState` does.
"""

import random
from collections import Counter, deque
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from enum import Enum
from typing import NamedTuple

from p2pdiloco.display import short_id
from p2pdiloco.errors import PeerError
from p2pdiloco.pacing.pacer import Pacer
from p2pdiloco.pacing.schedule import Clocks, SyncTimes
from p2pdiloco.planning.adaptive import RoundPlan
from p2pdiloco.protocol.actions import Action, Note, Send
from p2pdiloco.protocol.backoff import Backoff
from p2pdiloco.protocol.config import NodeConfig
from p2pdiloco.protocol.ids import PeerId, sentence
from p2pdiloco.protocol.ledger import OTHER_REASONS, Ledger, Tally
from p2pdiloco.protocol.membership import SUSPECT_MAX_S, Heard, Member, Membership
from p2pdiloco.protocol.register import FragmentProgress
from p2pdiloco.protocol.signed.credentials import Keyring
from p2pdiloco.protocol.signed.lineage import Record, Signer
from p2pdiloco.protocol.signed.orders import DataSize, OrderLog
from p2pdiloco.protocol.state_parts import (
    LearnerView,
    LineageChange,
    RunEnd,
    Stall,
    Trial,
    Wait,
)
from p2pdiloco.protocol.suspicion import Accusation, Evidence
from p2pdiloco.protocol.wire import Head, Message, Reading, Speed, head_of

ROUNDS_KEPT = 20
"""The number of recent rounds that the status page shows."""
BAN_S = 30.0
"""A peer that sent invalid data is ignored for this long, doubled with each further ban."""
BAN_MAX_S = 3600.0
RETRY_S = 0.5
"""The pause before a peer that has failed to serve is asked again, or a failed catch-up is retried.

It doubles with each failure in a row, up to `RETRY_MAX_S`.
"""
RETRY_MAX_S = 15.0
REFUSALS_KEPT = 64
"""The most reasons for refusals that are kept, since they may quote peers.

Beyond this number, the rarest reasons are counted together.
"""


class Condition(Enum):
    """What the node is doing, in one word; see `Node.condition`."""

    FETCHING = "fetching"
    TRAINING = "training"
    ISOLATED = "isolated"
    """It trains, but hears of no other member that does."""
    SETTLED = "settled"
    """It has been asked to join no more rounds."""
    FOLLOWING = "following"
    """It has no learner, and only applies the others' merges."""
    FINISHING = "finishing"
    FINISHED = "finished"
    LEFT = "left"


@dataclass(frozen=True, slots=True)
class RoundOutcome:
    """How a round ended, for the status page. Only its synchronizer knows `duration_s`."""

    fragment: int
    version: int
    term: int
    attempt: int
    synchronizer: PeerId
    contributors: tuple[PeerId, ...]
    outcome: str
    """One of "merged" and "given up", or in gossip "mixed" and "alone"."""
    reason: str
    at: float
    duration_s: float | None


class Term(NamedTuple):
    """The turn of the synchronizer that is to make a fragment's next version."""

    synchronizer: PeerId | None
    """The elected node, or None if there is no candidate."""
    number: int
    attempt: int
    """The number of the election within this term. The next is held if its winner fails."""


@dataclass
class CoreState:
    """The state that a node's parts share. All times are monotonic seconds."""

    config: NodeConfig
    signer: Signer
    rng: random.Random
    started_at: float
    now: float
    registers: list[FragmentProgress]
    """Our progress on each fragment: its merge records, and what the learner has done with it."""
    membership: Membership
    """The other nodes, and which of them are alive."""
    keyring: Keyring
    """The invite that each node has joined with."""
    evidence: Evidence
    """What this node has itself found against other members."""
    ledger: Ledger
    """What has become of the tokens that our learner has trained."""
    pacer: Pacer
    """Decides when a merge would disturb the other work of this machine."""
    orders: OrderLog
    """The owner's orders."""
    has_learner: bool
    """Whether this node is to train. Otherwise it is an *observer*, and only follows the merges."""
    out: list[Action] = field(default_factory=list)
    """The actions that `Node.handle` will return for the current event."""
    _has_every_fragment: bool = False
    """Cached by `is_ready`. It stays true, as a fragment may be replaced but is never dropped."""

    # Kept by `Node`.
    running_s: float = 0.0
    """How long this node has run, over all its starts, while the run was not finished."""
    clock_offset_s: float = 0.0
    """The difference between the wall clock, in seconds since 1970, and `now`."""
    uplink_mb_s: float = 0.0
    """Our uplink in megabytes per second, or 0 until it is known."""
    data_size: DataSize | None = None
    """The size of this member's own data, in a run whose members each bring some."""
    settling: bool = False
    """Whether the node has been asked to join no more rounds; see `SettleAsked`."""
    has_left: bool = False
    """Whether the node has left the run."""

    # Kept by the modules of `learning/`.
    learner: LearnerView = field(default_factory=LearnerView)
    """The learner's settings and measurements, beyond the most used ones below."""
    learner_alive: bool = False
    """Whether the learner's process runs, and can be given fragments."""
    stall: Stall = field(default_factory=Stall)
    """Whether the learner has stopped stepping although its process runs."""
    step_s: float = 0.0
    """The time of our learner's inner step, or 0 while it is not stepping."""
    tokens_per_s: float = 0.0
    """The speed of our learner's last steps, with which rounds are planned."""
    speed: Speed | None = None
    """Our learner's speed over the last minutes, for the status; None unless it is stepping."""
    loss: float | None = None
    reading: Reading | None = None
    """The blocks of the data that our learner reads, as our heartbeats report them."""

    # Kept by the modules of `presence/`, and by `ending.py`.
    awaits_start: bool = False
    """Whether the run waits for more members before its first step."""
    why_not_started: str = ""
    """A sentence that tells the user whom the start is waiting for."""
    wait: Wait = field(default_factory=Wait)
    """The wait, during the run, for absent members that have their own data."""
    end: RunEnd = field(default_factory=RunEnd)
    """How far this node has come in ending the run."""

    # Kept by the strategy, about its rounds.
    plan: RoundPlan | None = None
    """The period and density of an adaptive run, from the first step of any learner on."""
    clocks: Clocks = field(default_factory=Clocks)
    """How long the stages of a round take on average."""
    rounds: deque[RoundOutcome] = field(default_factory=lambda: deque(maxlen=ROUNDS_KEPT))
    merges: int = 0
    """The number of merges that this node has applied since it started."""
    work_s: float = 0.0
    """In an RL run, the time from our learner's receipt of a version until the next round."""
    tally: Tally = field(default_factory=Tally)
    """The members' token counts in a run that gossips, and so has no merge records to count."""
    aside_until: float = float("-inf")
    """Until when this node stays out of the rounds, because the owner's code has failed on it."""
    is_uplink_too_slow: bool = False
    """Whether this node only follows the merges, because its uplink is too slow to contribute."""

    # Kept by the strategy, about replacing our model.
    trial: Trial = field(default_factory=Trial)
    """The check of unwitnessed work that is under way, if any."""
    change: LineageChange | None = None
    """The replacement of our model by another lineage, while that is under way."""
    rolling_back: set[int] = field(default_factory=set)
    """The fragments that have yet to reach a lineage which the owner's rollback allows."""
    failed_donors: Backoff = field(default_factory=lambda: Backoff(RETRY_S, RETRY_MAX_S))
    """The peers that have failed to serve us records or states."""

    # Kept by `refuse`, `trust/verdicts.py` and the auditor.
    refusals: Counter[str] = field(default_factory=Counter)
    """How often this node has refused something, by reason."""
    bans: Backoff = field(default_factory=lambda: Backoff(BAN_S, BAN_MAX_S))
    """The peers that this node ignores for a while, because they have sent it invalid data."""
    faulty: dict[PeerId, Accusation] = field(default_factory=dict)
    """The keys that the swarm has flagged, which may include ours."""
    proofs: dict[PeerId, Record] = field(default_factory=dict)
    """For each member that is proven faulty, a false record that it has signed."""
    audits: Counter[str] = field(default_factory=Counter)
    """This node's audits by outcome: right, false or failed."""

    # ---------------------------------------------------------------- actions

    def do(self, *actions: Action) -> None:
        """Requests actions from the shell. `Node.handle` returns them after the current event."""
        self.out.extend(actions)

    def send(self, peer: PeerId, message: Message) -> None:
        assert peer != self.me, message
        self.do(Send(peer, message))

    def note(self, text: str) -> None:
        self.do(Note(text))

    def refuse(self, reason: str, peer: PeerId | None = None) -> None:
        """Counts a refusal, and bans `peer` for a while if one is given.

        The ban of a peer that is banned already is not extended.
        """
        reason = sentence(reason)
        if reason not in self.refusals and len(self.refusals) >= REFUSALS_KEPT:
            rarest = min(
                (r for r in self.refusals if r != OTHER_REASONS),
                key=lambda r: (self.refusals[r], r),
            )
            self.refusals[OTHER_REASONS] += self.refusals.pop(rarest)
        self.refusals[reason] += 1
        if peer and self.bans.over(peer, self.now):
            pause_s = self.bans.begin(peer, self.now)
            self.note(f"{short_id(peer)} is banned for {pause_s:.0f} s: {reason}")

    # ---------------------------------------------------------------- the run and our model

    @property
    def times(self) -> SyncTimes:
        """The steps of a period (H) and of a merge (tau), from the plan or else from the spec."""
        return self.plan.times if self.plan else self.config.times

    @property
    def end_tokens(self) -> int | None:
        """The merged tokens after which the run ends."""
        return self.orders.end_instead_of(self.config.end_tokens)

    @property
    def is_ending(self) -> bool:
        """Whether the run has reached its end, which includes the time after it has finished."""
        return self.end.since is not None

    @property
    def pauses_learner(self) -> bool:
        """Whether the learner must not step, because the run has yet to start or is at its end."""
        return self.awaits_start or self.is_ending

    @property
    def stops_learner(self) -> bool:
        """Whether the learner begins no further update, because it rests or the run is ending."""
        return self.learner.is_resting or self.is_ending

    @property
    def heads(self) -> tuple[Head, ...]:
        return tuple(head_of(register.chain) for register in self.registers)

    @property
    def has_intact_model(self) -> bool:
        """Whether we hold every fragment, and none is corrupt or being replaced."""
        is_intact = all(r.chain and not (r.is_corrupt or r.catch_up) for r in self.registers)
        return is_intact and self.change is None

    def tokens_in(self, register: FragmentProgress) -> int:
        """Returns the tokens that a fragment has learnt, which count towards the run's end."""
        return self.config.initial_tokens + (register.chain.tokens_total if register.chain else 0)

    def check_fragment(self, fragment: int) -> None:
        """Raises PeerError for an index that the run does not have."""
        if fragment >= len(self.registers):
            raise PeerError(f"fragment {fragment}; the run has {len(self.registers)}")

    # ---------------------------------------------------------------- who takes part

    @property
    def me(self) -> PeerId:
        return self.config.me

    @property
    def is_ready(self) -> bool:
        """Whether this node holds every fragment and takes part in rounds.

        Its learner may still be starting; see `is_loading` in `learning/learner.py`.
        """
        if not self._has_every_fragment:
            self._has_every_fragment = all(r.chain for r in self.registers)
        is_behind = self.rolling_back or self.trial.is_put_off
        is_unable = self.stands_aside or self.is_uplink_too_slow or not self.has_learner
        is_leaving = self.settling or self.has_left
        return self._has_every_fragment and not (is_behind or is_unable or is_leaving)

    @property
    def stands_aside(self) -> bool:
        """Whether this node stays out of the rounds, because the owner's code has failed on it.

        The end of a run needs no code, so the node takes part in that.
        """
        return self.now < self.aside_until and not self.is_ending

    @property
    def ready_peers(self) -> list[PeerId]:
        """The other live members that are ready, sorted. This scans all members."""
        return [m.peer for m in self.membership.alive(self.now) if m.ready]

    @property
    def lacks_quorum(self) -> bool:
        """Whether the ready peers and this node together are fewer than a merge needs.

        This node counts even while it is not ready, so a caller that is about to merge or mix
        checks `is_ready` too. This scans all members.

        The quorum counts nodes and not invites, so that nodes which share an invite can merge while
        nobody else is there. It is the witnesses that guard a merge against one member's many keys.
        """
        return len(self.ready_peers) + 1 < self.config.times.quorum

    @property
    def num_learners(self) -> int:
        """The number of nodes that train or soon may, at least 1. This scans all members."""
        others = sum(map(self._may_train, self.membership.members.values()))
        return max(1, int(self.has_learner) + others)

    def _may_train(self, member: Member) -> bool:
        if member.heartbeat:
            return member.alive(self.now) and member.heartbeat.has_learner
        # Without a heartbeat, a peer that serves the initial weights is taken not to train.
        if member.peer in self.config.genesis_donors:
            return False
        is_just_discovered = self.now < member.since + SUSPECT_MAX_S
        return member.alive(self.now) or is_just_discovered

    def is_alive(self, peer: PeerId) -> bool:
        return self.membership.is_alive(peer, self.now)

    def is_trusted(self, peer: PeerId) -> bool:
        """Returns whether the peer is neither banned by us nor flagged by the swarm."""
        return self.bans.over(peer, self.now) and (peer not in self.faulty or peer == self.me)

    def is_revoked(self, peer: PeerId) -> bool:
        """Returns whether the owner has revoked this key. The shell refuses revoked invites."""
        return self.orders.revocation_of(peer) is not None

    def uplink_of(self, peer: PeerId) -> float:
        """Returns the peer's uplink in bytes per second; 0 if it is unknown."""
        return 1e6 * (self.uplink_mb_s if peer == self.me else self.membership.candidate(peer) or 0)

    # ---------------------------------------------------------------- what a strategy may override

    def with_capped_speeds(self, heard: Heard) -> Heard:
        """Returns the heartbeats to plan with, in which speeds that are not proven are capped."""
        return heard

    def attempt(self, register: FragmentProgress) -> int:
        """Returns the attempt that heartbeats report, which is 0 without elections."""
        return 0

    def share_to_keep(self, register: FragmentProgress) -> float:
        """Returns the share of its unmerged work that the learner keeps when it gets a merge."""
        return 0.0

    def should_skip_install(self, register: FragmentProgress) -> bool:
        """Returns whether the learner is not given the newest merge of the fragment.

        A slow learner can then contribute the steps that missed this merge to the next one.
        """
        return False

    def restoring_caches(self) -> AbstractContextManager[None]:
        """Returns a context for readers, which forgets what is cached within it.

        A cached answer may outlive the facts behind it. A reader that filled a cache between two
        events could thus change what the core does next.
        """
        return nullcontext()
