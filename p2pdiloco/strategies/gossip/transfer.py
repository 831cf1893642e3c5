"""Fetches whole states in gossip: to join, after damage, or to adopt one."""

import statistics

from p2pdiloco.protocol import events
from p2pdiloco.protocol.actions import CatchUp
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.learner import hand_over
from p2pdiloco.protocol.lineage import Chain
from p2pdiloco.protocol.register import FragmentProgress, PendingCatchUp
from p2pdiloco.protocol.state import CoreState
from p2pdiloco.protocol.state_fetcher import DONORS_MAX, StateFetcher
from p2pdiloco.protocol.wire import Heartbeat
from p2pdiloco.strategies.gossip.adoption import Adoption

LEAP_MAX = 1000
"""A node jumps at most this many rounds, so that a false claim cannot exhaust the number range."""
REPLACED = "in a state that was damaged, before anybody else had it"
OUTVOTED = "in the last rounds, and the run ended with another member's model"


class GossipFetcher(StateFetcher):
    def __init__(self, node: CoreState):
        super().__init__(node)
        self.adoption = Adoption(node, self)

    def heartbeat(self, sender: PeerId, heartbeat: Heartbeat) -> None:
        """Asks the sender for each fragment that we lack; we then start in its round."""
        if heartbeat.is_observer and not heartbeat.is_sealed:  # its copy lags
            return
        self.adoption.heartbeat(sender, heartbeat)
        for register, head in zip(self.node.registers, heartbeat.heads, strict=True):
            if head.version >= 0 and (register.chain is None or register.distrusted):
                self.ask(register, sender)

    def records_fetched(self, event: events.RecordsFetched) -> None:
        """Picks a snapshot. Without records only genesis can be verified; a donor is trusted."""
        node, register = self.node, self.node.registers[event.fragment]
        if register.asked != event.peer:
            return
        register.asked = None
        adopts = register.chain is not None and not register.distrusted
        offered = self.adoption.wanted(register, event.snapshots) if adopts else event.snapshots
        if register.pursuit or offered is None:
            return
        genesis = node.config.genesis_digests[event.fragment]
        usable = [
            snapshot
            for snapshot in offered
            if (snapshot.version or snapshot.state_digest == genesis)
            and self._is_near(register, snapshot.version)
        ]
        if not usable:
            self.back_off(register, event.peer, "it offers no state")
            return
        snapshot = max(usable, key=lambda s: s.version)
        others = node.config.genesis_donors if snapshot.version == 0 else ()
        donors = [p for p in dict.fromkeys([event.peer, *others]) if p != node.me]
        catch_up = CatchUp(event.fragment, snapshot, (), (), tuple(donors[:DONORS_MAX]), adopts)
        register.pursuit = PendingCatchUp(catch_up, (), event.peer)
        node.do(catch_up)

    def _is_near(self, register: FragmentProgress, version: int) -> bool:
        """Whether the median member could jump to this round. A node far ahead mixes with nobody,
        and its round number might overflow the wire format."""
        heard = self.node.membership.recent_heartbeats(self.node.now)
        heads = [register.version, *(h.heads[register.index].version for _, h in heard)]
        held = [head for head in heads if head >= 0]
        return version <= statistics.median_high(held or [0]) + LEAP_MAX

    def state_reached(self, event: events.StateReached) -> None:
        """Starts from a whole state that was loaded from a peer or from our own disk."""
        node, register = self.node, self.node.registers[event.fragment]
        assert register.pursuit and event.record is None
        own, adopts = register.pursuit.source == node.me, register.pursuit.catch_up.rolls_back
        reason = OUTVOTED if adopts else REPLACED
        node.ledger.lose_carried(register.index, event.version if own else -1, reason)
        register.chain = Chain(event.version, event.state_digest)
        register.newest_seen = event.version
        register.pursuit, register.failures = None, 0
        if register.distrusted:
            register.distrusted, register.mended_at = False, node.now
        what = "takes another member's state of" if adopts else "starts in"
        node.note(f"fragment {register.index}: {what} round {event.version}")
        hand_over(node, register)
