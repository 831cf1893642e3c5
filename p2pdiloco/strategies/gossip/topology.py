"""Topologies: the partners and weights of each round of gossip.

A topology gives each member its row of a mixing matrix W. Member i leaves the round with the sum of
w_ij x_j. The row depends only on the members, the number of the round and the run's seed, so nodes
that know the same members choose the same partners without sending a message. If two nodes know
different members, one may not expect the other, and their exchange fails like any other.

Every W is symmetric and doubly stochastic, for any number of members. A doubly stochastic matrix
preserves the members' mean, which Factored Gossip DiLoCo (arXiv 2606.22768) relies on. We also
require symmetry, so that a failed exchange concerns only its two ends. Each of them adds the
exchange's weight to its own (`Row.without`), and all rows and columns still sum to one. If only one
end notices the failure, the members' sum moves once, by w_ij (x_j - x_i).

A round leaves at most the share rho of the members' squared distances to their mean:

    topology      links of a member           rho
    everybody     M - 1                       0
    Groups(g)     g - 1, anew each round      (k - 1) / (M - 1) in expectation, k = ceil(M / g)
                                              groups: at most 1/g
    hypercube     1                           0 over log2 M rounds if M = 2^n; up to 1 in one round
    exponential   2                           over n = ceil(log2 M) rounds at most the 4th power of
                                              sin(2^n pi/M) / (2^n sin(pi/M)); up to 1 in one round
    ring          2, always the same          (1/3 + 2/3 cos(2 pi / M))^2

Sending differences (`compress/difference.py`) pays only if a node meets the same partners again. In
a ring it meets them in every round, and in hypercube and exponential every ceil(log2 M) rounds.

The exponential graph follows Stochastic Gradient Push (arXiv 1811.10792), where links have one
direction. Here both ends of a hop send, which costs a second link and squares the eigenvalues.
"""

import hashlib
import math
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from functools import lru_cache

from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.mixing_plan import ALONE, Row


def everybody(me: PeerId, members: Collection[PeerId], _: int, __: str) -> Row:
    """Averages all members exactly, by direct exchange."""
    return _shared(me, members)


@dataclass(frozen=True, slots=True)
class Groups:
    """Averages within random disjoint groups of at most `size`, drawn anew in each round."""

    size: int

    def __call__(
        self, me: PeerId, members: Collection[PeerId], round_number: int, seed: str
    ) -> Row:
        order = _order(frozenset(members), f"{seed}/{round_number}")
        num_groups = math.ceil(len(order) / self.size)
        own_group = order.index(me) % num_groups
        return _shared(me, order[own_group::num_groups])


PAIRS = Groups(2)
"""Random pairs. If the number of members is odd, one of them has no partner in each round."""


def hypercube(me: PeerId, members: Collection[PeerId], round_number: int, seed: str) -> Row:
    """In round r, averages with the member whose rank differs in bit r, if there is one."""
    order = _order(frozenset(members), seed)
    bit = round_number % sweep_rounds(len(order))
    partner = order.index(me) ^ (1 << bit)
    return _shared(me, [me, order[partner]]) if partner < len(order) else ALONE


def exponential(me: PeerId, members: Collection[PeerId], round_number: int, seed: str) -> Row:
    """Takes a quarter from each member at distance 1, 2, 4, ... on the ring, one hop per round."""
    order = _order(frozenset(members), seed)
    hop = 1 << (round_number % sweep_rounds(len(order)))
    return _from_both_sides(me, order, hop, 0.25)


def ring(me: PeerId, members: Collection[PeerId], _: int, seed: str) -> Row:
    """Takes a third from each neighbour on the circle of all members."""
    order = _order(frozenset(members), seed)
    return _from_both_sides(me, order, 1, 1 / 3 if len(order) > 2 else 0.25)


def sweep_rounds(num_members: int) -> int:
    """Returns ceil(log2 M), at least 1: the rounds after which hypercube and exponential repeat."""
    return max(1, (num_members - 1).bit_length())


def _shared(me: PeerId, group: Collection[PeerId]) -> Row:
    """Returns the row of the plain average of a group that includes `me`."""
    share = 1 / len(group)
    return Row(share, {peer: share for peer in sorted(group) if peer != me})


def _from_both_sides(me: PeerId, order: Sequence[PeerId], hop: int, weight: float) -> Row:
    """Returns the row with the members that are `hop` places before and after this node. In a small
    swarm these may be the same member, or this node itself."""
    place = order.index(me)
    weights: dict[PeerId, float] = {}
    for partner in sorted(order[(place + step) % len(order)] for step in (-hop, hop)):
        weights[partner] = weights.get(partner, 0.0) + weight
    weights.pop(me, None)
    return Row(1.0 - sum(weights.values()), weights)


@lru_cache(maxsize=64)
def _order(members: frozenset[PeerId], key: str) -> tuple[PeerId, ...]:
    """Shuffles the members by a keyed hash, in the same way on every node."""
    return tuple(sorted(members, key=lambda peer: (_digest(key, peer), peer)))


def _digest(key: str, peer: PeerId) -> bytes:
    return hashlib.blake2b(f"{key}/{peer}".encode(), digest_size=8).digest()
