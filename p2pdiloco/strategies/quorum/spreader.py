"""Finds a peer whose uplink is fast enough to spread every merge to all members."""

from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.state import CoreState

ROOM_PER_COPY = 3.0
"""A spreader needs this multiple of the synchronizer's uplink for each copy that it serves.

Members fill their uplinks with contributions, and a period's merges are about three times as large.
"""
COPIES_MAX = 128
"""The most copies that a spreader serves: half of the requests that a peer takes at once."""


def spreader_for(node: CoreState, uplink: float) -> PeerId | None:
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
        and node.cooled_down(member.peer)
        and node.failed_spreaders.over(node.member_of(member.peer), node.now)
    ]
    num_copies = len(alive) - 1
    able = [
        (node.config.is_robust and node.invite_of(peer) == node.config.owner, mb_s, peer)
        for mb_s, peer in [(node.uplink_mb_s, node.me), *offers]
        if 1e6 * mb_s >= ROOM_PER_COPY * num_copies * uplink
    ]
    if not able or not 0 < num_copies <= COPIES_MAX:
        return None
    _, _, spreader = max(able)
    return spreader
