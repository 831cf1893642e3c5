"""Fetches a fragment's whole state from another member, in a run that gossips.

A node does so when it joins, when its own state is damaged, and when it adopts the final model.
"""

import statistics

from p2pdiloco.protocol import events
from p2pdiloco.protocol.actions import CatchUp
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.learning.learner import hand_over
from p2pdiloco.protocol.register import FragmentProgress, PendingCatchUp
from p2pdiloco.protocol.signed.lineage import Chain
from p2pdiloco.protocol.state import CoreState
from p2pdiloco.protocol.state_fetcher import DONORS_MAX, StateFetcher
from p2pdiloco.protocol.wire import Heartbeat
from p2pdiloco.strategies.gossip.adoption import Adoption

LEAP_MAX = 1000
"""A node skips at most this many rounds at once, so that a member's false claim cannot make round
numbers overflow."""
REPLACED = "in a state that was damaged, before anybody else had it"
"""The ledger's reason for tokens that were lost when a damaged state was replaced."""
OUTVOTED = "in the last rounds, and the run ended with another member's model"
"""The ledger's reason for tokens that were lost when the final model was adopted."""


class GossipFetcher(StateFetcher):
    """Chooses the member and the snapshot from which a fragment's state is fetched."""

    def __init__(self, node: CoreState):
        super().__init__(node)
        self.adoption = Adoption(node, self)

    def heartbeat(self, sender: PeerId, heartbeat: Heartbeat) -> None:
        """Asks the sender for each fragment that we lack. We will continue in its round."""
        if not (heartbeat.has_learner or heartbeat.is_sealed):
            # An observer's copy lags behind the members until the run has ended.
            return
        self.adoption.heartbeat(sender, heartbeat)
        for register, head in zip(self.node.registers, heartbeat.heads, strict=True):
            if head.version >= 0 and (register.chain is None or register.distrusted):
                self.ask(register, sender)

    def records_fetched(self, event: events.RecordsFetched) -> None:
        """Fetches the newest usable snapshot that the peer offers.

        Gossip has no merge records, so only the initial state can be verified. For any later state
        we trust the peer.
        """
        node = self.node
        register = node.registers[event.fragment]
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
        snapshot = max(usable, key=lambda each: each.version)
        others = node.config.genesis_donors if snapshot.version == 0 else ()
        donors = [peer for peer in dict.fromkeys([event.peer, *others]) if peer != node.me]
        catch_up = CatchUp(event.fragment, snapshot, (), (), tuple(donors[:DONORS_MAX]), adopts)
        register.pursuit = PendingCatchUp(catch_up, (), event.peer)
        node.do(catch_up)

    def _is_near(self, register: FragmentProgress, version: int) -> bool:
        """Whether this round is at most `LEAP_MAX` ahead of the median member's.

        A node that is further ahead would find no partner, and its round number might overflow the
        wire format.
        """
        heard = self.node.membership.recent_heartbeats(self.node.now)
        theirs = [heartbeat.heads[register.index].version for _, heartbeat in heard]
        held = [each for each in (register.version, *theirs) if each >= 0]
        return version <= statistics.median_high(held or [0]) + LEAP_MAX

    def state_reached(self, event: events.StateReached) -> None:
        """Starts from a whole state that was loaded from a peer or from our own disk."""
        node = self.node
        register = node.registers[event.fragment]
        assert register.pursuit and event.record is None
        is_own = register.pursuit.source == node.me
        adopts = register.pursuit.catch_up.is_revert
        reason = OUTVOTED if adopts else REPLACED
        node.ledger.lose_carried(register.index, event.version if is_own else -1, reason)
        register.chain = Chain(event.version, event.state_digest)
        register.newest_seen = event.version
        register.pursuit = None
        register.failures = 0
        if register.distrusted:
            register.distrusted = False
            register.mended_at = node.now
        what = "takes another member's state of" if adopts else "starts in"
        node.note(f"fragment {register.index}: {what} round {event.version}")
        hand_over(node, register)
