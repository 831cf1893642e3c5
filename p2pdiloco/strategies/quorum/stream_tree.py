"""Places the members in the tree of a merge, and passes the merge's announcement down that tree.

The synchronizer plans the whole tree (`planning/broadcast.py`), so the members' views need not
agree. Each announcement lists the receiver's descendants. A member whose branch fails hears of the
merge from a heartbeat, and fetches it from any holder.
"""

import statistics
from collections.abc import Iterator, Mapping, Sequence

from p2pdiloco.planning.adaptive import UPLINK_ASSUMED, UPLINK_MIN
from p2pdiloco.planning.broadcast import HOP_S, TREE_NODES_MAX, fastest_tree
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.membership import Member
from p2pdiloco.protocol.signed.lineage import Record
from p2pdiloco.protocol.state import CoreState
from p2pdiloco.protocol.wire import Committed, Descendant

CLAIM_RATIO_MAX = 4.0
"""A claimed uplink counts up to this multiple of the median, so that a liar gets few children."""
ORDER_NOISE = 0.1
"""Uplinks that differ by less than this share change places at random, to share the load."""
OBSERVER_RANK = 0.75
"""An observer is ranked by this share of its uplink, as learners need the merge sooner."""
VERSIONS_BEHIND_MAX = 2
"""A member whose last heartbeat is more versions behind than this could not pass the merge on."""


def uses_trees(node: CoreState) -> bool:
    """Returns whether the swarm is small enough to stream its merges down a tree."""
    return len(node.membership.alive(node.now)) <= TREE_NODES_MAX


def has_failed_lately(node: CoreState, peer: PeerId) -> bool:
    """Returns whether the peer, or another key of its invite, has failed to pass a merge on."""
    return not node.failed_spreaders.over(node.member_of(peer), node.now)


def serving_uplink(node: CoreState, member: Member) -> float:
    """Returns the bytes per second with which a member can pass merges on; 0 if it should not."""
    heartbeat = member.heartbeat
    if heartbeat is None or heartbeat.is_checking or not node.may_ask(member.peer):
        return 0.0
    if has_failed_lately(node, member.peer):
        return 0.0
    if heartbeat.has_learner and not member.ready:
        return 0.0
    return 1e6 * member.uplink_mb_s or UPLINK_ASSUMED


def plan_spreading(node: CoreState, spreader: PeerId) -> list[Descendant]:
    """Returns the tree in which the spreader serves a merge of ours to all other nodes."""
    others = sorted(m.peer for m in node.membership.alive(node.now) if m.peer != spreader)
    children = {node.me: [spreader], spreader: others}
    return list(_descendants_of(node.me, children))


def plan_descendants(node: CoreState, record: Record, num_bytes: float) -> list[Descendant]:
    """Returns the tree for a merge that this node has made, in depth-first order."""
    members = node.membership.alive(node.now)
    own_uplink = max(UPLINK_MIN, 1e6 * node.uplink_mb_s or UPLINK_ASSUMED)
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


def tell_children(node: CoreState, record: Record, descendants: Sequence[Descendant]) -> None:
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
