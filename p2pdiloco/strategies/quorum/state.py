"""What the roles of the quorum strategy share: who synchronizes, and when a round is due."""

from collections.abc import Sequence
from dataclasses import dataclass, field

from p2pdiloco.pacing import schedule
from p2pdiloco.protocol.ids import PeerId, RoundId
from p2pdiloco.protocol.membership import Member, weight
from p2pdiloco.protocol.register import Register
from p2pdiloco.protocol.state import CoreState, Lease
from p2pdiloco.protocol.wire import Committed, Heartbeat
from p2pdiloco.strategies.quorum import election
from p2pdiloco.strategies.quorum.round import Round

REST_MAX_S = 300.0
"""What slower learners of an rl run get beyond the median one, at most."""
AT_ONCE_MAX = 250
"""Members up to which it counts before the next heartbeat who came or left as a candidate."""
DRAWINGS_KEPT = 4
"""For each fragment: of the present attempt, and of those of its deputies."""
DEAD_ENDS_MAX = 8
"""Attempts in a row that fall to nobody of use before the next best of the last one acts: where
nearly all have died, most attempts would fall to the dead.
"""
NUM_DEPUTIES = 2
"""Candidates that a synchronizer tells of itself with each heartbeat, since they act when it is
silent; hearsay about it would be late in a large swarm, and two would act at once.
"""

QuorumRegister = Register[Round]


