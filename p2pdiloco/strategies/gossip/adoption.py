"""Decides when a node of a gossip run takes another member's state, and fetches that.

A node needs such a state when it joins, and when its own is damaged. Until the end, a node without
a learner, called an *observer*, also copies some member's state from time to time.

Gossip leaves each member with a state of its own. At the end of the run each member finishes its
round, and all then adopt the same model. They prefer the one that the bootstrap peer has sealed,
then one that two nodes have confirmed to each other, and then the one with the most rounds.
"""

import statistics
from collections.abc import Sequence

from p2pdiloco.protocol import events
from p2pdiloco.protocol.actions import CatchUp
from p2pdiloco.protocol.ending import is_agreed, is_confirmed, rank_of
from p2pdiloco.protocol.events import SnapshotInfo
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.learning.learner import hand_over
from p2pdiloco.protocol.register import FragmentProgress, PendingCatchUp
from p2pdiloco.protocol.signed.lineage import Chain
from p2pdiloco.protocol.state import CoreState
from p2pdiloco.protocol.state_fetcher import (
    DONORS_MAX,
    UNBELIEVED_AFTER,
    StateFetcher,
    may_ask,
    may_follow,
)
from p2pdiloco.protocol.wire import Head, Heartbeat

LEAP_MAX = 1000
"""A node skips at most this many rounds at once, so that a member's false claim cannot make round
numbers overflow."""
REPLACED = "in a state that was damaged, before anybody else had it"
"""The ledger's reason for tokens that were lost when a damaged state was replaced."""
OUTVOTED = "in the last rounds, and the run ended with another member's model"
"""The ledger's reason for tokens that were lost when the final model was adopted."""

FOLLOW_ROUNDS = 32
"""An observer copies a member's state once it is this many rounds behind. These copies add a
quarter to the traffic of one member's Mix1."""
SPARSE_FOLLOW_ROUNDS = 256
"""The same for adaptive rounds with sparse differences, which are smaller and more frequent."""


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
            if head.version >= 0 and (register.chain is None or register.is_corrupt):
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
        adopts = register.chain is not None and not register.is_corrupt
        offered = self.adoption.wanted(register, event.snapshots) if adopts else event.snapshots
        if register.catch_up or offered is None:
            return
        genesis = node.config.genesis_digests[event.fragment]
        usable = [
            snapshot
            for snapshot in offered
            if (snapshot.version != 0 or snapshot.state_digest == genesis)
            and self._is_near(register, snapshot.version)
        ]
        if not usable:
            self.back_off(register, event.peer, "it offers no state")
            return
        snapshot = max(usable, key=lambda each: each.version)
        others = node.config.genesis_donors if snapshot.version == 0 else ()
        donors = [peer for peer in dict.fromkeys([event.peer, *others]) if peer != node.me]
        catch_up = CatchUp(event.fragment, snapshot, (), (), tuple(donors[:DONORS_MAX]), adopts)
        register.catch_up = PendingCatchUp(catch_up, (), event.peer)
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
        assert register.catch_up and event.record is None
        is_own = register.catch_up.source == node.me
        adopts = register.catch_up.action.is_revert
        reason = OUTVOTED if adopts else REPLACED
        # Tokens that only our old state had are lost. A state from our own disk still has those up
        # to its version, and a peer's has none.
        node.ledger.lose_carried(register.index, event.version if is_own else -1, reason)
        register.chain = Chain(event.version, event.state_digest)
        register.newest_seen = event.version
        register.catch_up = None
        register.failures = 0
        if register.is_corrupt:
            register.is_corrupt = False
            register.mended_at = node.now
        what = "takes another member's state of" if adopts else "starts in"
        node.note(f"fragment {register.index}: {what} round {event.version}")
        hand_over(node, register)


class Adoption:
    """Looks for a model that should replace this node's, and has `fetcher` ask for it."""

    def __init__(self, node: CoreState, fetcher: StateFetcher) -> None:
        self.node = node
        self._fetcher = fetcher
        self.is_open = False
        """Whether our last round is over, so that a better final model may replace ours."""

    def better_model(self) -> tuple[Sequence[Head], list[PeerId]] | None:
        """Returns the best final model and the members that hold it, or None to keep ours."""
        node = self.node
        offers = {
            member.peer: (heartbeat.is_confirmed, rank_of(heartbeat.heads), heartbeat.heads)
            for member, heartbeat in node.membership.recent_heartbeats(node.now)
            if heartbeat.is_drained and self._believes(member.peer)
        }
        ours = (is_confirmed(node), rank_of(node.heads), node.heads)
        best = max(offers.values(), default=ours)
        _, _, best_heads = best
        if best_heads == node.heads or (best < ours and not node.end.sealed_by):
            return None
        holders = [peer for peer, (_, _, heads) in offers.items() if heads == best_heads]
        return best_heads, holders

    def beat(self) -> None:
        """Asks for a better final model, once per heartbeat. When all members hold the same model,
        our tokens in it count as merged."""
        node = self.node
        better = self.better_model() if self.is_open else None
        if better:
            heads, holders = better
            for register, ours, theirs in zip(node.registers, node.heads, heads, strict=True):
                if ours != theirs:
                    self._fetcher.ask(register, node.rng.choice(holders))
        elif is_agreed(node):
            for register in node.registers:
                node.ledger.share(register.index, register.version)

    def heartbeat(self, sender: PeerId, heartbeat: Heartbeat) -> None:
        """On an observer, asks the sender for each fragment whose copy is too old."""
        if not self._follows_members:
            return
        plan = self.node.plan
        lag_rounds = SPARSE_FOLLOW_ROUNDS if plan and plan.density else FOLLOW_ROUNDS
        for register, head in zip(self.node.registers, heartbeat.heads, strict=True):
            if head.version >= register.version + lag_rounds:
                self._fetcher.ask(register, sender)

    def wanted(
        self, register: FragmentProgress, offered: Sequence[SnapshotInfo]
    ) -> list[SnapshotInfo] | None:
        """Returns the offered snapshots that may replace our valid state, or None if we are not
        looking for another state."""
        better = self.better_model() if self.is_open else None
        if better:
            heads, _ = better
            head = heads[register.index]
            return [
                snapshot
                for snapshot in offered
                if snapshot.version == head.version and snapshot.state_digest == head.digest
            ]
        if self._follows_members:
            return [snapshot for snapshot in offered if snapshot.version > register.version]
        return None

    @property
    def _follows_members(self) -> bool:
        """Whether this node is an observer of a run that is still training."""
        return not (self.node.has_learner or self.node.is_ending)

    def _believes(self, peer: PeerId) -> bool:
        """Whether the peer's offer counts. If it has often failed to deliver, the offer counts only
        while we may ask it again."""
        node = self.node
        if not may_follow(node, peer):
            return False
        return node.failed_donors.count(peer) < UNBELIEVED_AFTER or may_ask(node, peer)
