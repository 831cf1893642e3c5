"""A simulated host without tensors: its clock, disk, learner and replica.

A state is represented by its digest, which is made from the digests of its parent and of the
payload. So two replicas agree exactly if they applied the same merges in the same order.

The learner trains on its own copy of the replica, and is modelled only by its counters and its
timing. This module also has the cheap stand-ins for signatures and credentials. `learner.py` and
`world.py` drive all of these.
"""

import hashlib
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import cache

from p2pdiloco.node import Node
from p2pdiloco.protocol import actions
from p2pdiloco.protocol.blocks import BEGUN_KEPT, Span, joined, size_of, sliced
from p2pdiloco.protocol.events import SnapshotInfo
from p2pdiloco.protocol.ids import MixId, PeerId, RoundId
from p2pdiloco.protocol.ledger import kept_counters
from p2pdiloco.protocol.signed.credentials import (
    NEVER,
    Credential,
    Grant,
    credential_bytes,
    grant_bytes,
)
from p2pdiloco.protocol.signed.lineage import Record
from p2pdiloco.protocol.signed.orders import Amendment
from p2pdiloco.protocol.wire import Message
from p2pdiloco.simulation.disk import Disk, State, digest

RUN_ID = "simulation"
OWNER_KEY = "0" * 64
ENCODE_S = 0.05
BLOCK_TOKENS = 128
INBOX_MAX = 512
"""The most messages that a stalled machine queues. It refuses further ones, as the daemon does."""


class KeyedSigner:
    """Makes cheap, insecure signatures. Only injected faults forge them."""

    def __init__(self, me: PeerId):
        self.me = me

    def sign(self, data: bytes) -> bytes:
        return hashlib.blake2b(data, key=self.me.encode(), digest_size=16).digest()

    def verify(self, peer: PeerId, data: bytes, signature: bytes) -> bool:
        return KeyedSigner(peer).sign(data) == signature

    def verify_with_key(self, public_key: str, data: bytes, signature: bytes) -> bool:
        return sign_with_key(public_key, data) == signature


def sign_with_key(key: str, data: bytes) -> bytes:
    """Signs as the owner or an invite."""
    return hashlib.blake2b(key.encode() + data).digest()


def invite_key(label: str) -> str:
    return hashlib.blake2b(label.encode(), digest_size=32).hexdigest()


@cache
def credential_for(peer: PeerId, invite: str, expiry: int = NEVER - 1) -> Credential:
    """Returns the credential with which `peer` proves that it holds an invite of the owner.

    The default expiry is the latest ordinary one, because `NEVER` marks the owner's node.
    """
    grant = Grant(invite, expiry, sign_with_key(OWNER_KEY, grant_bytes(RUN_ID, invite, expiry)))
    return Credential(peer, grant, sign_with_key(invite, credential_bytes(RUN_ID, peer, grant)))


@dataclass
class Clock:
    """A monotonic clock. It may run fast or slow and jump forward, but it never goes back."""

    rate: float
    offset: float

    def shows(self, now: float) -> float:
        return now * self.rate + self.offset

    def when(self, shown: float) -> float:
        """Returns the virtual time at which the clock will read `shown`, at its current rate."""
        return (shown - self.offset) / self.rate

    def jump(self, seconds: float) -> None:
        assert seconds >= 0
        self.offset += seconds

    def go_at(self, rate: float, now: float) -> None:
        """Changes the rate without a jump in the reading."""
        assert rate > 0
        self.offset += now * (self.rate - rate)
        self.rate = rate


@dataclass(frozen=True, slots=True)
class Contribution:
    """An encoded outer gradient. `base` is the digest of the state it was computed against."""

    round: RoundId
    peer: PeerId
    base: str
    steps: int
    tokens: int
    num_bytes: int = field(default=0, repr=False)

    @property
    def digest(self) -> str:
        return digest("contribution", self)