@dataclass
class QuorumState(CoreState):
    """Adds the cached results of the election to the state of a node."""

    registers: list[QuorumRegister]
    _standing: tuple[int, float | None] | None = None
    """What the drawings follow from: see `renew`."""
    _candidates: dict[PeerId, float] = field(default_factory=dict)
    """Who could synchronize, and its uplink in MB/s."""
    _drawings: dict[election.Turn, election.Drawing] = field(default_factory=dict)
    _posts: dict[int, tuple[int, tuple[int, int], Lease]] = field(default_factory=dict)
    """By fragment: the version and the fence of our register that the post follows from, and it."""

    def is_eligible(self, peer: PeerId) -> bool:
        """As a synchronizer: it lives, was not passed over lately, and is not being left alone."""
        if peer == self.me:
            return True
        return self.is_alive(peer) and self.idle.over(peer, self.now) and self.cooled_down(peer)

    def renew(self, beats: bool) -> bool:
        """Brings the drawings up to date, and forgets the posts, if others follow by
        now; says whether it did.

        `Node.handle` calls it before and after it dispatches an event: within either half all look
        at the same drawings. In a large swarm, in which somebody always comes or goes, they change
        only when this node `beats`.
        """
        if len(self.membership.members) > AT_ONCE_MAX and not beats:
            return False
        standing = (self.membership.revision, weight(self.uplink_mb_s) if self.ready else None)
        if standing == self._standing:
            return False
        self._standing = standing
        terms = {self._next_term(r) for r in self.registers}
        self._drawings = {turn: d for turn, d in self._drawings.items() if turn.term in terms}
        for peer in (*self.membership.changed, self.me):
            self._put(peer)
        self.membership.changed.clear()
        self._posts.clear()
        return True

    def _put(self, peer: PeerId) -> None:
        """Somebody came, left, or has another uplink."""
        mine = self.uplink_mb_s if self.ready else None
        uplink_mb_s = mine if peer == self.me else self.membership.candidate(peer)
        self._candidates.pop(peer, None)
        if uplink_mb_s is not None:
            self._candidates[peer] = uplink_mb_s
        for drawing in self._drawings.values():
            drawing.changed(peer)

    def review_leases(self) -> None:
        """Who was passed over because it seemed dead or idle may be of use again."""
        for register in self.registers:
            kept = self._posts.get(register.index)
            if kept and kept[2][2] > register.attempt_in(kept[2][1]):
                del self._posts[register.index]

    def drawing(self, fragment: int, term: int, attempt: int) -> election.Drawing:
        """Who is to synchronize in this attempt, and who comes next if it falls to none of use."""
        slot = election.slot_of(fragment, len(self._candidates))
        turn = election.Turn(term, attempt, slot)
        if turn not in self._drawings:
            drawing = election.Drawing(self.config.run_id, turn, self._candidates)
            self._drawings[turn] = drawing
            if len(self._drawings) > DRAWINGS_KEPT * len(self.registers):
                del self._drawings[next(iter(self._drawings))]
        return self._drawings[turn]

    def attempt(self, register: QuorumRegister) -> int:
        """The highest attempt seen at the next version of a fragment."""
        return register.attempt_in(self._next_term(register))

    def _next_term(self, register: QuorumRegister) -> int:
        """Under which its next version is made."""
        return election.term_of(register.version + 1, self.config.term_merges)

    def synchronizer_of(self, register: QuorumRegister) -> Lease:
        """Who is to make the next version of a fragment, as seen from here."""
        if kept := self._posts.get(register.index):
            version, fence, lease = kept
            same = version == register.version and fence == register.fence
            if same and lease[0] and self.is_eligible(lease[0]):
                return lease
        lease = self._find_lease(register)
        self._posts[register.index] = (register.version, register.fence, lease)
        return lease

    def _find_lease(self, register: QuorumRegister) -> Lease:
        p, term = register.index, self._next_term(register)
        seen = register.attempt_in(term)
        if not self._candidates:
            return None, term, seen
        last = seen + DEAD_ENDS_MAX - 1
        for attempt in range(seen, last + 1):
            first = self.drawing(p, term, attempt).first
            if first and self.is_eligible(first):
                return first, term, attempt
        order = self.drawing(p, term, last).in_order()
        return next(filter(self.is_eligible, order), order[0]), term, last

    def deputies(self, register: QuorumRegister) -> list[PeerId]:
        """Who comes next when the synchronizer of the next version falls silent."""
        _, term, attempt = self.synchronizer_of(register)
        attempts = range(attempt + 1, attempt + 1 + NUM_DEPUTIES)
        return [*filter(None, (self.drawing(register.index, term, k).first for k in attempts))]

    def is_turn_of(self, peer: PeerId, round_id: RoundId) -> bool:
        """Whether `peer` is the candidate for this attempt, as seen from here."""
        return peer == self.drawing(round_id.fragment, *round_id.fence).first

    def is_due(self, register: QuorumRegister, ready: Sequence[tuple[Member, Heartbeat]]) -> bool:
        """Whether the next round should be opened: the period is over, and nobody asks for more
        time who has any. `ready` is what the membership says.
        """
        learners, times = self.learners(register, ready), self.config.times
        steps, p, version = [num for num, _ in learners], register.index, register.version
        if not schedule.is_due(times, p, version, steps, self.offset(register)):
            return False
        if self.config.rolls_out and self._waits_for_rest(register, steps):
            return False
        asking = [asks for _, asks in learners]
        return not schedule.is_put_off(self.window(register), steps, asking)

    def _waits_for_rest(self, register: QuorumRegister, steps: Sequence[int]) -> bool:
        """The median learner is done with its share: those behind it get as long again."""
        is_here = register.installed == register.version
        if not is_here or min(steps) >= self.window(register).opens:
            return False
        if register.median_done[0] != register.version:
            register.median_done = (register.version, self.now)
        done_at = register.median_done[1]
        return self.now < done_at + min(done_at - register.installed_at, REST_MAX_S)

    def learners(
        self, register: QuorumRegister, ready: Sequence[tuple[Member, Heartbeat]]
    ) -> Sequence[tuple[int, bool]]:
        """Of every learner that steps (of a sample of them in a large swarm), this one first: its
        steps since receipt of our version, and whether it asks for time.

        Members that stand elsewhere have done none, but for those of no use to ask: one that
        announces what it never hands out must not keep the others from merging.
        """
        p, version = register.index, register.version
        others = (
            (h.local_steps[p] if here else 0, here and p in h.asks_for_time)
            for m, h in ready
            if h.step_s > 0 and ((here := h.heads[p].version == version) or self.may_ask(m.peer))
        )
        mine = [(self.local_steps(register), register.asks_for_time)] if self.step_s > 0 else []
        return [*mine, *others]

    def tell_head(self, peer: PeerId, register: QuorumRegister) -> None:
        """Lets a peer that is behind, or on a lighter lineage, know."""
        if register.chain and register.chain.head and peer != self.me:
            self.send(peer, Committed(register.chain.head))
