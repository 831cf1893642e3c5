"""The pairwise exchanges of one mix, and their handshake.

An exchange counts only if both ends have the other's vector; else both keep the identity in its
place, so that the mixing matrix stays symmetric and doubly stochastic (`topology.py`). Each end
tells the other how far it got, again and again until both say that the link is whole:

    open --> half (we have theirs) --> whole (and they have ours)          void: does not count

If the last message is lost, the waiting end repeats its own and is told the outcome.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from p2pdiloco.protocol.ids import MixId, PeerId
from p2pdiloco.protocol.mixing_plan import Row
from p2pdiloco.protocol.wire import Link, LinkStage


@dataclass(slots=True)
class _End:
    """The state of the exchange with one partner. `weight` is the smaller of both ends'."""

    weight: float
    offered: bool = False
    asked: bool = False
    have: bool = False
    has_ours: bool = False
    failure: str | None = None

    @property
    def stage(self) -> LinkStage:
        if self.failure:
            return "void"
        if not self.have:
            return "open"
        return "whole" if self.has_ours else "half"


class PairExchanges:
    """This node's exchanges with the partners of `row`, which started at time `begun`."""

    def __init__(self, mix: MixId, row: Row, begun: float):
        self.mix = mix
        self.begun = begun
        self.arrived = begun
        """When the last vector came in."""
        self._ends = {peer: _End(weight) for peer, weight in row.partners.items()}

    @property
    def partners(self) -> tuple[PeerId, ...]:
        return tuple(self._ends)

    def link(self, peer: PeerId) -> Link:
        """Returns the report for the partner."""
        end, mix = self._ends[peer], self.mix
        return Link(mix.fragment, mix.round, mix.part, end.stage, end.weight)

    def heard(self, peer: PeerId, link: Link) -> bool:
        """Takes in what a partner says; returns whether it needs an answer."""
        end = self._ends[peer]
        is_first, end.offered = not end.offered, True
        end.weight = min(end.weight, link.weight)
        if link.stage == "void":
            end.failure = end.failure or "it does not count the exchange"
            return False
        end.has_ours |= link.stage != "open"
        return is_first or (link.stage != "whole" and end.stage in ("whole", "void"))

    def wants(self, peer: PeerId) -> bool:
        """Whether to fetch the partner's vector now."""
        end = self._ends[peer]
        return end.offered and not (end.asked or end.have or end.failure)

    def ask(self, peer: PeerId) -> None:
        self._ends[peer].asked = True

    def fetched(self, peer: PeerId, now: float) -> None:
        end = self._ends[peer]
        end.asked, end.have, self.arrived = False, True, now

    def failed(self, peer: PeerId, reason: str, for_good: bool) -> None:
        """Notes a failed fetch. It is retried at the partner's next message, unless `for_good`."""
        end = self._ends[peer]
        end.asked = False
        if for_good:
            end.failure = reason

    def give_up(self, peer: PeerId, reason: str) -> None:
        end = self._ends[peer]
        end.failure = end.failure or reason

    def has_offered(self, peer: PeerId) -> bool:
        return self._ends[peer].offered

    def has(self, peer: PeerId) -> bool:
        return self._ends[peer].have

    def is_arriving(self, peer: PeerId) -> bool:
        return self._ends[peer].asked

    def waiting_for(self) -> Sequence[PeerId]:
        """Partners with whom it is not settled whether the exchange counts."""
        return [peer for peer, end in self._ends.items() if end.stage in ("open", "half")]

    def whole(self) -> Row:
        """Returns the row of the completed exchanges."""
        counted = {p: end.weight for p, end in self._ends.items() if end.stage == "whole"}
        return Row(1.0 - sum(counted.values()), counted)

    def failures(self) -> dict[PeerId, str]:
        return {peer: end.failure for peer, end in self._ends.items() if end.failure}
