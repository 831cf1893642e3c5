"""Spreads a merge to all members, so that the synchronizer has to upload only a few copies.

A member fetches the payload from the first node that announces the record to it. The way in which
announcements travel therefore decides who serves whom:

    spreader   a peer with a fast uplink serves all; the synchronizer serves those that it misses
    stream     members pass the bytes down a tree as they arrive
    gossip     in a swarm too large for a tree, every holder announces to a few random members

The synchronizer plans the whole tree (`planning/broadcast.py`), so the members' views need not
agree. Each announcement lists the receiver's descendants. A member whose branch fails hears of the
merge from a heartbeat, and fetches it from any holder.
"""

import statistics
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from p2pdiloco.planning.adaptive import UPLINK_ASSUMED, UPLINK_MIN
from p2pdiloco.planning.broadcast import HOP_S, TREE_NODES_MAX, fastest_tree
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.membership import Member
from p2pdiloco.protocol.signed.lineage import Record
from p2pdiloco.protocol.state_fetcher import may_ask
from p2pdiloco.protocol.wire import Committed, Descendant, Heartbeat
from p2pdiloco.strategies.quorum.state import QuorumState

SPREAD_S = 3.0
"""A spreader gets this long to pass a merge on, plus the time of three uploads of the merge.

Three are allowed for because the synchronizer's uplink carries other payloads too.
"""

ROOM_PER_COPY = 3.0
"""A spreader needs this multiple of the synchronizer's uplink for each copy that it serves.

Members fill their uplinks with contributions, and a period's merges are about three times as large.
"""
COPIES_MAX = 128
"""The most copies that a spreader serves: half of the requests that a peer takes at once."""

CLAIM_RATIO_MAX = 4.0
"""A claimed uplink counts up to this multiple of the median, so that a liar gets few children."""
ORDER_NOISE = 0.1
"""Uplinks that differ by less than this share change places at random, to share the load."""
OBSERVER_RANK = 0.75
"""A node without a learner is ranked by this share of its uplink, as learners come first."""
VERSIONS_BEHIND_MAX = 2
"""A member whose last heartbeat is more versions behind than this could not pass the merge on."""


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
                spreader = node.keyring.member_of(each.spreader)
                each.has_spread |= node.keyring.member_of(sender) != spreader
            elif node.now > each.due_at:
                each.unconfirmed.remove(sender)
                node.send(sender, Committed(each.record))
                if not each.has_spread and heartbeat.ready:
                    node.failed_spreaders.begin(node.keyring.member_of(each.spreader), node.now)

    def _hand_over(self, record: Record, spreader: PeerId) -> None:
        """Asks the spreader to pass our merge on, and starts watching whether it does."""
        node = self.node
        others = {member.peer for member in node.membership.alive(node.now)} - {spreader}
        if uses_trees(node):
            tree = _plan_spreading(node, spreader)
            _tell_children(node, record, tree)
        else:
            node.send(spreader, Committed(record, route="pass_on"))
        wait_s = SPREAD_S + node.membership.lag_s
        due_at = node.now + wait_s + 3 * record.payload_bytes / node.uplink_of(node.me)
        self._handovers[record.fragment] = _Handover(record, spreader, due_at, others)

    def _broadcast(self, record: Record, source: PeerId) -> None:
        """Announces a merge that has no spreader."""
        node = self.node
        if not uses_trees(node):
            for peer in node.membership.audience(node.now, node.rng):
                if peer not in (source, record.synchronizer):
                    node.send(peer, Committed(record))
        elif source == node.me:
            descendants = _plan_descendants(node, record, self._bytes_of(record))
            _tell_children(node, record, descendants)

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
        catch_up = register.catch_up.action if register.catch_up else None
        is_arriving = catch_up and catch_up.stream_s and catch_up.records == (record,)
        if is_arriving or (register.chain and register.chain.head == record):
            self._routed[record.fragment] = message
            _tell_children(self.node, record, message.descendants)
        else:
            self._waiting[record.fragment] = message


