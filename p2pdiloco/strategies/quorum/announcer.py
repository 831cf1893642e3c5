"""Spreads a merge to all members, so that the synchronizer has to upload only a few copies.

A member fetches the payload from the first node that announces the record to it. The way in which
announcements travel therefore decides who serves whom:

    spreader   a peer with a fast uplink serves all; the synchronizer serves those that it misses
    stream     members pass the bytes down a tree as they arrive; see `stream_tree.py`
    gossip     in a swarm too large for a tree, every holder announces to a few random members
"""

from dataclasses import dataclass

from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.signed.lineage import Record
from p2pdiloco.protocol.wire import Committed, Heartbeat
from p2pdiloco.strategies.quorum import stream_tree
from p2pdiloco.strategies.quorum.spreader import spreader_for
from p2pdiloco.strategies.quorum.state import QuorumState

SPREAD_S = 3.0
"""A spreader gets this long to pass a merge on, plus the time of three uploads of the merge.

Three are allowed for because the synchronizer's uplink carries other payloads too.
"""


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
    """Tells other members about the merges that this node has made or received.

    Merges go through a spreader if there is one. Otherwise they go down the tree that their
    synchronizer has planned, while they arrive.
    """

    def __init__(self, node: QuorumState):
        self.node = node
        self._handovers: dict[int, _Handover] = {}
        self._routed: dict[int, Committed] = {}
        """For each fragment, the last announcement that came with a route."""
        self._waiting: dict[int, Committed] = {}
        """For each fragment, a streamed merge that we pass on only once we have fetched it."""

    def committed(self, sender: PeerId, message: Committed) -> None:
        """Passes a streamed merge on, or remembers our part in a merge that has a spreader."""
        is_request = message.route == "pass_on" and sender == message.record.synchronizer
        if message.route == "stream":
            self._pass_down(message)
        elif is_request or message.route == "passed_on":
            self._routed[message.record.fragment] = message

    def announce(self, record: Record, source: PeerId) -> None:
        """Tells others of a merge that we have made, or have just applied from `source`."""
        node = self.node
        waiting = self._waiting.pop(record.fragment, None)
        if waiting:
            self._pass_down(waiting)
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
        others = {member.peer for member in node.membership.alive(node.now)} - {spreader}
        if stream_tree.uses_trees(node):
            tree = stream_tree.plan_spreading(node, spreader)
            stream_tree.tell_children(node, record, tree)
        else:
            node.send(spreader, Committed(record, route="pass_on"))
        wait_s = SPREAD_S + node.membership.lag_s
        due_at = node.now + wait_s + 3 * record.payload_bytes / node.uplink_of(node.me)
        self._handovers[record.fragment] = _Handover(record, spreader, due_at, others)

    def _broadcast(self, record: Record, source: PeerId) -> None:
        """Announces a merge that has no spreader."""
        node = self.node
        if not stream_tree.uses_trees(node):
            for peer in node.membership.audience(node.now, node.rng):
                if peer not in (source, record.synchronizer):
                    node.send(peer, Committed(record))
        elif source == node.me:
            descendants = stream_tree.plan_descendants(node, record, self._bytes_of(record))
            stream_tree.tell_children(node, record, descendants)

    def _bytes_of(self, record: Record) -> int:
        """Returns the merge's size.

        Benchmarks replace this, to treat a toy model as a large one.
        """
        return record.payload_bytes

    def _pass_down(self, message: Committed) -> None:
        """Tells our children of a merge once, as soon as we are streaming it or hold it."""
        record = message.record
        register = self.node.registers[record.fragment]
        routed = self._routed.get(record.fragment)
        if routed and routed.record == record:
            return
        catch_up = register.pursuit.catch_up if register.pursuit else None
        is_arriving = catch_up and catch_up.stream_s and catch_up.records == (record,)
        if is_arriving or (register.chain and register.chain.head == record):
            self._routed[record.fragment] = message
            stream_tree.tell_children(self.node, record, message.descendants)
        else:
            self._waiting[record.fragment] = message
