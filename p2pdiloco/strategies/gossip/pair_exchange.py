"""The pairwise exchanges of one mix, and their handshake.

In a *mix*, a node averages a vector with those of its partners. The weights of that average are its
*row* of the mixing matrix.

An exchange counts only if each end has the other's vector. Otherwise both ends leave it out, so
that the mixing matrix stays symmetric and doubly stochastic (`topology.py`). Each end keeps
reporting its stage to the other until the exchange is settled:

    open --> half (we have their vector) --> whole (they also have ours)
      |        |
      +--------+--> void (the exchange does not count)

A partner's report of void also voids an end that is already whole.

If the last report is lost, the end that still waits repeats its own, and is told the outcome.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from p2pdiloco.protocol.ids import MixId, PeerId
from p2pdiloco.protocol.mixing_plan import Row
from p2pdiloco.protocol.wire import Link, LinkStage


@dataclass(slots=True)
class _End:
    """Our end of the exchange with one partner."""

    weight: float
    """The smaller of the weights that the two ends have given the exchange."""
    has_offered: bool = False
    """Whether the partner has told us that its vector is ready."""
    is_fetching: bool = False
    has_arrived: bool = False
    has_ours: bool = False
    """Whether the partner has told us that it has our vector."""
    failure: str | None = None
    """The reason why the exchange is void, if it is. In its text, "it" is the partner."""

    @property
    def stage(self) -> LinkStage:
        if self.failure:
            return "void"
        if not self.has_arrived:
            return "open"
        return "whole" if self.has_ours else "half"


class PairExchanges:
    """This node's exchanges with the partners of `row`. They started at the time `begun`."""

    def __init__(self, mix: MixId, row: Row, begun: float):
        self.mix = mix
        self.begun = begun
        self.arrived = begun
        """The time at which the latest vector arrived, or `begun` if none has."""
        self._ends = {peer: _End(weight) for peer, weight in row.partners.items()}

    @property
    def partners(self) -> tuple[PeerId, ...]:
        return tuple(self._ends)

    def link(self, peer: PeerId) -> Link:
        """Returns the report that tells this partner our stage."""
        end = self._ends[peer]
        return Link(self.mix.fragment, self.mix.round, self.mix.part, end.stage, end.weight)

    def heard(self, peer: PeerId, link: Link) -> bool:
        """Records a partner's report, and returns whether the partner needs ours in reply."""
        end = self._ends[peer]
        is_first = not end.has_offered
        end.has_offered = True
        end.weight = min(end.weight, link.weight)
        if link.stage == "void":
            end.failure = end.failure or "it does not count the exchange"
            return False
        end.has_ours |= link.stage != "open"
        lacks_outcome = link.stage != "whole" and end.stage in ("whole", "void")
        return is_first or lacks_outcome

    def wants(self, peer: PeerId) -> bool:
        """Whether to fetch the partner's vector now."""
        end = self._ends[peer]
        return end.has_offered and not (end.is_fetching or end.has_arrived or end.failure)

    def ask(self, peer: PeerId) -> None:
        """Records that we have begun to fetch the partner's vector."""
        self._ends[peer].is_fetching = True

    def fetched(self, peer: PeerId, now: float) -> None:
        end = self._ends[peer]
        end.is_fetching = False
        end.has_arrived = True
        self.arrived = now

    def failed(self, peer: PeerId, reason: str, for_good: bool) -> None:
        """Records a failed fetch. Unless `for_good`, the partner's next report starts another."""
        end = self._ends[peer]
        end.is_fetching = False
        if for_good:
            end.failure = reason

    def give_up(self, peer: PeerId, reason: str) -> None:
        """Makes the exchange void. If it already is, it keeps its first reason."""
        end = self._ends[peer]
        end.failure = end.failure or reason

    def has_offered(self, peer: PeerId) -> bool:
        """Whether the partner has told us that its vector is ready."""
        return self._ends[peer].has_offered

    def has(self, peer: PeerId) -> bool:
        """Whether we have the partner's vector."""
        return self._ends[peer].has_arrived

    def is_arriving(self, peer: PeerId) -> bool:
        """Whether we are fetching the partner's vector."""
        return self._ends[peer].is_fetching

    def waiting_for(self) -> Sequence[PeerId]:
        """Returns the partners whose exchanges are neither whole nor void yet."""
        return [peer for peer, end in self._ends.items() if end.stage in ("open", "half")]

    def whole(self) -> Row:
        """Returns the row of the whole exchanges. The weight of all others goes to this node."""
        counted = {peer: end.weight for peer, end in self._ends.items() if end.stage == "whole"}
        return Row(1.0 - sum(counted.values()), counted)

    def failures(self) -> dict[PeerId, str]:
        """Returns the reason for each void exchange."""
        return {peer: end.failure for peer, end in self._ends.items() if end.failure}
