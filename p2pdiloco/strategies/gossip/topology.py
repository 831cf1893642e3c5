"""Topologies: the partners and weights of each round of gossip.

A topology gives each member its row of a mixing matrix W: member i leaves the round with the sum of
w_ij x_j. It is a pure function of the members, the number of the round and the run's seed, so
everybody who knows the same members names the same partners, without a word exchanged; where views
differ, one side finds itself unexpected and the exchange fails like any other.

Every W is symmetric and doubly stochastic, for any number of members. Double stochasticity keeps
the members' mean (Factored Gossip DiLoCo, arXiv 2606.22768, builds on that). Symmetry is ours: it
makes failure a matter of two members. An exchange that fails, or a member that is gone, leaves the
identity in its place (`Row.without`): both ends of the link add its weight to their own, so rows
and columns still sum to one. If one end alone notices, the sum moves by w_ij (x_j - x_i) once.

The contraction rho of a W bounds what a round leaves of the sum of squared distances to the mean:

    topology      links of a member           rho
    everybody     M - 1                       0
    Groups(g)     g - 1, anew each round      (k - 1) / (M - 1) in expectation, k = ceil(M / g)
                                              groups: at most 1/g
    hypercube     1                           0 over log2 M rounds if M = 2^n; up to 1 in one round
    exponential   2                           over n = ceil(log2 M) rounds at most the 4th power of
                                              sin(2^n pi/M) / (2^n sin(pi/M)); up to 1 in one round
    ring          2, always the same          (1/3 + 2/3 cos(2 pi / M))^2

Partners that come back make difference coding pay (`compress/difference.py`): the ring's always do,
those of hypercube and exponential every ceil(log2 M) rounds.

The exponential graph follows Stochastic Gradient Push (arXiv 1811.10792), where links have one
direction; here both ends of a hop exchange, which costs a second link and squares the eigenvalues.
"""

import hashlib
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
        num_groups = -(-len(order) // self.size)
        return _shared(me, order[order.index(me) % num_groups :: num_groups])


PAIRS = Groups(2)
"""Random pairs. Of an odd number of members, another one is alone each time."""


def hypercube(me: PeerId, members: Collection[PeerId], round_number: int, seed: str) -> Row:
    """In round r, averages with the member whose rank differs in bit r, if there is one."""
    order = _order(frozenset(members), seed)
    partner = order.index(me) ^ 1 << round_number % sweep_rounds(len(order))
    return _shared(me, [me, order[partner]]) if partner < len(order) else ALONE


def exponential(me: PeerId, members: Collection[PeerId], round_number: int, seed: str) -> Row:
    """Takes a quarter from each member at distance 1, 2, 4, ... on the ring, one hop per round."""
    order = _order(frozenset(members), seed)
    hop = 1 << round_number % sweep_rounds(len(order))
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
    """Returns the row with a partner on each side. They may coincide, or be this node."""
    place, weights = order.index(me), dict[PeerId, float]()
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
