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
"""

import hashlib
import math
import random
import statistics
from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache
from itertools import zip_longest
from typing import NamedTuple

from p2pdiloco.protocol.ids import PeerId, RoundId
from p2pdiloco.protocol.membership import weight
from p2pdiloco.protocol.signed.lineage import GROUP_MAX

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
    """The post that one election fills: an attempt of a term, for one `slot` of synchronizers."""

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
        self.weights: dict[PeerId, float] = {}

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
    """Returns a weight that uses the whole range of `weight`, whatever the median uplink is."""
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


@lru_cache(maxsize=SCORES_KEPT)
def _key(run_id: str, turn: Turn, peer: PeerId, weight: float) -> tuple[float, PeerId]:
    """Returns the peer's sort key in this election. The smallest key wins."""
    drawn = f"{run_id}/{turn.term}/{turn.attempt}/{turn.slot}/{peer}"
    return score(hashlib.blake2b(drawn.encode(), digest_size=8).digest(), weight), peer


def score(digest: bytes, weight: float) -> float:
    """Turns 8 uniformly distributed bytes into a negative score."""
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
