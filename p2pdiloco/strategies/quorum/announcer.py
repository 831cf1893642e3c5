"""Spreads a merge to all members, so that the synchronizer has to upload only a few copies.

A member fetches the payload from the first node that announces the record to it. The way in which
announcements travel therefore decides who serves whom:

    spreader   a peer with a fast uplink serves all; the synchronizer serves those that it misses
    stream     members pass the bytes down a tree as they arrive; see `stream_tree.py`
    gossip     in a swarm too large for a tree, every holder announces to a few random members

Runs from before the rules of 0.6 do not stream. With up to nine nodes, they use one of these:

    direct     the synchronizer announces to all members at once
    tree       if direct copies would queue on the synchronizer's uplink, every holder announces
               to one member at a time, so the number of holders doubles with each copy
"""

import hashlib
from dataclasses import dataclass

from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.lineage import Record
from p2pdiloco.protocol.membership import weight
from p2pdiloco.protocol.wire import Committed, Heartbeat
from p2pdiloco.strategies.quorum import stream_tree
from p2pdiloco.strategies.quorum.spreader import spreader_for
from p2pdiloco.strategies.quorum.state import QuorumState

TREE_THRESHOLD_S = 0.25
"""A merge whose upload takes longer than this goes down a tree. A smaller one is sent directly."""
DIRECT_RECEIVERS = 4
"""Above this many receivers, the threshold for a tree broadcast falls in proportion."""
COPY_WAIT_MAX_S = 8.0
"""The longest wait between two announcements, in case an uplink was measured wrongly."""
SPREAD_S = 3.0
"""A spreader gets this long to pass a merge on, plus the time of three uploads of the merge.

Three are allowed for because the synchronizer's uplink carries other payloads too.
"""


@dataclass(slots=True)
class _TreeBroadcast:
    """Our part in a tree broadcast. The last of `pending_peers` is told at `next_at`."""

    record: Record
    pending_peers: list[PeerId]
    next_at: float


@dataclass(slots=True)
class _Handover:
    """A merge of ours that `spreader` should have passed on by `due_at`."""

    record: Record
    spreader: PeerId
    due_at: float
    unconfirmed: set[PeerId]
    """The members that have not shown yet that they hold the merge."""
    has_spread: bool = False
    """Whether some member other than the spreader has received the merge."""


