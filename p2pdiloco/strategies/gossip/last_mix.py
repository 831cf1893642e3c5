"""Ends an adaptive run of gossip with the mean of the members' models.

After its last round each member swaps its whole state with all others, in groups of up to 16. Every
member adds the vectors as they were decoded, including its own, so members that complete the same
exchanges get the same bits. If they complete different ones, `adoption.py` chooses one result.

Members end in different rounds. The exchange is therefore always round 0 of the part `local`, and
each report names its sender's last round. The mean's version is the latest of those rounds, plus
the number of partners. So the mean of the most members has the highest version, and is adopted.

There is only one last mix, and a member that is left out of it loses its newest work. So unlike a
round, it waits for a member that is silent for a moment, or whose last step is slow.

The states travel in int8, or those of a pretrained model in bf16.
"""

from dataclasses import dataclass, field

from p2pdiloco.planning.gossip import MixSizes
from p2pdiloco.protocol import events
from p2pdiloco.protocol.actions import FetchMix, FinishRound, OpenMix
from p2pdiloco.protocol.ending import ABSENT_S, is_agreed
from p2pdiloco.protocol.ids import MixId, PeerId, sentence
from p2pdiloco.protocol.learning.learner import hand_over
from p2pdiloco.protocol.signed.lineage import Chain
from p2pdiloco.protocol.state import CoreState
from p2pdiloco.protocol.wire import Link, Mixing
from p2pdiloco.strategies.gossip.adoption import LEAP_MAX
from p2pdiloco.strategies.gossip.pair_exchange import PairExchanges
from p2pdiloco.strategies.gossip.rounds import LAST_ROUND_S, PATIENCE_S, has_valid_state
from p2pdiloco.strategies.gossip.topology import Groups

UPLOADS_AWAITED = 3
"""The last mix times out after this many times the expected duration of its uploads."""


@dataclass(slots=True)
class _Swap:
    """The last mix of one fragment."""

    round: int
    """The round of the state that we offer."""
    links: PairExchanges
    rounds: dict[PeerId, int] = field(default_factory=dict)
    """The round of the state that each partner offers."""
    is_open: bool = True


