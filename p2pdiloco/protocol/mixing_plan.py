"""The types by which a node's configuration and its actions say who mixes with whom."""

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from typing import TypeAlias

from p2pdiloco.protocol.ids import PeerId


@dataclass(frozen=True, slots=True)
class Row:
    """One member's row of W; sums to one."""

    own: float
    partners: Mapping[PeerId, float]
    """Weights above zero, in the order of the peers' names."""

    def without(self, failed: Collection[PeerId]) -> "Row":
        """The identity in the place of each failed exchange: its weight becomes our own."""
        kept = {peer: weight for peer, weight in self.partners.items() if peer not in failed}
        lost = [weight for peer, weight in self.partners.items() if peer in failed]
        return Row(sum(lost, self.own), kept)


ALONE = Row(1.0, {})
"""The row of the identity."""
Topology: TypeAlias = Callable[[PeerId, Collection[PeerId], int, str], Row]
"""(me, members, round number, seed) -> my row. The members include me; their order is of no
account.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class GossipPlan:
    """The mixes of a run that gossips: of starts behind the steps, and of outer gradients while the
    learner stands still, or None where nothing blocks. `mix2_fragments` have tensors for that.
    """

    mix1: Topology
    mix2: Topology | None
    seed: str
    by_quorum: bool = False
    """Whether the learner waits for a quorum of outer gradients and the grace window from then on;
    else for all partners, for half a period at most, a whole one for vectors on their way.
    """
    mix2_fragments: frozenset[int] | None = None
    """None for all."""

    def blocks(self, fragment: int) -> Topology | None:
        """The blocking mix of the fragment, if it has one."""
        has = self.mix2_fragments is None or fragment in self.mix2_fragments
        return self.mix2 if has else None
