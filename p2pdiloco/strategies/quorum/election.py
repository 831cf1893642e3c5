"""Elects the synchronizer of each attempt by a weighted rendezvous hash, without any votes.

A synchronizer is elected for a term of `term_merges` versions of a fragment. The term follows from
the version, and so needs no agreement. If the elected node fails, the others move on to the term's
next attempt.

Each attempt is hashed independently. Two views of the membership that differ in one member
therefore differ only in the attempts which that member wins, and two members that know each other
never claim the same attempt. Different views may elect different nodes until gossip converges,
which fencing and the choice of lineage make harmless.

The hash is the logarithmic method of Schindelhauer and Schomaker (2005). A member's weight is its
uplink rounded to a power of two, so that noise in the measurement does not change the winner. A
robust run first draws an invite, and then one of its keys.

`Drawing` is one such election, and `Elections` holds those that a node needs at present.
"""

import hashlib
import math
import random
import statistics
from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache
from itertools import product, zip_longest
from typing import NamedTuple

from p2pdiloco.protocol.backoff import Backoff
from p2pdiloco.protocol.ids import PeerId, RoundId
from p2pdiloco.protocol.membership import weight
from p2pdiloco.protocol.register import FragmentProgress
from p2pdiloco.protocol.signed.lineage import GROUP_MAX
from p2pdiloco.protocol.state import CoreState, Term

AT_ONCE_MAX = 250
"""Up to this many members, a membership change affects the election at once."""
DRAWINGS_KEPT = 4
"""The number of elections cached per fragment, enough for an attempt and its deputies."""
DEAD_ENDS_MAX = 8
"""After this many attempts with ineligible winners, the last attempt's best eligible peer leads.

Otherwise a swarm that has lost most of its members would elect mostly dead ones.
"""
NUM_DEPUTIES = 2
"""The number of candidates next in line that get the synchronizer's heartbeats directly.

In a large swarm, sightings would arrive late, and a deputy would take over from a synchronizer that
is still alive.
"""
TIMED_OUT_S = 60.0
"""A synchronizer that has timed out is skipped for this long, doubled with each further timeout.

Otherwise an unresponsive peer would cost a timeout in every term that it leads.
"""
TIMED_OUT_MAX_S = 3600.0

SHARE_MEMBERS = 8
"""There is one more concurrent synchronizer per this many members, to spread the uplink load."""

SHUNNING_EXPONENT = 3
"""Below the median uplink, a member's weight falls with this power of its uplink.

A member with half the median leads an eighth as often, since no tree is faster than its root.
"""

SCORES_KEPT = 2**15
"""The number of cached scores. It covers eight terms of a full view, so a new member costs one."""
BELOW_ONE = 1.0 - 2.0**-53
"""The largest float below 1. A hash near 2**64 would round to 1, whose logarithm is 0."""
Groups = dict[PeerId, tuple[PeerId, ...]]
"""The other members of each aggregator's group."""


def term_of(version: int, term_merges: int) -> int:
    """Returns the term under which `version` is made."""
    return (version - 1) // term_merges


class Turn(NamedTuple):
    """Identifies one election. Fragments in the same `slot` share their synchronizer."""

    term: int
    attempt: int
    slot: int


