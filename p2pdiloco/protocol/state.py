"""The state that all parts of a node's core share, and the questions that they ask of it.

`CoreState` holds the fragments, the membership and the ledger, and collects the actions that the
parts request. The state of single components, such as the learner or the end of the run, is defined
in `state_parts.py`. A strategy may extend `CoreState`, as `QuorumState` does.

As in DiLoCo, H is the number of inner steps between two merges of a fragment, and tau the number
that a merge may take.
"""

import random
import statistics
from collections import Counter, deque
from collections.abc import Iterable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from enum import Enum
from typing import NamedTuple

from p2pdiloco.display import short_id
from p2pdiloco.errors import PeerError
from p2pdiloco.pacing import schedule
from p2pdiloco.pacing.pacer import Pacer
from p2pdiloco.pacing.schedule import Clocks, SyncTimes
from p2pdiloco.planning.adaptive import STEP_MIN_S, RoundPlan
from p2pdiloco.planning.scaling import UpdateCost
from p2pdiloco.protocol.actions import Action, Note, Send
from p2pdiloco.protocol.backoff import Backoff
from p2pdiloco.protocol.config import NodeConfig
from p2pdiloco.protocol.ids import PeerId, sentence
from p2pdiloco.protocol.ledger import OTHER_REASONS, Ledger, Tally
from p2pdiloco.protocol.membership import SUSPECT_MAX_S, Heard, Member, Membership
from p2pdiloco.protocol.register import FragmentProgress
from p2pdiloco.protocol.signed.credentials import Credential
from p2pdiloco.protocol.signed.lineage import Record, Signer
from p2pdiloco.protocol.signed.orders import DataSize, Order, OrderLog, targets_of
from p2pdiloco.protocol.state_parts import (
    LearnerView,
    LineageChange,
    RunEnd,
    Standstill,
    Trial,
    Wait,
)
from p2pdiloco.protocol.suspicion import Accusation, Evidence
from p2pdiloco.protocol.wire import Head, Heartbeat, Message, Reading, Seal, Speed, head_of

ROUNDS_KEPT = 20
"""The number of recent rounds that the status page shows."""
STRIKE_S = 30.0
"""A peer that sent invalid data is ignored for this long, doubled with each further strike."""
STRIKE_MAX_S = 3600.0
RETRY_S = 0.5
"""The pause before a peer that has failed to serve is asked again, or a failed catch-up is retried.

It doubles with each failure in a row, up to `RETRY_MAX_S`.
"""
RETRY_MAX_S = 15.0
UNBELIEVED_AFTER = 3
"""After this many consecutive failures, the heads that a peer announces are ignored."""
REFUSALS_KEPT = 64
"""The most reasons for refusals that are kept, since they may quote peers.

Beyond this number, the rarest reasons are counted together.
"""


class Condition(Enum):
    """What the node is doing, in one word."""

    FETCHING = "fetching"
    TRAINING = "training"
    ISOLATED = "isolated"
    SETTLED = "settled"
    FOLLOWING = "following"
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
    """The term in which a fragment's next version is made, and who leads its current attempt."""

    synchronizer: PeerId | None
    """It is None if there is no candidate."""
    number: int
    attempt: int