def spreader_for(node: QuorumState, uplink: float) -> PeerId | None:
    """Returns the spreader for a synchronizer with `uplink` bytes per second, if there is one.

    The synchronizer then uploads each merge only once. The spreader may be this node.

    An uplink is only a claim. In a robust run, the bootstrap peer is therefore
    preferred, and all keys of a member that has failed as spreader are skipped.
    """
    members = node.membership.members
    if not uplink or len(members) > 2 * COPIES_MAX:
        return None
    alive = [member for member in members.values() if member.alive(node.now)]
    offers = [
        (member.uplink_mb_s, member.peer)
        for member in alive
        if (member.ready or (member.heartbeat and member.heartbeat.is_owner))
        and node.is_trusted(member.peer)
        and node.failed_spreaders.over(node.keyring.member_of(member.peer), node.now)
    ]
    num_copies = len(alive) - 1
    # The tuples sort the owner's node highest in a robust run, and then the fastest uplink.
    able = [
        (node.config.is_robust and node.keyring.invite_of(peer) == node.config.owner, mb_s, peer)
        for mb_s, peer in [(node.uplink_mb_s, node.me), *offers]
        if 1e6 * mb_s >= ROOM_PER_COPY * num_copies * uplink
    ]
    if not able or not 0 < num_copies <= COPIES_MAX:
        return None
    _, _, spreader = max(able)
    return spreader


def uses_trees(node: QuorumState) -> bool:
    """Returns whether the swarm is small enough to stream its merges down a tree."""
    return len(node.membership.alive(node.now)) <= TREE_NODES_MAX


def has_failed_lately(node: QuorumState, peer: PeerId) -> bool:
    """Returns whether the peer, or another key of its invite, has failed to pass a merge on."""
    return not node.failed_spreaders.over(node.keyring.member_of(peer), node.now)


def serving_uplink(node: QuorumState, member: Member) -> float:
    """Returns the bytes per second with which a member can pass merges on; 0 if it should not."""
    heartbeat = member.heartbeat
    if heartbeat is None or heartbeat.is_checking or not may_ask(node, member.peer):
        return 0.0
    if has_failed_lately(node, member.peer):
        return 0.0
    if heartbeat.has_learner and not member.ready:
        return 0.0
    return 1e6 * member.uplink_mb_s or UPLINK_ASSUMED


def _plan_spreading(node: QuorumState, spreader: PeerId) -> list[Descendant]:
    """Returns the tree in which the spreader serves a merge of ours to all other nodes."""
    others = sorted(m.peer for m in node.membership.alive(node.now) if m.peer != spreader)
    children = {node.me: [spreader], spreader: others}
    return list(_descendants_of(node.me, children))


def _plan_descendants(node: QuorumState, record: Record, num_bytes: float) -> list[Descendant]:
    """Returns the tree for a merge that this node has made, in depth-first order."""
    members = node.membership.alive(node.now)
    own_uplink = max(UPLINK_MIN, node.uplink_of(node.me) or UPLINK_ASSUMED)
    claims = {m.peer: serving_uplink(node, m) if _is_current(m, record) else 0.0 for m in members}
    most = CLAIM_RATIO_MAX * statistics.median_low([own_uplink, *filter(None, claims.values())])
    believed = {peer: min(claim, most) for peer, claim in claims.items()}

    def rank(member: Member) -> float:
        noise = 1 + ORDER_NOISE * node.rng.random()
        return believed[member.peer] * noise * (1.0 if member.ready else OBSERVER_RANK)

    receivers = [member.peer for member in sorted(members, key=rank, reverse=True)]
    uplinks = [own_uplink, *(believed[peer] for peer in receivers)]
    record_bytes = len(record.signed_part)
    hop_s = max(HOP_S, node.membership.round_trip_s) + record_bytes / own_uplink
    tree = fastest_tree(uplinks, num_bytes + record_bytes, hop_s)
    peers = [node.me, *receivers]
    children = {peer: [peers[child] for child in tree[place]] for place, peer in enumerate(peers)}
    return list(_descendants_of(node.me, children))


def _tell_children(node: QuorumState, record: Record, descendants: Sequence[Descendant]) -> None:
    """Announces the merge to our children, and adopts the children of any that we cannot reach."""
    told = {node.me}
    place = 0
    while place < len(descendants):
        child = descendants[place]
        place += 1
        if child.peer not in told and node.is_alive(child.peer):
            below = tuple(descendants[place : place + child.num_descendants])
            node.send(child.peer, Committed(record, route="stream", descendants=below))
            told.add(child.peer)
            place += len(below)


def _descendants_of(
    peer: PeerId, children: Mapping[PeerId, Sequence[PeerId]]
) -> Iterator[Descendant]:
    for child in children.get(peer, ()):
        below = list(_descendants_of(child, children))
        yield Descendant(child, len(below))
        yield from below


def _is_current(member: Member, record: Record) -> bool:
    """Returns whether the member is recent enough to apply the merge and pass it on."""
    if record.tokens_of(member.peer):
        return True
    version = member.heartbeat.heads[record.fragment].version if member.heartbeat else -1
    return version >= max(0, record.version - VERSIONS_BEHIND_MAX)
