"""Spreads merges without streaming: a member passes a merge on only once it has applied it.

Only runs with fixed rounds or with rules older than 0.6 use this.
"""

import hashlib
from dataclasses import dataclass

from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.membership import weight
from p2pdiloco.protocol.signed.lineage import Record
from p2pdiloco.protocol.wire import Committed
from p2pdiloco.strategies.quorum.announcer import Announcer
from p2pdiloco.strategies.quorum.state import QuorumState

TREE_THRESHOLD_S = 0.25
"""A merge whose upload takes longer than this goes down a tree. A smaller one is sent directly."""
DIRECT_RECEIVERS = 4
"""Above this many receivers, the threshold for a tree broadcast falls in proportion."""
COPY_WAIT_MAX_S = 8.0
"""The longest wait between two announcements, in case an uplink was measured wrongly."""


@dataclass(slots=True)
class _TreeBroadcast:
    """Our part in a tree broadcast. The last of `pending_peers` is told at `next_at`."""

    record: Record
    pending_peers: list[PeerId]
    next_at: float


class StoreAndForwardAnnouncer(Announcer):
    """Lets the synchronizer of up to nine nodes announce a merge to all of them at once.

    If those copies would queue on its uplink, every holder instead announces to one member at a
    time, so the number of holders doubles with each copy. Larger swarms gossip.
    """

    def __init__(self, node: QuorumState):
        super().__init__(node)
        self._trees: dict[int, _TreeBroadcast] = {}

    @property
    def deadline(self) -> float | None:
        return min((each.next_at for each in self._trees.values()), default=None)

    def poll(self) -> None:
        """Announces to each tree's next peer, once the previous one has had time to download."""
        node = self.node
        for fragment, tree in list(self._trees.items()):
            while tree.pending_peers and node.now >= tree.next_at:
                node.send(tree.pending_peers.pop(), Committed(tree.record))
                tree.next_at = node.now + self._copy_s(tree.record, node.me)
            if not tree.pending_peers:
                del self._trees[fragment]

    def _broadcast(self, record: Record, source: PeerId) -> None:
        node = self.node
        if not node.membership.tells_all(node.now):
            self._gossip(record, source)
        elif self._copy_s(record, record.synchronizer) > self._tree_threshold_s():
            pending = self._pending_peers(record, source)
            if pending:
                self._trees[record.fragment] = _TreeBroadcast(record, pending, node.now)
        elif source == node.me:
            self._gossip(record, source)  # In a swarm this small, that reaches every member.

    def _tree_threshold_s(self) -> float:
        return TREE_THRESHOLD_S

    def _pending_peers(self, record: Record, source: PeerId) -> list[PeerId]:
        """Returns the members to tell one at a time, beginning at the end of the list."""
        node = self.node
        alive = filter(node.is_alive, self._receivers(record, source))
        # The synchronizer begins with the fastest member, and other holders with the slowest.
        return sorted(alive, key=lambda p: (node.uplink_of(p), p), reverse=source != node.me)

    def _copy_s(self, record: Record, sender: PeerId) -> float:
        """Returns the sender's time to upload one copy of the merge; 0 if that is unknown."""
        uplink = self.node.uplink_of(sender) if self.node.config.adaptive else 0.0
        return min(self._bytes_of(record) / uplink, COPY_WAIT_MAX_S) if uplink else 0.0


class BinomialAnnouncer(StoreAndForwardAnnouncer):
    """Tells its children in a binomial tree first, as the rules of 0.4 and 0.5 do."""

    def _tree_threshold_s(self) -> float:
        num_receivers = len(self.node.membership.alive(self.node.now))
        return TREE_THRESHOLD_S / max(1.0, num_receivers / DIRECT_RECEIVERS)

    def _pending_peers(self, record: Record, source: PeerId) -> list[PeerId]:
        pending = super()._pending_peers(record, source)
        children = [peer for peer in self._children(record) if peer in pending]
        return [peer for peer in pending if peer not in children] + children[::-1]

    def _children(self, record: Record) -> list[PeerId]:
        """Returns our children in a binomial tree, so that no two holders tell the same member.

        Fast uplinks are near the root, and contributors get the merge before the other members.
        """
        node = self.node

        def rank(peer: PeerId) -> tuple[bool, float, bool, bytes]:
            mb_s = node.uplink_of(peer) / 1e6
            speed = weight(mb_s) if mb_s else 0.0
            tie_break = hashlib.sha256(f"{peer}/{record.digest}".encode()).digest()
            return peer != record.synchronizer, -speed, not record.tokens_of(peer), tie_break

        alive = (member.peer for member in node.membership.alive(node.now))
        order = sorted({record.synchronizer, node.me, *alive}, key=rank)
        place = order.index(node.me)
        places = (place + (1 << k) for k in range(place.bit_length(), len(order).bit_length()))
        return [order[each] for each in places if each < len(order)]
