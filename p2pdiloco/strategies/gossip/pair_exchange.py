"""The pairwise exchanges of one mix, and their handshake.

A node averages a vector with those of its partners, weighted by its row of the mixing matrix.

An exchange normally counts at both ends or at neither, so that the mixing matrix stays symmetric
and doubly stochastic (`topology.py`). Each end keeps reporting its stage to the other until the
exchange is settled:

    open --> half (we have their vector) --> whole (they also have ours)
      |        |
      +--------+--> void (the exchange does not count)
      |
      +--> missed (their vector is lost, but they may mix ours in)

A partner that hears "missed" goes from half to whole, so the exchange counts at only one end. Only
Mix1, the background mix of parameters, has such one-sided exchanges, and `LinkHistory` limits them.
If both ends miss, the exchange is void.

A partner's report of void also voids an end that is already whole.

If the last report is lost, the end that still waits repeats its own, and is told the outcome.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from p2pdiloco.display import short_id
from p2pdiloco.protocol.ids import MixId, PeerId
from p2pdiloco.protocol.mixing_plan import Row
from p2pdiloco.protocol.wire import Link, LinkStage

SILENCE_MIN_S = 2.0
"""The shortest silence that counts as a loss. It outlasts a retransmission by TCP, and the pause in
which a sender probes its uplink."""
SILENCE_FACTOR = 2
"""A transfer may be silent for this many times the whole duration of the last one."""
PROBE_INTERVAL = 8
"""In a series of losses, one transfer in this many gets the transport's full timeout. A partner
that has only become slow would otherwise never be heard again."""
IMBALANCE_MAX = 6
"""A partner may mix alone this many times more often than we do. If both directions lose equally
many vectors, the limit voids at most one in 13 of the one-sided exchanges."""
IMBALANCE_DECAY = 0.995
"""The factor on the imbalance after each two-sided exchange. Lost reports make the counts of the
two ends differ, and without a decay both could reach the limit for good."""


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
    is_missed: bool = False
    """Whether we go on without the partner's vector."""
    has_missed_ours: bool = False
    """Whether the partner has told us that it goes on without our vector."""
    failure: str | None = None
    """The reason why the exchange is void, if it is. In its text, "it" is the partner."""

    @property
    def stage(self) -> LinkStage:
        if self.failure:
            return "void"
        if self.is_missed:
            return "missed"
        if not self.has_arrived:
            return "open"
        return "whole" if self.has_ours or self.has_missed_ours else "half"

    @property
    def is_mixed_by_us(self) -> bool:
        return self.stage == "whole"

    @property
    def is_mixed_by_partner(self) -> bool:
        return self.has_ours and self.stage in ("whole", "missed")

    @property
    def is_settled(self) -> bool:
        return self.stage == "void" or self.is_mixed_by_us or self.is_mixed_by_partner

    @property
    def problem(self) -> str | None:
        """The reason why the exchange is void or one-sided, if it is."""
        if self.failure:
            return self.failure
        if self.is_missed:
            return "its vector was lost, but it has ours"
        return "our vector was lost, but we have its own" if self.has_missed_ours else None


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
        end.has_ours |= link.stage in ("half", "whole")
        end.has_missed_ours |= link.stage == "missed"
        self._void_if_both_missed(peer)
        lacks_outcome = link.stage != "whole" and end.is_settled
        return is_first or lacks_outcome

    def wants(self, peer: PeerId) -> bool:
        """Whether to fetch the partner's vector now."""
        end = self._ends[peer]
        return end.has_offered and end.stage == "open" and not end.is_fetching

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

    def miss(self, peer: PeerId) -> None:
        """Goes on without the partner's vector, and lets the partner mix alone."""
        self._ends[peer].is_missed = True
        self._void_if_both_missed(peer)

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
        """Returns the partners whose exchanges are not settled yet."""
        return [peer for peer, end in self._ends.items() if not end.is_settled]

    def whole(self) -> Row:
        """Returns the row of the exchanges that count at both ends."""
        return self._row(lambda end: end.is_mixed_by_us and end.is_mixed_by_partner)

    def received(self) -> Row:
        """Returns the row of the exchanges that count at our end, including one-sided ones."""
        return self._row(lambda end: end.is_mixed_by_us)

    def compensated(self) -> Row:
        """Returns `received` with twice the weight for each partner that does not mix, as far as
        our own weight covers that. The pair then ends as close together as if both had moved."""
        row = self.received()
        one_sided = row.without(self.delivered()).partners
        if not one_sided:
            return row
        gain = min(1.0, row.own / sum(one_sided.values()))
        weights = dict(row.partners)
        for peer, weight in one_sided.items():
            weights[peer] += gain * weight
        return Row(1.0 - sum(weights.values()), weights)

    def delivered(self) -> Sequence[PeerId]:
        """Returns the partners that mix our vector in."""
        return [peer for peer, end in self._ends.items() if end.is_mixed_by_partner]

    def failures(self) -> dict[PeerId, str]:
        """Returns the reason for each void or one-sided exchange."""
        return {peer: end.problem for peer, end in self._ends.items() if end.problem}

    def describe_failures(self) -> str:
        """Returns `failures` as a text for the log."""
        failures = sorted(self.failures().items())
        return "; ".join(f"{short_id(peer)}: {reason}" for peer, reason in failures)

    def _row(self, counts: Callable[[_End], bool]) -> Row:
        """Returns the row of some exchanges. The weight of all others goes to this node."""
        counted = {peer: end.weight for peer, end in self._ends.items() if counts(end)}
        return Row(1.0 - sum(counted.values()), counted)

    def _void_if_both_missed(self, peer: PeerId) -> None:
        end = self._ends[peer]
        if end.is_missed and end.has_missed_ours:
            self.give_up(peer, "both vectors were lost")


