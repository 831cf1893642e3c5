"""Decides when a node replaces its state by another member's.

Gossip leaves each member with a state of its own. At the end of the run each member finishes its
round, and all then adopt the same model. They prefer the one that the bootstrap peer has sealed,
then one that is confirmed, and then the one with the most rounds. Until the end, a node without a
learner copies some member's state from time to time.
"""

from collections.abc import Sequence

from p2pdiloco.protocol.ending import rank_of
from p2pdiloco.protocol.events import SnapshotInfo
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.register import FragmentProgress
from p2pdiloco.protocol.state import UNBELIEVED_AFTER, CoreState
from p2pdiloco.protocol.state_fetcher import StateFetcher
from p2pdiloco.protocol.wire import Head, Heartbeat

FOLLOW_ROUNDS = 32
"""An observer copies a member's state once it is this many rounds behind. These copies add a
quarter to the traffic of one member's Mix1."""
SPARSE_FOLLOW_ROUNDS = 256
"""The same for adaptive rounds with sparse differences, which are smaller and more frequent."""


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
        ours = (node.is_confirmed, rank_of(node.heads), node.heads)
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
        elif node.is_agreed:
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
        if not node.may_follow(peer):
            return False
        return node.unhelpful.count(peer) < UNBELIEVED_AFTER or node.may_ask(peer)
