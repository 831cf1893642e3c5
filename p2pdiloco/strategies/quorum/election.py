"""Elects the synchronizer of each attempt by a weighted rendezvous hash.

A term is a lease of `term_merges` versions of a fragment, so it follows from the version and needs
no agreement. Each attempt is hashed independently, so views that differ in one member differ only
in the attempts that this member wins, and two members that know each other never claim the same
attempt. Different views elect differently until gossip converges; fencing and lineage make that
harmless. The hash is the logarithmic method of Schindelhauer and Schomaker (2005). Weights are the
uplink rounded to a power of two, so that measurement noise does not reshuffle the order.
"""

import hashlib
import math
from collections.abc import Mapping, Sequence
from functools import lru_cache
from typing import NamedTuple

from p2pdiloco.protocol.group_record import GROUP_MAX
from p2pdiloco.protocol.ids import PeerId, RoundId
from p2pdiloco.protocol.membership import weight

SHARE_MEMBERS = 8
"""There is one more concurrent synchronizer per this many members, to spread the uplink load."""

SCORES_KEPT = 2**15
"""The cache holds eight terms of a full view, so a membership change costs one new score."""
BELOW_ONE = 1.0 - 2.0**-53
"""The largest float of a share; a hash near 2**64 would be rounded to one, which has no score."""
Groups = dict[PeerId, tuple[PeerId, ...]]
"""By aggregator, the other members of its group."""


def term_of(version: int, term_merges: int) -> int:
    """The term under which `version` is made."""
    return (version - 1) // term_merges


class Turn(NamedTuple):
    """The subject of an election: an attempt of a term, for one `slot` of concurrent
    synchronizers."""

    term: int
    attempt: int
    slot: int


def slot_of(fragment: int, num_candidates: int) -> int:
    """Returns a fragment's slot. Fragments are shared out over as many synchronizers as fit the
    swarm."""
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


@lru_cache(maxsize=SCORES_KEPT)
def _key(run_id: str, turn: Turn, peer: PeerId, weight: float) -> tuple[float, PeerId]:
    """Returns the sort key; the smallest wins."""
    drawn = f"{run_id}/{turn.term}/{turn.attempt}/{turn.slot}/{peer}"
    return score(hashlib.blake2b(drawn.encode(), digest_size=8).digest(), weight), peer


def score(digest: bytes, weight: float) -> float:
    """Turns 8 uniformly distributed bytes into a negative score."""
    uniform = (int.from_bytes(digest, "big") + 0.5) / 2.0**64
    return weight / math.log(min(uniform, BELOW_ONE))


def draw_groups(
    round_id: RoundId, members: Sequence[PeerId], reliable: Mapping[PeerId, float], most: int
) -> Groups:
    """Draws by rendezvous hash of (round, peer), so the work rotates, and so do the members that
    find no room. Aggregators come from `reliable`, weighted by their uplinks. No stage merges more
    than `most` payloads."""
    most, turn = min(most, GROUP_MAX), Turn(round_id.version, round_id.attempt, round_id.fragment)
    num_groups = min(most, math.ceil(math.sqrt(len(members))))
    aggregators = Drawing("aggregators", turn, reliable).in_order()[:num_groups]
    others = {peer: 0.0 for peer in members if peer not in aggregators}
    drawn = Drawing("members", turn, others).in_order()
    return {
        aggregator: tuple(drawn[index :: len(aggregators)][: most - 1])
        for index, aggregator in enumerate(aggregators)
    }
