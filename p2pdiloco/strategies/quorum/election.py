"""Elects the synchronizer of each attempt by a weighted rendezvous hash.

A term is a lease of `term_merges` versions of a fragment, so it follows from the version and needs
no agreement. Each attempt is hashed independently, so views that differ in one member differ only
in the attempts that this member wins, and two members that know each other never claim the same
attempt. Different views elect differently until gossip converges; fencing and lineage make that
harmless. The hash is the logarithmic method of Schindelhauer and Schomaker (2005). Weights are the
uplink rounded to a power of two, so that measurement noise does not reshuffle the order.

A run that counts by invite draws an invite first, and then one of its keys.
"""

import hashlib
import math
import random
import statistics
from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache
from itertools import zip_longest
from typing import NamedTuple

from p2pdiloco.protocol.group_record import GROUP_MAX
from p2pdiloco.protocol.ids import PeerId, RoundId
from p2pdiloco.protocol.membership import weight

SHARE_MEMBERS = 8
"""There is one more concurrent synchronizer per this many members, to spread the uplink load."""

SHUNNING_EXPONENT = 3
"""Half of the median uplink then leads an eighth as often. No tree is faster than its root."""

SCORES_KEPT = 2**15
"""The size of the cache: eight terms of a full view, so a new member costs one new score."""
BELOW_ONE = 1.0 - 2.0**-53
"""The largest float of a share; a hash near 2**64 would be rounded to one, which has no score."""
Groups = dict[PeerId, tuple[PeerId, ...]]
"""By aggregator, the other members of its group."""


def term_of(version: int, term_merges: int) -> int:
    """Returns the term under which `version` is made."""
    return (version - 1) // term_merges


class Turn(NamedTuple):
    """What is elected: an attempt of a term, for one `slot` of concurrent synchronizers."""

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
        self._run_id, self._turn, self._members = run_id, turn, members
        self._best = self._draw()

    @property
    def first(self) -> PeerId | None:
        """The winner, or None if there are no members."""
        return self._best[1] if self._best else None

    def in_order(self) -> list[PeerId]:
        """Returns all members, best first."""
        return [peer for _, peer in sorted(map(self._key, self._members))]

    def changed(self, peer: PeerId) -> None:
        """Notes that the peer has joined, has left or has another uplink."""
        if self._best is None or peer == self._best[1]:
            self._best = self._draw()
        elif peer in self._members:
            self._best = min(self._best, self._key(peer))

    def _draw(self) -> tuple[float, PeerId] | None:
        return min(map(self._key, self._members), default=None)

    def _key(self, peer: PeerId) -> tuple[float, PeerId]:
        return _key(self._run_id, self._turn, peer, weight(self._members[peer]))


class Seats:
    """The candidates by invite. An invite weighs as much as its best key, and no more than the
    median invite: a slow uplink is spared, and the claim of a fast one wins nothing."""

    def __init__(self) -> None:
        self.keys: dict[PeerId, dict[PeerId, float]] = {}
        self.weights: dict[PeerId, float] = {}

    def update(
        self,
        candidates: Mapping[PeerId, float],
        invite_of: Callable[[PeerId], str],
        shuns_slow: bool = False,
    ) -> list[PeerId]:
        """Returns the invites whose keys or weights have changed. With `shuns_slow`, an uplink
        below the median leads far more rarely."""
        keys: dict[PeerId, dict[PeerId, float]] = {}
        for peer, uplink_mb_s in candidates.items():
            keys.setdefault(PeerId(invite_of(peer)), {})[peer] = weight(uplink_mb_s)
        claimed = {invite: max(each.values()) for invite, each in keys.items()}
        most = statistics.median_low(claimed.values() or [0.0])
        weights = {invite: min(each, most) for invite, each in claimed.items()}
        if shuns_slow:
            weights = {invite: _shunned(each / most) for invite, each in weights.items()}
        changed = [
            invite
            for invite in self.keys | keys
            if self.keys.get(invite) != keys.get(invite) or self.weights[invite] != weights[invite]
        ]
        self.keys = keys
        self.weights.clear()  # drawings hold this mapping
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
    """Returns the sort key; the smallest wins."""
    drawn = f"{run_id}/{turn.term}/{turn.attempt}/{turn.slot}/{peer}"
    return score(hashlib.blake2b(drawn.encode(), digest_size=8).digest(), weight), peer


def score(digest: bytes, weight: float) -> float:
    """Turns 8 uniformly distributed bytes into a negative score."""
    uniform = (int.from_bytes(digest, "big") + 0.5) / 2.0**64
    return weight / math.log(min(uniform, BELOW_ONE))


def draw_places(
    peers: Sequence[PeerId], num: int, member_of: Callable[[PeerId], PeerId], rng: random.Random
) -> list[PeerId]:
    """Draws `num` of the keys, a second one of a member only if every member has a place."""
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
    """Divides the members into groups by a hash of round and peer, so that roles and omissions
    rotate. Aggregators come from `reliable`, weighted by uplink. No stage merges over `most`
    payloads."""
    most, turn = min(most, GROUP_MAX), Turn(round_id.version, round_id.attempt, round_id.fragment)
    num_groups = min(most, math.ceil(math.sqrt(len(members))))
    aggregators = Drawing("aggregators", turn, reliable).in_order()[:num_groups]
    others = {peer: 0.0 for peer in members if peer not in aggregators}
    drawn = Drawing("members", turn, others).in_order()
    return {
        aggregator: tuple(drawn[index :: len(aggregators)][: most - 1])
        for index, aggregator in enumerate(aggregators)
    }