@dataclass(frozen=True, slots=True)
class Offer:
    """A vector that partners may fetch."""

    mix: MixId
    partners: tuple[PeerId, ...]
    value: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Conduct:
    """The misbehaviour of a member of a robust run. The default is honest."""

    is_harmful: bool = False
    steps_factor: int = 1
    tokens_factor: int = 1
    """The factor by which the member inflates its tokens. `steps_factor` inflates its steps."""
    merges_falsely: bool = False
    """Whether, as synchronizer, it signs a payload that is not the merge of the contributions."""
    withholds: bool = False
    """Whether it serves nothing to auditors."""
    rewrite: Callable[[Message], Message] | None = None
    """Rewrites each message that it sends."""


HONEST = Conduct()


@dataclass
class LearnerModel:
    """The state of a learner, which steps at its own pace once it has every fragment.

    The learner trains on the states in `held`. At the next step boundary it installs the states in
    `waiting`, and takes snapshots for the rounds in `asked`.

    A series of updates is simulated as one event, at `next_boundary`. `steps` and `tokens` are
    counted for each fragment since it was last installed. `life` grows with each start, which
    cancels the callbacks of the process before. `stalled` is the number of faults that are holding
    the learner up.
    """

    num_fragments: int
    step_s: float
    tokens_per_step: int
    typical_tokens_per_step: float | None = None
    """The tokens that the current step would have if its share of target tokens were the data's."""
    alive: bool = False
    life: int = 0
    slowdown: float = 1.0
    stalled: int = 0
    resume: Callable[[], None] | None = None
    """The step boundary that fell due during a stall."""
    is_hung: bool = False
    stepping: bool = False
    held: list[State | None] = field(default_factory=list)
    steps: list[int] = field(default_factory=list)
    waiting: dict[int, State] = field(default_factory=dict)
    asked: dict[int, RoundId] = field(default_factory=dict)
    ending: dict[int, actions.CutRound | actions.FinishRound] = field(default_factory=dict)
    """Rounds of gossip to be ended at the next boundary, by fragment."""
    visits: list[actions.TakeValues | actions.BlendValues] = field(default_factory=list)
    """Requests for the next boundary, from a quorum run that gossips while it lacks its quorum."""
    held_for: set[int] = field(default_factory=set)
    """Fragments after whose snapshot the learner blocks."""
    cut: set[int] = field(default_factory=set)
    """Fragments for whose next state the learner is blocked."""
    steps_total: int = 0
    next_boundary: float = 0.0
    pace_s: float = 0.0
    """The step time in the current series of steps."""
    num_ahead: int = 1
    """The number of steps in the current series."""
    stretch: int = 0
    """The serial number of the series. Shortening a series invalidates its scheduled event."""
    tokens: list[int] = field(default_factory=list)
    offered: dict[int, tuple[int, int]] = field(default_factory=dict)
    """The steps and tokens of the newest snapshot that was offered."""
    keeps: dict[int, tuple[float, int, int]] = field(default_factory=dict)
    """For each fragment in `waiting`: the share of the newer work to keep, and the steps and tokens
    of the snapshot after which that work began."""
    density: float | None = None
    is_paused: bool = False
    amendment: Amendment = field(default_factory=Amendment)
    steering: actions.SteerLearner = field(default_factory=actions.SteerLearner)
    update_steps: int = 1
    """The batch factor of the updates that are under way."""
    counts_all: bool = False
    """Whether kept work counts with all its steps and tokens, whatever share of it is kept. That is
    so in a run that scales its settings."""
    steps_max: int | None = None
    """In an RL run, the number of steps after which the learner waits for the merge."""
    tokens_trained: int = 0
    """The tokens that this process has trained."""
    tokens_max: int | None = None
    """The core's limit on `tokens_trained`."""
    rest_ended_at: float = 0.0
    """The time at which a higher limit last ended a rest."""
    dealt: list[Span] = field(default_factory=list)
    """The blocks of data that the learner reads next."""
    begun: list[Span] = field(default_factory=list)
    """The blocks of data that the learner has read most recently."""

    def start(self) -> None:
        self.tokens_trained = 0
        self.tokens_max = None
        self.dealt = []
        self.begun = []
        self.alive = True
        self.stepping = False
        self.life += 1
        self.held = [None] * self.num_fragments
        self.steps = [0] * self.num_fragments
        self.tokens = [0] * self.num_fragments
        self.offered = {}
        self.keeps = {}
        self.waiting = {}
        self.asked = {}
        self.ending = {}
        self.visits = []
        self.held_for = set()
        self.cut = set()
        self.is_paused = False
        self.amendment = Amendment()
        self.steering = actions.SteerLearner()

    def stop(self) -> None:
        self.alive = False
        self.stepping = False
        self.resume = None
        if self.is_hung:  # A hang counts as one stall, which ends with the process.
            self.stalled -= 1
        self.is_hung = False

    def step(self, num: int) -> None:
        self.steps = [steps + num for steps in self.steps]
        self.tokens = [tokens + num * self.tokens_per_step for tokens in self.tokens]
        self.steps_total += num
        self.tokens_trained += num * self.tokens_per_step

    def read(self, tokens: int) -> tuple[Span, ...]:
        """Takes the assigned blocks that hold this many tokens."""
        num = tokens // BLOCK_TOKENS
        spans = sliced(self.dealt, 0, num)
        self.dealt = sliced(self.dealt, num, size_of(self.dealt))
        self.begun = joined([*self.begun, *spans])[-BEGUN_KEPT:]
        return tuple(spans)

    def cut_short(self, now: float) -> bool:
        """Ends the series at the next step boundary. Returns whether that shortened it."""
        left = int((self.next_boundary - now) / self.pace_s) if self.stepping else 0
        left = max(0, min(left, self.num_ahead - 1))
        self.num_ahead -= left
        self.next_boundary -= left * self.pace_s
        return left > 0

    def receive(self, fragment: int) -> int:
        """Installs a waiting state, and returns the tokens that were counted on the old version."""
        self.cut.discard(fragment)
        steps = self.steps[fragment]
        tokens = self.tokens[fragment]
        share, offered_steps, offered_tokens = self.keeps.pop(fragment, (0.0, 0, 0))
        share = 1.0 if share and self.counts_all else share
        kept = kept_counters(share, steps - offered_steps, tokens - offered_tokens)
        self.steps[fragment], self.tokens[fragment] = kept
        self.held[fragment] = self.waiting.pop(fragment)
        return tokens

    def go_on_from(self, fragment: int, state: State) -> int:
        """Like `receive`, for a state that the learner computed itself."""
        self.waiting[fragment] = state
        return self.receive(fragment)

    @property
    def complete(self) -> bool:
        """Whether the learner holds every fragment."""
        return all(self.held)

    @property
    def rests(self) -> bool:
        """Whether the learner begins no further step. It still answers requests."""
        if self.tokens_max is not None and self.tokens_trained >= self.tokens_max:
            return True
        return self.is_paused or (self.steps_max is not None and min(self.steps) >= self.steps_max)