@dataclass(slots=True)
class LinkHistory:
    """What a fragment's earlier Mix1 with a partner says about a vector that does not arrive.

    **When it is lost.** A transfer is lost if it is silent for too long, however long it takes in
    all. A partner is also silent while it saves and encodes its vector, so the limit follows the
    duration of its last transfer.

    **Whether the partner may still mix ours in.** If only member i mixes, the members' sum moves by
    w_ij (x_j - x_i). If only j does, it moves by the opposite. The two cancel as long as they are
    equally frequent, so we limit the difference between their numbers.
    """

    _asked_at: float = 0.0
    _transfer_s: float = 0.0
    """The duration of the last transfer that has arrived."""
    _num_lost: int = 0
    """The transfers that were lost since then."""
    _imbalance: float = 0.0
    """The exchanges in which only the partner has mixed, less those in which only we have."""

    @property
    def allows_one_sided(self) -> bool:
        """Whether the partner may mix our vector in although we have lost its own."""
        return self._imbalance < IMBALANCE_MAX

    def idle_timeout_s(self, period_s: float) -> float | None:
        """Returns the silence after which the next transfer is lost, or None for the transport's
        own timeout."""
        if (self._num_lost + 1) % PROBE_INTERVAL == 0:
            return None
        return max(SILENCE_MIN_S, period_s, SILENCE_FACTOR * self._transfer_s)

    def asked(self, now: float) -> None:
        self._asked_at = now

    def arrived(self, now: float) -> None:
        self._transfer_s = now - self._asked_at
        self._num_lost = 0

    def lost(self) -> None:
        self._num_lost += 1

    def mixed(self, *, by_us: bool, by_partner: bool) -> None:
        """Records which ends have mixed in a finished round."""
        if by_us and by_partner:
            self._imbalance *= IMBALANCE_DECAY
        elif by_partner:
            self._imbalance += 1
        elif by_us:
            self._imbalance = max(-IMBALANCE_MAX, self._imbalance - 1)