class Announcer:
    """Tells other members about the merges that this node has made or received."""

    def __init__(self, node: QuorumState):
        self.node = node
        self._trees: dict[int, _TreeBroadcast] = {}
        self._handovers: dict[int, _Handover] = {}
        self._routed: dict[int, Committed] = {}
        """For each fragment, the last announcement that came with a route."""
        self._waiting: dict[int, Committed] = {}
        """For each fragment, a streamed merge that we pass on only once we have fetched it."""

    @property
    def deadline(self) -> float | None:
        return min((each.next_at for each in self._trees.values()), default=None)

    def committed(self, sender: PeerId, message: Committed) -> None:
        """Remembers the route of an announced merge, which is followed once the merge is applied.

        The announcement of a streamed merge is passed on without waiting for that.
        """
        if message.route == "stream":
            self._pass_down(message)
            return
        is_allowed = message.route == "passed_on" or sender == message.record.synchronizer
        if message.route and is_allowed and self.node.config.features.saves_bandwidth:
            self._routed[message.record.fragment] = message

    def _pass_down(self, message: Committed) -> None:
        """Tells our children of a merge once, as soon as we are streaming it or hold it."""
        record = message.record
        register = self.node.registers[record.fragment]
        routed = self._routed.get(record.fragment)
        if not self.node.config.features.streams_merges or (routed and routed.record == record):
            return
        catch_up = register.pursuit.catch_up if register.pursuit else None
        is_arriving = catch_up and catch_up.stream_s and catch_up.records == (record,)
        if is_arriving or (register.chain and register.chain.head == record):
            self._routed[record.fragment] = message
            stream_tree.tell_children(self.node, record, message.descendants)
        else:
            self._waiting[record.fragment] = message

    def announce(self, record: Record, source: PeerId) -> None:
        """Tells others of a merge that we have made, or have just applied from `source`."""
        waiting = self._waiting.pop(record.fragment, None)
        if waiting:
            self._pass_down(waiting)
        node = self.node
        routed = self._routed.get(record.fragment)
        spreader = spreader_for(node, node.uplink_of(node.me)) if source == node.me else None
        if spreader:
            self._hand_over(record, spreader)
        elif routed is None or routed.record != record:
            self._broadcast(record, source)
        elif routed.route == "pass_on":
            for member in node.membership.alive(node.now):
                if member.peer != record.synchronizer:
                    node.send(member.peer, Committed(record, route="passed_on"))

    def heartbeat(self, sender: PeerId, heartbeat: Heartbeat) -> None:
        """Announces a merge directly to a member that the spreader should have reached by now."""
        node = self.node
        for fragment, each in self._handovers.items():
            if sender not in each.unconfirmed:
                continue
            if heartbeat.heads[fragment].version >= each.record.version:
                each.unconfirmed.remove(sender)
                each.has_spread |= node.member_of(sender) != node.member_of(each.spreader)
            elif node.now > each.due_at:
                each.unconfirmed.remove(sender)
                node.send(sender, Committed(each.record))
                if not each.has_spread and heartbeat.ready:
                    node.failed_spreaders.begin(node.member_of(each.spreader), node.now)

    def _hand_over(self, record: Record, spreader: PeerId) -> None:
        """Asks the spreader to pass our merge on, and starts watching whether it does."""
        node = self.node
        node.send(spreader, Committed(record, route="pass_on"))
        others = {member.peer for member in node.membership.alive(node.now)} - {spreader}
        wait_s = SPREAD_S + node.membership.lag_s
        due_at = node.now + wait_s + 3 * record.payload_bytes / node.uplink_of(node.me)
        self._handovers[record.fragment] = _Handover(record, spreader, due_at, others)

    def _broadcast(self, record: Record, source: PeerId) -> None:
        """Announces a merge that has no spreader, in the way that suits the swarm."""
        node = self.node
        if stream_tree.uses_trees(node):
            if source == node.me:
                descendants = stream_tree.plan_descendants(node, record, self._bytes_of(record))
                stream_tree.tell_children(node, record, descendants)
            return
        is_small = node.membership.tells_all(node.now)
        if is_small and self._copy_s(record, record.synchronizer) > self._tree_threshold_s():
            self._start_tree(record, source)
        elif not is_small or source == node.me:  # gossip, or direct
            for peer in self._receivers(record, source):
                node.send(peer, Committed(record))

    def _receivers(self, record: Record, source: PeerId) -> list[PeerId]:
        audience = self.node.membership.audience(self.node.now, self.node.rng)
        return [peer for peer in audience if peer not in (source, record.synchronizer)]

    def _start_tree(self, record: Record, source: PeerId) -> None:
        node = self.node
        pending = [peer for peer in self._receivers(record, source) if node.is_alive(peer)]
        # The synchronizer begins with the fastest member, and other holders with the slowest.
        pending.sort(key=lambda peer: (node.uplink_of(peer), peer), reverse=source != node.me)
        if node.config.features.tree_broadcast:
            children = [peer for peer in self._children(record) if peer in pending]
            pending = [peer for peer in pending if peer not in children] + children[::-1]
        if pending:
            self._trees[record.fragment] = _TreeBroadcast(record, pending, node.now)

    def _tree_threshold_s(self) -> float:
        node = self.node
        if not node.config.features.tree_broadcast:
            return TREE_THRESHOLD_S
        return TREE_THRESHOLD_S / max(1.0, len(node.membership.alive(node.now)) / DIRECT_RECEIVERS)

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

    def poll(self) -> None:
        """Announces to each tree's next peer, once the previous one has had time to download."""
        node = self.node
        for fragment, tree in list(self._trees.items()):
            while tree.pending_peers and node.now >= tree.next_at:
                node.send(tree.pending_peers.pop(), Committed(tree.record))
                tree.next_at = node.now + self._copy_s(tree.record, node.me)
            if not tree.pending_peers:
                del self._trees[fragment]

    def _copy_s(self, record: Record, sender: PeerId) -> float:
        """Returns the sender's time to upload one copy of the merge; 0 if that is unknown."""
        uplink = self.node.uplink_of(sender) if self.node.config.adaptive else 0.0
        return min(self._bytes_of(record) / uplink, COPY_WAIT_MAX_S) if uplink else 0.0

    def _bytes_of(self, record: Record) -> int:
        """Returns the merge's size.

        Benchmarks replace this, to treat a toy model as a large one.
        """
        return record.payload_bytes