def slot_of(fragment: int, num_candidates: int) -> int:
    """Returns a fragment's slot. A larger swarm has more slots, each with its synchronizer."""
    return fragment % (1 + num_candidates // SHARE_MEMBERS)


class Drawing:
    """The result of an election among `members`, which maps peers to uplinks in MB/s.

    The caller keeps `members` current and calls `changed`. The winner is updated incrementally,
    because rehashing everybody under constant churn would be most of a node's work.
    """

    def __init__(self, run_id: str, turn: Turn, members: Mapping[PeerId, float]):
        self._run_id = run_id
        self._turn = turn
        self._members = members
        self._best = self._draw()

    @property
    def first(self) -> PeerId | None:
        """The winner, or None if there are no members."""
        return self._best[1] if self._best else None

    def in_order(self) -> list[PeerId]:
        """Returns all members, best first."""
        return [peer for _, peer in sorted(map(self._key, self._members))]

    def changed(self, peer: PeerId) -> None:
        """Updates the winner after the peer has joined, has left, or has changed its uplink."""
        if self._best is None or peer == self._best[1]:
            self._best = self._draw()
        elif peer in self._members:
            self._best = min(self._best, self._key(peer))

    def _draw(self) -> tuple[float, PeerId] | None:
        return min(map(self._key, self._members), default=None)

    def _key(self, peer: PeerId) -> tuple[float, PeerId]:
        return _key(self._run_id, self._turn, peer, weight(self._members[peer]))


class Seats:
    """The candidates for synchronizer, grouped by invite.

    An invite weighs as much as its best key, but no more than the median invite. A slow uplink thus
    leads far less often, while claiming a fast one wins nothing.
    """

    def __init__(self) -> None:
        self.keys: dict[PeerId, dict[PeerId, float]] = {}
        """For each invite, the weight of each of its keys, which are its nodes' peer ids."""
        self.weights: dict[PeerId, float] = {}
        """The weight of each invite. An invite is typed as a `PeerId`, so that it can be drawn."""

    def update(
        self, candidates: Mapping[PeerId, float], invite_of: Callable[[PeerId], str]
    ) -> list[PeerId]:
        """Regroups the candidates, and returns the invites whose keys or weights have changed."""
        keys: dict[PeerId, dict[PeerId, float]] = {}
        for peer, uplink_mb_s in candidates.items():
            keys.setdefault(PeerId(invite_of(peer)), {})[peer] = weight(uplink_mb_s)
        claimed = {invite: max(each.values()) for invite, each in keys.items()}
        most = statistics.median_low(claimed.values() or [0.0])
        weights = {invite: _shunned(min(each, most) / most) for invite, each in claimed.items()}
        changed = [
            invite
            for invite in self.keys | keys
            if self.keys.get(invite) != keys.get(invite) or self.weights[invite] != weights[invite]
        ]
        self.keys = keys
        self.weights.clear()  # The mapping is changed in place, because drawings refer to it.
        self.weights.update(weights)
        return changed


def _shunned(share_of_median: float) -> float:
    """Returns an invite's weight, given its uplink as a share of the median's.

    The median gets the highest value that `weight` returns, which leaves the most room below it.
    """
    return weight(math.inf) * share_of_median**SHUNNING_EXPONENT


class InviteDrawing(Drawing):
    """An election among `seats`. `changed` takes an invite, and the winners are keys."""

    def __init__(self, run_id: str, turn: Turn, seats: Seats):
        super().__init__(run_id, turn, seats.weights)
        self._seats = seats
        self._among_keys: dict[PeerId, Drawing] = {}

    @property
    def first(self) -> PeerId | None:
        invite = super().first
        return self._within(invite).first if invite else None

    def in_order(self) -> list[PeerId]:
        return [peer for invite in super().in_order() for peer in self._within(invite).in_order()]

    def changed(self, peer: PeerId) -> None:
        super().changed(peer)
        self._among_keys.pop(peer, None)

    def _within(self, invite: PeerId) -> Drawing:
        if invite not in self._among_keys:
            self._among_keys[invite] = Drawing(self._run_id, self._turn, self._seats.keys[invite])
        return self._among_keys[invite]


class _CachedTerm(NamedTuple):
    """A fragment's next term, with the `version` and `fence` of the fragment when it was found."""

    version: int
    fence: tuple[int, int]
    term: Term


class Elections:
    """Says who is elected to make each fragment's next version, according to this node's view.

    The answer is needed after most events, so it is cached at two levels:

    - A *drawing* depends only on the candidates, and `update_candidates` keeps it current.
    - A *term* also depends on the fragment's progress and on who is eligible. `next_term` checks
      both before it uses a cached one. It cannot see that the candidates have changed, or that a
      skipped peer is eligible again, so `update_candidates` and `reconsider_skipped` drop terms.
    """

    def __init__(self, node: CoreState) -> None:
        self._node = node
        self.timed_out = Backoff(TIMED_OUT_S, TIMED_OUT_MAX_S)
        """The members that timed out as synchronizer although they were alive."""
        self.terms: dict[int, _CachedTerm] = {}
        """The cached terms, by fragment."""
        self._drawings: dict[Turn, Drawing] = {}
        self._candidates: dict[PeerId, float] = {}
        """The uplink in MB/s of each peer that could synchronize."""
        self._seats = Seats()
        """The candidates grouped by invite, in a robust run."""
        self._updated_for: tuple[int, float | None] | None = None
        """The membership's revision and our own weight when the candidates were last updated."""

    def next_term(self, register: FragmentProgress) -> Term:
        """Returns the term of the fragment's next version."""
        cached = self.terms.get(register.index)
        if cached and cached.version == register.version and cached.fence == register.fence:
            leader = cached.term.synchronizer
            if leader and self.is_eligible(leader):
                return cached.term
        term = self._find_term(register)
        self.terms[register.index] = _CachedTerm(register.version, register.fence, term)
        return term

    def deputies(self, register: FragmentProgress) -> list[PeerId]:
        """Returns the peers that take over if the synchronizer fails."""
        _, term, attempt = self.next_term(register)
        attempts = range(attempt + 1, attempt + 1 + NUM_DEPUTIES)
        return [*filter(None, (self.drawing(register.index, term, k).first for k in attempts))]

    def is_turn_of(self, peer: PeerId, round_id: RoundId) -> bool:
        """Returns whether `peer` wins the round's attempt, whether or not it is eligible."""
        return peer == self.drawing(round_id.fragment, round_id.term, round_id.attempt).first

    def is_eligible(self, peer: PeerId) -> bool:
        """Returns whether the peer may synchronize: it is alive, not banned and not timed out."""
        node = self._node
        if peer == node.me:
            return peer not in node.faulty
        has_timed_out = not self.timed_out.over(node.keyring.member_of(peer), node.now)
        return node.is_alive(peer) and node.is_trusted(peer) and not has_timed_out

    def drawing(self, fragment: int, term: int, attempt: int) -> Drawing:
        """Returns the election for this attempt."""
        config = self._node.config
        # An adaptive run has an election for each fragment. Otherwise several fragments share one.
        slot = fragment if config.adaptive else slot_of(fragment, len(self._candidates))
        turn = Turn(term, attempt, slot)
        if turn not in self._drawings:
            self._drawings[turn] = (
                InviteDrawing(config.run_id, turn, self._seats)
                if config.is_robust
                else Drawing(config.run_id, turn, self._candidates)
            )
            if len(self._drawings) > DRAWINGS_KEPT * config.num_fragments:
                del self._drawings[next(iter(self._drawings))]
        return self._drawings[turn]

    def update_candidates(self, beats: bool) -> bool:
        """Applies changes of the membership to the elections, and returns whether there were any.

        This runs before and after each event, so that all roles see the same elections in between.
        A large swarm changes constantly, so there it acts only once per heartbeat, when `beats`.
        """
        node = self._node
        membership = node.membership
        if len(membership.members) > AT_ONCE_MAX and not beats:
            return False
        inputs = (membership.revision, weight(node.uplink_mb_s) if node.is_ready else None)
        if inputs == self._updated_for:
            return False
        self._updated_for = inputs
        terms = {self._next_term_number(r) for r in node.registers}
        self._drawings = {turn: d for turn, d in self._drawings.items() if turn.term in terms}
        changed = [*membership.changed, node.me]
        for peer in changed:
            self._update_candidate(peer)
        if node.config.is_robust:
            changed = self._seats.update(self._candidates, node.keyring.invite_of)
        for drawing, peer in product(self._drawings.values(), changed):
            drawing.changed(peer)
        membership.changed.clear()
        self.terms.clear()
        return True

    def reconsider_skipped(self) -> None:
        """Drops the cached terms that skipped a peer, which may be eligible again."""
        for register in self._node.registers:
            cached = self.terms.get(register.index)
            if cached and cached.term.attempt > register.attempt_in(cached.term.number):
                del self.terms[register.index]

    def _update_candidate(self, peer: PeerId) -> None:
        """Adds, updates or removes one candidate.

        In a robust run, a key that we know only from sightings has no credential, and so is no
        candidate.
        """
        node = self._node
        mine = node.uplink_mb_s if node.is_ready else None
        uplink_mb_s = mine if peer == node.me else node.membership.candidate(peer)
        self._candidates.pop(peer, None)
        lacks_credential = node.config.is_robust and not node.keyring.credential_of(peer)
        if uplink_mb_s is not None and not lacks_credential:
            self._candidates[peer] = uplink_mb_s

    def _next_term_number(self, register: FragmentProgress) -> int:
        return term_of(register.version + 1, self._node.config.term_merges)

    def _find_term(self, register: FragmentProgress) -> Term:
        """Returns the term at its first attempt, from the highest seen on, that can be led."""
        p = register.index
        term = self._next_term_number(register)
        seen = register.attempt_in(term)
        if not self._candidates:
            return Term(None, term, seen)
        last = seen + DEAD_ENDS_MAX - 1
        for attempt in range(seen, last + 1):
            first = self.drawing(p, term, attempt).first
            if first and self.is_eligible(first):
                return Term(first, term, attempt)
        order = self.drawing(p, term, last).in_order()
        # If nobody is eligible, the term stays with the winner of the last attempt.
        return Term(next(filter(self.is_eligible, order), order[0]), term, last)


@lru_cache(maxsize=SCORES_KEPT)
def _key(run_id: str, turn: Turn, peer: PeerId, weight: float) -> tuple[float, PeerId]:
    """Returns the peer's sort key in this election. The smallest key wins."""
    drawn = f"{run_id}/{turn.term}/{turn.attempt}/{turn.slot}/{peer}"
    return score(hashlib.blake2b(drawn.encode(), digest_size=8).digest(), weight), peer


def score(digest: bytes, weight: float) -> float:
    """Turns 8 uniform bytes into a negative score.

    A member's chance of having the lowest score is in proportion to its `weight`.
    """
    uniform = (int.from_bytes(digest, "big") + 0.5) / 2.0**64
    return weight / math.log(min(uniform, BELOW_ONE))


def draw_places(
    peers: Sequence[PeerId], num: int, member_of: Callable[[PeerId], PeerId], rng: random.Random
) -> list[PeerId]:
    """Draws `num` of the keys. A member gets a second place only once every member has one."""
    keys: dict[PeerId, list[PeerId]] = {}
    for peer in peers:
        keys.setdefault(member_of(peer), []).append(peer)
    if len(keys) == len(peers):
        return rng.sample(peers, num)
    shuffled = [rng.sample(each, len(each)) for each in rng.sample([*keys.values()], len(keys))]
    return [peer for rank in zip_longest(*shuffled) for peer in rank if peer][:num]


def draw_groups(
    round_id: RoundId, members: Sequence[PeerId], reliable: Mapping[PeerId, float], most: int
) -> Groups:
    """Divides the members into groups for a two-stage round.

    The division is a hash of round and peer, so that it rotates who aggregates and who is left out.
    Aggregators are drawn from `reliable`, weighted by uplink. No stage merges more than `most`
    payloads.
    """
    most = min(most, GROUP_MAX)
    turn = Turn(round_id.version, round_id.attempt, round_id.fragment)
    num_groups = min(most, math.ceil(math.sqrt(len(members))))
    aggregators = Drawing("aggregators", turn, reliable).in_order()[:num_groups]
    others = {peer: 0.0 for peer in members if peer not in aggregators}
    drawn = Drawing("members", turn, others).in_order()
    return {
        aggregator: tuple(drawn[index :: len(aggregators)][: most - 1])
        for index, aggregator in enumerate(aggregators)
    }