@dataclass
class CoreState:
    """The state that a node's parts share. All times are monotonic seconds."""

    config: NodeConfig
    signer: Signer
    rng: random.Random
    now: float
    registers: list[FragmentProgress]
    membership: Membership
    ledger: Ledger
    pacer: Pacer
    clocks: Clocks = field(default_factory=Clocks)
    refusals: Counter[str] = field(default_factory=Counter)
    """How often this node has refused something, by reason."""
    rounds: deque[RoundOutcome] = field(default_factory=lambda: deque(maxlen=ROUNDS_KEPT))
    merges: int = 0
    """The number of merges that this node has applied since it started."""
    running_s: float = 0.0
    """How long this node has run, over all its starts, while the run was not finished."""
    step_s: float = 0.0
    """The time of our learner's inner step, or 0 while it is not stepping."""
    work_s: float = 0.0
    """In an RL run: how long after our receipt of a version the last round opened."""
    tokens_per_s: float = 0.0
    """The speed of our learner's last steps, with which rounds are planned."""
    speed: Speed | None = None
    """Our learner's speed over the last minutes, or None while it is not stepping."""
    loss: float | None = None
    uplink_mb_s: float = 0.0
    """Our uplink in megabytes per second, or 0 until it is known."""
    has_learner: bool = field(init=False)
    """Whether this node is to train. Otherwise it is an *observer*; see `LearnerChanged`."""
    learner_alive: bool = False
    """Whether the learner's process runs, and can be given fragments."""
    settling: bool = False
    """Whether the node has been asked to join no more rounds; see `SettleAsked`."""
    gone: bool = False
    """Whether the node has left the run."""
    strikes: Backoff = field(default_factory=lambda: Backoff(STRIKE_S, STRIKE_MAX_S))
    """The peers that are banned for sending invalid data."""
    unhelpful: Backoff = field(default_factory=lambda: Backoff(RETRY_S, RETRY_MAX_S))
    """The donors that have failed to serve records or states."""
    out: list[Action] = field(default_factory=list)
    """The actions that `Node.handle` will return for the current event."""
    _whole: bool = False
    """Whether we have every fragment. That stays true, as a state is replaced but never dropped."""
    clock_offset_s: float = 0.0
    """The difference between the wall clock, in seconds since 1970, and `now`."""
    plan: RoundPlan | None = None
    """The period and density of an adaptive run, from the first step of any learner on."""
    orders: OrderLog = field(kw_only=True)
    """The owner's orders."""
    learner: LearnerView = field(default_factory=LearnerView)
    standstill: Standstill = field(default_factory=Standstill)
    trial: Trial = field(default_factory=Trial)
    change: LineageChange | None = None
    """The replacement of our model by another lineage, while that is under way."""
    end: RunEnd = field(default_factory=RunEnd)
    wait: Wait = field(default_factory=Wait)
    data_size: DataSize | None = None
    """The size of this member's own data, in a run with a roster."""

    # Kept by `verdicts.py` and the auditor.
    evidence: Evidence = field(default_factory=Evidence)
    faulty: dict[PeerId, Accusation] = field(default_factory=dict)
    """The keys that are flagged as faulty, which may include ours; all of a flagged invite."""
    proofs: dict[PeerId, Record] = field(default_factory=dict)
    """For each member that is proven faulty, a false record that it has signed."""
    audits: Counter[str] = field(default_factory=Counter)
    """This node's audits by outcome: right, false or failed."""

    # Kept by `invites.py`.
    credentials: dict[PeerId, Credential] = field(default_factory=dict)
    has_several_invites: bool = False
    """Whether two invites were ever seen that may train. Until then every key counts."""

    # Kept by `CommonStart`.
    awaits_start: bool = False
    awaited: str = ""
    """A sentence that tells the user whom the start is waiting for."""

    # Kept by the strategy, and `reading` by the dealer.
    aside_until: float = float("-inf")
    """Until when this node stays out of the rounds, because the owner's code has failed on it."""
    cannot_help: bool = False
    """Whether this node only follows the merges, because its uplink is too slow to contribute."""
    going_back: set[int] = field(default_factory=set)
    """The fragments that have yet to reach a lineage that obeys the owner's rollback."""
    tally: Tally = field(default_factory=Tally)
    """In a run that gossips and takes orders: the token-fragments of all finished rounds."""
    reading: Reading | None = None
    """The report on blocks of data that our heartbeats carry."""

    def __post_init__(self) -> None:
        self.started_at = self.now
        self.has_learner = self.config.has_learner
        if self.config.is_robust:
            self.evidence.member_of = self.membership.member_of = self.member_of

    @property
    def heads(self) -> tuple[Head, ...]:
        return tuple(head_of(register.chain) for register in self.registers)

    @property
    def has_whole_model(self) -> bool:
        """Whether every fragment is here, and none is being replaced."""
        is_steady = all(r.chain and not (r.distrusted or r.pursuit) for r in self.registers)
        return is_steady and self.change is None

    def returns_to_fallback(self, fragment: int) -> bool:
        """Returns whether reloading the fragment from our disk takes the fallback, if any.

        The fallback is the old model, which is kept during a trial or a change of lineage. The
        owner's rollback never returns to it.
        """
        if fragment in self.going_back:
            return False
        return self.change is None or self.change.is_given_up or fragment in self.trial.heads

    @property
    def is_agreed(self) -> bool:
        """Whether our model is confirmed, or the owner's node has settled on it by itself."""
        return self.is_ending and self.end.agreed == [head.digest for head in self.heads]

    @property
    def is_confirmed(self) -> bool:
        """Whether another node was seen to end with the model that we hold."""
        return self.is_ending and self.end.confirmed == [head.digest for head in self.heads]

    @property
    def seal_in_force(self) -> Seal | None:
        """The seal that this node has accepted, unless the owner has resumed the run since."""
        seal = self.end.seal
        return seal if seal and seal.holds_under(self.orders) else None

    @property
    def ending_owner(self) -> Member | None:
        """The owner's node, if it is ready to end. Like a sealed one, its model needs no check."""
        peer = self.config.bootstrap_peer
        member = self.membership.members.get(peer) if peer else None
        is_drained = member and member.heartbeat and member.heartbeat.is_drained
        return member if member and is_drained and member.alive(self.now) else None

    @property
    def is_ending(self) -> bool:
        """Whether the run has reached its end, which includes the time after it has finished."""
        return self.end.since is not None

    @property
    def is_loaded(self) -> bool:
        """Whether the learner holds the whole model, so that the start need not wait for it."""
        return self.ready and all(r.installed is not None for r in self.registers)

    @property
    def is_loading(self) -> bool:
        """Whether this node is to train, but still fetches the model or starts its learner."""
        is_to_train = self.has_learner and not self.is_ending
        return is_to_train and not (self.learner_alive and all(r.chain for r in self.registers))

    @property
    def is_training(self) -> bool:
        """Whether this node counts as training. `Member.is_training` says that of the others."""
        return self.ready and not (self.is_loading or self.pauses_learner)

    @property
    def pauses_learner(self) -> bool:
        """Whether the learner must not step, because the run has yet to start or is at its end."""
        return self.awaits_start or self.is_ending

    def credential_of(self, peer: PeerId) -> Credential | None:
        """Returns the peer's credential, if it has shown one in a robust run."""
        if peer == self.me and self.config.is_robust:
            return self.config.credential
        return self.credentials.get(peer)

    def invite_of(self, peer: PeerId) -> str:
        """Returns the invite that a key belongs to, or the key itself if it has no credential."""
        credential = self.credential_of(peer)
        return credential.invite if credential else peer

    def member_of(self, peer: PeerId) -> PeerId:
        """Returns the name under which a key is counted as a member.

        All keys of another invite count as one member. Each key of our own invite counts
        separately, so that nodes which share an invite can meet a quorum.
        """
        credential = self.credentials.get(peer) if self.has_several_invites else None
        if credential is None or credential.invite == self.invite_of(self.me):
            return peer
        return PeerId(credential.invite)

    def count_members(self, peers: Iterable[PeerId]) -> int:
        return len(set(map(self.member_of, peers)))

    def proof_against(self, peer: PeerId) -> Record | None:
        """Returns a false record signed by this key, or by another key of the same invite."""
        if peer in self.proofs or not self.has_several_invites:
            return self.proofs.get(peer)
        invite = self.invite_of(peer)
        return next((r for key, r in self.proofs.items() if self.invite_of(key) == invite), None)

    def is_revoked(self, peer: PeerId) -> bool:
        """Returns whether an order bans this very key. The shell refuses revoked invites."""
        return self.orders.revocation_of(peer) is not None

    @property
    def rollback(self) -> Order | None:
        """The owner's newest rollback, if it is valid for this run."""
        order = self.orders.rollback if self.config.is_robust else None
        return order if order and len(targets_of(order)) == len(self.registers) else None

    @property
    def epoch(self) -> int:
        """The number of the rollback order under which merges are made; 0 before any."""
        order = self.rollback
        return order.number if order else 0

    def obeys(self, fragment: int, head: Head) -> bool:
        """Returns whether the owner's newest rollback allows a lineage with this head."""
        order = self.rollback
        if order is None:
            return not head.epoch
        # The target itself was merged before the order, and so still has an earlier epoch.
        return head.epoch == order.number or head.digest == targets_of(order)[fragment].digest

    @property
    def end_tokens(self) -> int | None:
        """The merged tokens after which the run ends."""
        return self.orders.end_instead_of(self.config.end_tokens)

    @property
    def times(self) -> SyncTimes:
        """The current H and tau, from the plan if there is one and otherwise from the spec."""
        return self.plan.times if self.plan else self.config.times

    @property
    def me(self) -> PeerId:
        return self.config.me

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
        if peer and self.strikes.over(peer, self.now):
            pause_s = self.strikes.begin(peer, self.now)
            self.note(f"{short_id(peer)} is banned for {pause_s:.0f} s: {reason}")

    def check_fragment(self, fragment: int) -> None:
        """Raises PeerError for an index that the run does not have."""
        if fragment >= len(self.registers):
            raise PeerError(f"fragment {fragment}; the run has {len(self.registers)}")

    def cooled_down(self, peer: PeerId) -> bool:
        """Returns whether the peer is neither banned nor flagged as faulty."""
        return self.strikes.over(peer, self.now) and (peer not in self.faulty or peer == self.me)

    def may_follow(self, peer: PeerId) -> bool:
        """Returns whether to ask for the peer's heads. The strategy then judges what it offers."""
        if self.end.sealed_by:
            # Only the sealed model is followed, even if the learner of its node is flagged.
            is_heeded = peer == self.end.sealed_by and self.strikes.over(peer, self.now)
        else:
            is_heeded = self.cooled_down(peer)
        if not is_heeded:
            return False
        member = self.membership.members.get(peer) if self.is_ending else None
        heads = member.heartbeat.heads if member and member.heartbeat else ()
        return not (heads and self.would_reopen(min(head.tokens_total for head in heads)))

    def tokens_in(self, register: FragmentProgress) -> int:
        """Returns the tokens that a fragment has learnt, which count towards the run's end."""
        return self.config.initial_tokens + (register.chain.tokens_total if register.chain else 0)

    def would_reopen(self, tokens_total: int) -> bool:
        """Returns whether adopting a lineage of this many tokens would reopen a finished run.

        That is so if the lineage is short of the end, while our own model is sound and confirmed.
        Such a lineage may replace ours only once it has been trained to the end too.
        """
        if self.config.gossip or self.orders.has_finish:
            return False  # The end does not depend on the lineage.
        is_short = self.config.initial_tokens + tokens_total < (self.end_tokens or 0)
        return is_short and self.is_confirmed and not any(r.distrusted for r in self.registers)

    def may_ask(self, peer: PeerId) -> bool:
        """Returns whether we may follow the peer, and are not backing off from it as a donor."""
        return self.may_follow(peer) and self.unhelpful.over(peer, self.now)

    def better_heads(self, register: FragmentProgress) -> list[Head]:
        """Returns the heads of live, trusted members that are newer or heavier than ours."""
        p = register.index
        return [
            heartbeat.heads[p]
            for member, heartbeat in self.membership.recent_heartbeats(self.now)
            if register.gains_from_head(heartbeat.heads[p])
            and self.obeys(p, heartbeat.heads[p])
            and (heartbeat.has_learner or not self.config.gossip)  # An observer's copy lags.
            and self.may_follow(member.peer)
            and self.unhelpful.count(member.peer) < UNBELIEVED_AFTER
        ]

    @property
    def ready(self) -> bool:
        """Whether this node holds every fragment and takes part in rounds."""
        if not self._whole:
            self._whole = all(r.chain for r in self.registers)
        is_behind = self.going_back or self.trial.is_put_off
        stays_out = self.stands_aside or self.cannot_help or not self.has_learner
        return self._whole and not (self.settling or self.gone or is_behind or stays_out)

    @property
    def stands_aside(self) -> bool:
        """Whether this node stays out of the rounds, because the owner's code has failed on it.

        The end of a run needs no code, so the node takes part in that.
        """
        return self.now < self.aside_until and not self.is_ending

    @property
    def ready_peers(self) -> list[PeerId]:
        """The other live members that hold every fragment, sorted. This scans the whole view."""
        return [m.peer for m in self.membership.alive(self.now) if m.ready]

    @property
    def training_peers(self) -> list[PeerId]:
        """The other members that count as training, sorted. This scans the whole view."""
        return [m.peer for m in self.membership.alive(self.now) if self.counts_as_training(m)]

    def counts_as_training(self, member: Member) -> bool:
        """Returns whether the member counts in the figures that people see, such as the speed."""
        is_heeded = member.alive(self.now) and member.peer not in self.membership.ignored
        return is_heeded and member.is_training

    @property
    def lacks_quorum(self) -> bool:
        """Whether fewer members are ready than a merge needs. This scans the whole view."""
        return self.count_members(self.ready_peers) + 1 < self.config.times.quorum

    @property
    def num_learners(self) -> int:
        """The number of nodes that train or soon may, at least 1. This scans the whole view."""
        others = sum(map(self._may_train, self.membership.members.values()))
        return max(1, self.has_learner + others)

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

    def uplink_of(self, peer: PeerId) -> float:
        """Returns the peer's uplink in bytes per second; 0 if it is unknown."""
        return 1e6 * (self.uplink_mb_s if peer == self.me else self.membership.candidate(peer) or 0)

    def with_capped_speeds(self, ready: Heard) -> Heard:
        """Returns the heartbeats to plan with. `QuorumState` caps the speeds that they claim."""
        return ready

    @property
    def least_steps(self) -> int:
        """The steps per update that suit our learner, or 1 until its cost has been measured."""
        step_s = self.learner.net_step_s.value
        if step_s is None:
            return 1
        cost = UpdateCost(self.learner.overhead_s, step_s)
        members = self.plan.effective_members if self.plan else 1.0
        return self.config.batch_rule.least_steps(cost, members, self._run_steps(self.step_s))

    @property
    def update_s(self) -> float:
        """The time that our learner takes for one update."""
        return self.learner.steering.batch_factor * self.step_s

    def pace_least_steps(self, heard: Iterable[Heartbeat]) -> int:
        """Returns the fastest learner's `least_steps`, capped at the most that it could choose."""
        # A step time of 0 means that the learner is not stepping, and a heartbeat sends 0 for a
        # `least_steps` of 1.
        learners = [(self.step_s, self.least_steps), *((h.step_s, h.least_steps) for h in heard)]
        step_s, steps = min((each for each in learners if each[0]), default=(0.0, 1))
        return min(max(1, steps), self.config.batch_rule.most_steps(self._run_steps(step_s)))

    def _run_steps(self, step_s: float) -> float:
        """Returns the steps of this duration that fit into the whole run, by the newest plan."""
        return self.plan.run_s / max(step_s, STEP_MIN_S) if self.plan else 0.0

    def pace_s(self) -> float:
        """Returns the step time in which H and tau are counted."""
        return self.plan.pace_s if self.plan else self.swarm_step_s()

    def swarm_step_s(self) -> float:
        """Returns the median step time of this learner and (a sample of) the other ready ones."""
        heard = self.with_capped_speeds(self.membership.ready(self.now))
        steps = [h.step_s for _, h in heard if h.step_s > 0]
        if self.step_s > 0:
            steps.append(self.step_s)
        return statistics.median_low(steps) if steps else 0.0

    # The next four methods are defaults, which a strategy's own state may override.

    def restoring_caches(self) -> AbstractContextManager[None]:
        """Returns a context for readers, which forgets what is cached within it.

        A cached answer may outlive the facts behind it. A reader that filled a cache between two
        events could thus change what the core does next.
        """
        return nullcontext()

    def attempt(self, register: FragmentProgress) -> int:
        """Returns the attempt that heartbeats report, which is 0 without elections."""
        return 0

    def share_to_keep(self, register: FragmentProgress) -> float:
        """Returns the share of its unmerged work that the learner keeps when it gets the head."""
        return 0.0

    def should_skip_install(self, register: FragmentProgress) -> bool:
        """Returns whether the learner stays on the head's parent, so that its work is offered."""
        return False

    def local_steps(self, register: FragmentProgress) -> int:
        """Returns the learner's steps on our current version, or 0 if it holds another version."""
        return register.steps if register.installed == register.version else 0

    def offset(self, register: FragmentProgress) -> int:
        """Returns by how many steps the newest merge was behind schedule.

        The next period is shorter by that much. It is 0 unless the run lets busy machines put
        merges off and then makes up for the delay; see `pacing/schedule.py`.
        """
        times = self.config.times
        chain = register.chain
        if chain is None or not self.config.makes_up_delays:
            return 0
        if register.paced[0] != chain.digest:
            offset = 0
            for record in chain.records:
                version = record.version
                period = record.period_steps
                offset = schedule.next_offset(times, register.index, version, offset, period)
            register.paced = (chain.digest, offset)
        return register.paced[1]

    def window(self, register: FragmentProgress) -> schedule.Window:
        """Returns the range of steps in which the next round should open.

        With a plan, the round usually opens one update early, because snapshots are taken between
        updates.
        """
        times = self.times
        p = register.index
        if self.plan and not self.config.makes_up_delays:
            early = self.plan.lead_steps
        else:
            early = self.offset(register)
        return schedule.window(times, p, register.version, early)
