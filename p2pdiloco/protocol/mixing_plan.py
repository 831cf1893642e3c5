"""The types that say who mixes with whom in gossip."""

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass

from p2pdiloco.planning.gossip import MixSizes
from p2pdiloco.protocol.ids import PeerId


@dataclass(frozen=True, slots=True)
class Row:
    """One member's row of the mixing matrix, which sums to one."""

    own: float
    partners: Mapping[PeerId, float]
    """The partners' weights, all above zero, sorted by peer."""

    def without(self, failed: Collection[PeerId]) -> Row:
        """Adds the weight of each failed exchange to our own."""
        kept = {peer: weight for peer, weight in self.partners.items() if peer not in failed}
        lost = [weight for peer, weight in self.partners.items() if peer in failed]
        return Row(sum(lost, self.own), kept)


ALONE = Row(1.0, {})
"""The row of a member that mixes with nobody."""
type Topology = Callable[[PeerId, Collection[PeerId], int, str], Row]
"""Maps (me, members, round number, seed) to my row. The members include me, in any order."""


@dataclass(frozen=True, slots=True, kw_only=True)
class GossipPlan:
    """How the members mix in each round of gossip.

    `mix1` mixes parameters in the background. `mix2`, if set, mixes outer gradients while the
    learner is blocked.
    """

    mix1: Topology
    mix2: Topology | None
    seed: str
    by_quorum: bool = False
    """Whether Mix2 waits only for a quorum and then for the grace window.

    Otherwise it waits for all partners, for at most half a period, or a whole period if their
    vectors are in transit.
    """
    mix2_fragments: frozenset[int] | None = None
    """The fragments that have tensors for Mix2; None means all."""
    sizes: MixSizes | None = None
    """The sizes of the transfers, if rounds follow the links and the run ends with a last mix."""

    @property
    def has_partner_mix2(self) -> bool:
        """Whether Mix2 is with the partners that have completed the round's Mix1."""
        return self.sizes is not None and self.sizes.partner_mix2_values > 0

    def blocks(self, fragment: int) -> Topology | None:
        """Returns the fragment's blocking mix, if it has one."""
        has_mix2 = self.mix2_fragments is None or fragment in self.mix2_fragments
        return self.mix2 if has_mix2 else None
