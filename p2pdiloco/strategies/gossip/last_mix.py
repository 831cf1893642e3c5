"""Ends an adaptive run of gossip with the mean of the members' models.

After its last round each member swaps its whole state with all others, in groups of up to 16. All
add the vectors as they were decoded, so members that complete the same exchanges hold the same
bits. Where they do not, `adoption.py` settles on one result.

Members end in different rounds. The exchange is therefore always round 0 of the part `local`, and
its messages name the sender's round. The result is numbered after the latest of those, and one
higher for each partner, so that the mean of the most members is the one that is adopted.
"""

from dataclasses import dataclass, field

from p2pdiloco.planning.gossip import MixSizes
from p2pdiloco.protocol import events
from p2pdiloco.protocol.actions import FetchMix, FinishRound, OpenMix
from p2pdiloco.protocol.ids import MixId, PeerId, sentence
from p2pdiloco.protocol.learner import hand_over
from p2pdiloco.protocol.lineage import Chain
from p2pdiloco.protocol.state import CoreState
from p2pdiloco.protocol.wire import Link, Mixing
from p2pdiloco.strategies.gossip.pair_exchange import PairExchanges
from p2pdiloco.strategies.gossip.rounds import PATIENCE_S, has_valid_state
from p2pdiloco.strategies.gossip.topology import Groups
from p2pdiloco.strategies.gossip.transfer import LEAP_MAX


@dataclass(slots=True)
class _Swap:
    """The last mix of one fragment, from our state of `round`."""

    round: int
    links: PairExchanges
    rounds: dict[PeerId, int] = field(default_factory=dict)
    is_open: bool = True


class LastMix:
    def __init__(self, node: CoreState, sizes: MixSizes, seed: str) -> None:
        self.node, self._sizes, self._seed = node, sizes, seed
        self._swaps: list[_Swap] | None = None
        """The swaps: None before the last mix has begun, and empty if this node takes no part."""
        self.averaging: set[int] = set()
        """The fragments whose mean is being computed."""

    @property
    def has_begun(self) -> bool:
        return self._swaps is not None

    @property
    def is_busy(self) -> bool:
        return bool(self.averaging) or any(swap.is_open for swap in self._swaps or ())

    def begin(self) -> None:
        """Starts the last mix, unless the node has ended before, or has no valid, current state."""
        node, self._swaps = self.node, []
        is_settled = node.is_agreed or node.end.sealed_by or node.standstill.is_stalled
        if is_settled or not node.ready or not all(map(has_valid_state, node.registers)):
            return
        row = Groups(self._sizes.group_max)(node.me, [node.me, *node.ready_peers], 0, self._seed)
        for register in node.registers if row.partners else ():
            links = PairExchanges(MixId(register.index, 0, "local"), row, node.now)
            self._swaps.append(_Swap(register.version, links))
            node.do(OpenMix(links.mix, links.partners))
        self._repeat()

    def abandon(self) -> None:
        """Abandons the last mix, as the run resumes. A mean under way still takes effect."""
        self._swaps = None

    def heard(self, sender: PeerId, told: Link) -> None:
        """Takes a partner's report. Raises PeerError for a fragment that the run does not have."""
        node = self.node
        node.check_fragment(told.fragment)
        if self._swaps is None:
            return
        swap = self._swaps[told.fragment] if self._swaps else None
        if swap is None or sender not in swap.links.partners:
            if told.stage != "void":
                node.send(sender, Mixing((told._replace(stage="void"),)))
            return
        if not node.cooled_down(sender) or told.round > swap.round + LEAP_MAX:
            swap.links.give_up(sender, "it is banned for invalid data")
        swap.rounds.setdefault(sender, told.round)
        if swap.links.heard(sender, told):
            self._tell(swap, sender)
        if swap.links.wants(sender):
            swap.links.ask(sender)
            node.do(FetchMix(swap.links.mix, sender))

    def fetched(self, event: events.MixFetched | events.MixFailed) -> None:
        if isinstance(event, events.MixFailed) and event.hostile:
            self.node.refuse(event.reason, event.peer)
        swap = self._swaps[event.mix.fragment] if self._swaps else None
        if swap is None or event.peer not in swap.rounds:  # from before the run resumed
            return
        if isinstance(event, events.MixFailed):
            swap.links.failed(event.peer, sentence(event.reason), event.hostile)
        else:
            swap.links.fetched(event.peer, self.node.now)
            self._tell(swap, event.peer)

    def poll(self, beats: bool) -> None:
        if beats:
            self._repeat()
        for swap in self._swaps or ():
            if swap.is_open:
                self._time_out_partners(swap)
                if not swap.links.waiting_for():
                    self._close(swap)

    def averaged(self, event: events.RoundFinished | events.RoundUnfinished) -> None:
        node, register = self.node, self.node.registers[event.fragment]
        self.averaging.remove(register.index)
        if isinstance(event, events.RoundUnfinished):
            node.note(f"fragment {register.index}, last mix: {sentence(event.reason)}")
            return
        node.ledger.share(register.index, register.version)
        register.chain = Chain(event.version, event.state_digest)
        register.newest_seen = event.version
        hand_over(node, register)

    def _repeat(self) -> None:
        for swap in self._swaps or ():
            for peer in swap.links.waiting_for():
                self._tell(swap, peer)

    def _tell(self, swap: _Swap, peer: PeerId) -> None:
        self.node.send(peer, Mixing((swap.links.link(peer)._replace(round=swap.round),)))

    def _time_out_partners(self, swap: _Swap) -> None:
        """Gives up partners that have timed out, but waits for a vector in transit."""
        node, links = self.node, swap.links
        uploads_s = node.last_merge_s
        period_s = node.plan.period_s if node.plan else 0.0
        for peer in links.waiting_for():
            timeout_s = PATIENCE_S + (uploads_s if links.has_offered(peer) else period_s)
            if not node.is_alive(peer):
                links.give_up(peer, "it is gone")
            elif not links.is_arriving(peer) and node.now > links.arrived + timeout_s:
                links.give_up(peer, "it did not take part in time")

    def _close(self, swap: _Swap) -> None:
        node, row, p = self.node, swap.links.whole(), swap.links.mix.fragment
        swap.is_open = False
        counts = f"{len(row.partners)} of {len(swap.links.partners)}"
        node.note(f"fragment {p}, last mix: averaged with {counts} partners")
        register = node.registers[p]
        if row.partners and has_valid_state(register) and register.version == swap.round:
            latest = max(swap.round, *(swap.rounds[peer] for peer in row.partners))
            self.averaging.add(p)
            node.do(FinishRound(p, swap.round, latest + len(row.partners), row, None, is_last=True))