class LastMix:
    """Runs this node's part of the last mix, for all fragments."""

    def __init__(self, node: CoreState, sizes: MixSizes, seed: str) -> None:
        self.node = node
        self._sizes = sizes
        self._seed = seed
        self._swaps: list[_Swap] | None = None
        """One swap per fragment. It is None before the last mix has begun, and empty if this node
        takes no part."""
        self.averaging: set[int] = set()
        """The fragments whose mean is being computed."""

    @property
    def has_begun(self) -> bool:
        return self._swaps is not None

    @property
    def is_busy(self) -> bool:
        return bool(self.averaging) or any(swap.is_open for swap in self._swaps or ())

    @property
    def upload_s(self) -> float:
        """The time that the slowest member is given to upload its model."""
        node = self.node
        if node.plan is None:
            return 0.0
        num_uploads = min(len(node.ready_peers), self._sizes.group_max)
        return UPLOADS_AWAITED * num_uploads * node.plan.dense_s

    def begin(self) -> None:
        """Starts the last mix. The node takes no part if the final model is already settled, if its
        learner has stalled, or if it lacks a valid state."""
        node = self.node
        self._swaps = []
        if is_agreed(node) or node.end.sealed_by or not node.has_learner:
            return
        if node.stall.is_stalled:
            node.note("no last mix, because this node's learner stands still")
            return
        if not node.is_ready or not all(map(has_valid_state, node.registers)):
            node.note("no last mix, because this node has no model of its own to offer")
            return
        members = sorted(filter(self._may_take_part, node.membership.members))
        row = Groups(self._sizes.group_max)(node.me, [node.me, *members], 0, self._seed)
        if not row.partners:
            node.note("no last mix, because no other member has a model to offer")
            return
        for register in node.registers:
            links = PairExchanges(MixId(register.index, 0, "local"), row, node.now)
            self._swaps.append(_Swap(register.version, links))
            node.do(OpenMix(links.mix, links.partners))
        self._repeat()

    def abandon(self) -> None:
        """Gives up the last mix because the run resumes. A mean being computed still applies."""
        self._swaps = None

    def heard(self, sender: PeerId, report: Link) -> None:
        """Handles a partner's report. Raises PeerError if the run has no such fragment."""
        node = self.node
        node.check_fragment(report.fragment)
        if self._swaps is None:
            return
        swap = self._swaps[report.fragment] if self._swaps else None
        if swap is None or sender not in swap.links.partners:
            if report.stage != "void":
                node.send(sender, Mixing((report._replace(stage="void"),)))
            return
        if not node.is_trusted(sender) or report.round > swap.round + LEAP_MAX:
            swap.links.give_up(sender, "it is banned for invalid data")
        swap.rounds.setdefault(sender, report.round)
        if swap.links.heard(sender, report):
            self._tell(swap, sender)
        if swap.links.wants(sender):
            swap.links.ask(sender)
            node.do(FetchMix(swap.links.mix, sender))

    def fetched(self, event: events.MixFetched | events.MixFailed) -> None:
        """Handles the end of a fetch, whether it has succeeded or failed."""
        if isinstance(event, events.MixFailed) and event.hostile:
            self.node.refuse(event.reason, event.peer)
        swap = self._swaps[event.mix.fragment] if self._swaps else None
        if swap is None or event.peer not in swap.rounds:
            return  # The fetch belongs to a last mix that was abandoned.
        if isinstance(event, events.MixFailed):
            swap.links.failed(event.peer, sentence(event.reason), event.hostile)
        else:
            swap.links.fetched(event.peer, self.node.now)
            self._tell(swap, event.peer)

    def poll(self, beats: bool) -> None:
        """Closes each swap that is settled. With `beats`, it first repeats our open reports."""
        if beats:
            self._repeat()
        for swap in self._swaps or ():
            if swap.is_open:
                self._time_out_partners(swap)
                if not swap.links.waiting_for():
                    self._close(swap)

    def averaged(self, event: events.RoundFinished | events.RoundUnfinished) -> None:
        """Makes the computed mean the fragment's state, or notes why there is none."""
        node = self.node
        register = node.registers[event.fragment]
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
        report = swap.links.link(peer)._replace(round=swap.round)
        self.node.send(peer, Mixing((report,)))

    def _may_take_part(self, peer: PeerId) -> bool:
        """Returns whether the member is not gone, and was last known to hold the whole model."""
        member = self.node.membership.members[peer]
        if member.heartbeat and not member.alive(self.node.now):
            # The membership stops calling a silent member ready.
            return member.heartbeat.ready and not self._is_gone(peer)
        return member.ready and not self._is_gone(peer)

    def _is_gone(self, peer: PeerId) -> bool:
        """Returns whether the peer has left, or has been silent for as long as the end of the run
        waits for it in any case."""
        return not self.node.membership.is_alive(peer, self.node.now - ABSENT_S)

    def _time_out_partners(self, swap: _Swap) -> None:
        """Gives up on partners that are gone or late. A vector in transit is always awaited.

        A partner may need `LAST_ROUND_S` and a period for its last round. One that takes no part
        says so, and is not waited for.
        """
        node = self.node
        links = swap.links
        period_s = node.plan.period_s if node.plan else 0.0
        all_have_begun_at = links.begun + LAST_ROUND_S + period_s
        all_have_fetched_at = links.arrived + self.upload_s
        is_late = node.now > max(all_have_begun_at, all_have_fetched_at) + PATIENCE_S
        for peer in links.waiting_for():
            if self._is_gone(peer):
                links.give_up(peer, "it is gone")
            elif is_late and not links.is_arriving(peer):
                links.give_up(peer, "it did not take part in time")

    def _close(self, swap: _Swap) -> None:
        """Has the mean of all completed exchanges computed, if our state is still the same."""
        node = self.node
        row = swap.links.whole()
        fragment = swap.links.mix.fragment
        swap.is_open = False
        outcome = f"averaged with {len(row.partners)} of {len(swap.links.partners)} partners"
        if swap.links.failures():
            outcome += f"; {swap.links.describe_failures()}"
        node.note(f"fragment {fragment}, last mix: {outcome}")
        register = node.registers[fragment]
        if row.partners and has_valid_state(register) and register.version == swap.round:
            latest = max(swap.round, *(swap.rounds[peer] for peer in row.partners))
            version = latest + len(row.partners)
            self.averaging.add(fragment)
            node.do(FinishRound(fragment, swap.round, version, row, None, is_last=True))