@dataclass
class Machine:
    """One simulated host.

    `node` is None while the machine is down. `life` changes at each start and stop, which cancels
    pending callbacks. While the machine is `stalled`, callbacks queue up in `backlog`. While it is
    `lying`, it serves wrong bytes.

    `stalled` and `lying` count the faults in force, since those may overlap.
    """

    name: PeerId
    disk: Disk
    learner: LearnerModel
    clock: Clock
    node: Node | None = None
    life: int = 0
    lying: int = 0
    forged: set[str] = field(default_factory=set)
    """Digests of payloads of merges that never took place."""
    stalled: int = 0
    is_asleep: bool = False
    slowdown: float = 1.0
    """Factor on the duration of every computation."""
    backlog: deque[Callable[[], None]] = field(default_factory=deque)
    messages_waiting: int = 0
    messages_refused: int = 0
    wake_at: float | None = None
    """The virtual time of the one scheduled `Woke` event that is still valid."""
    replica: list[State | None] = field(default_factory=list)
    newest: list[Record | None] = field(default_factory=list)
    """The newest merge of each fragment. It is in memory, whether or not it is on the disk."""
    shelf: dict[int, Contribution] = field(default_factory=dict)
    """For each fragment, the contribution that waits to be pulled."""
    pulled: dict[RoundId, dict[PeerId, Contribution]] = field(default_factory=dict)
    merged: dict[RoundId, State] = field(default_factory=dict)
    """The results of the merges that this machine has computed, but not yet committed."""
    catching_up: dict[int, int] = field(default_factory=dict)
    """The number of catch-ups under way for each fragment."""
    rotten: set[int] = field(default_factory=set)
    """Fragments whose state in memory is corrupted."""
    tokens_this_life: int = 0
    """The tokens that the learner has reported since the daemon started."""
    processed_before: int = 0
    """The ledger's total of processed tokens when the daemon started."""
    offers: dict[tuple[int, str], Offer] = field(default_factory=dict)
    """The vectors that gossip partners may fetch, by fragment and part."""
    received: dict[tuple[MixId, PeerId], float] = field(default_factory=dict)
    """Vectors fetched from gossip partners."""
    aggregated: dict[RoundId, Contribution] = field(default_factory=dict)
    """In a two-stage merge, the merged contribution of the group that this machine leads."""
    inputs: dict[str, RoundId] = field(default_factory=dict)
    """By digest, the contributions that auditors may fetch."""
    is_owner: bool = False
    is_observer: bool = False
    """Whether it is the owner's and has no learner, for good or during a pause."""
    only_serves: bool = False
    """Whether it has finished without the owner, and stays without a learner."""
    invite: str | None = None
    """The key of the invite that its certificate shows."""
    conduct: Conduct = HONEST
    is_faulty: bool = False
    """Whether the machine has ever misbehaved, in which case others may flag it."""

    @property
    def credential(self) -> Credential:
        invite = self.invite or invite_key(self.name)
        if self.is_owner:
            return credential_for(self.name, invite, expiry=NEVER)
        return credential_for(self.name, invite)

    def forget(self) -> None:
        """Clears the state that is lost when the process ends."""
        self.learner.ending = {}
        self.shelf = {}
        self.pulled = {}
        self.merged = {}
        self.catching_up = {}
        self.backlog.clear()
        self.offers = {}
        self.received = {}
        self.aggregated = {}
        self.inputs = {}
        self.rotten.clear()
        self.stalled = self.learner.stalled = self.messages_waiting = 0

    def local(self, now: float) -> float:
        """Returns what this machine's clock shows at the virtual time `now`."""
        return self.clock.shows(now)

    @property
    def answers(self) -> bool:
        return self.node is not None and not self.stalled

    def admits(self, other: Machine) -> bool:
        """Returns whether this machine talks to `other`, given the revocations that it knows of."""
        orders = self.node.state.orders if self.node and other is not self else None
        return orders is None or orders.revocation_of(other.name, other.invite) is None

    @property
    def has_unheard_death(self) -> bool:
        """Whether the learner died during a stall, and that event is still in the backlog."""
        believes_alive = self.node is not None and self.node.state.learner_alive
        return believes_alive and bool(self.backlog) and not self.learner.alive

    def offered(self, fragment: int) -> tuple[SnapshotInfo, ...]:
        """Returns the snapshots on disk, and the current state if the log does not lead to it."""
        log = self.disk.fragments[fragment]
        held = self.replica[fragment]
        since = log.snapshots[-1].state.version if log.snapshots else -1
        if not held or self.disk.waiting or fragment in self.rotten:
            return log.offered()
        has_gap = any(v not in log.merges for v in range(since + 1, held.version + 1))
        current = SnapshotInfo(held.version, held.digest)
        return (current, *log.offered()) if has_gap else log.offered()

    def has_merge(self, record: Record) -> bool:
        """Whether the merge's payload is in memory or on disk."""
        newest = self.newest[record.fragment]
        in_memory = newest is not None and newest.payload_digest == record.payload_digest
        if in_memory or record.payload_digest in self.forged:
            return True
        return any(log.has_merge(record) for log in self.disk.logs_of(record.fragment))
