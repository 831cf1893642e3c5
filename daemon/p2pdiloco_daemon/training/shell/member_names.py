"""Chooses the members' names that the shell saves, and validates them when they are read back.

Without them, a restarted node would know members only by id until their next heartbeat.
"""

from collections.abc import Mapping

from p2pdiloco.display import short_id
from p2pdiloco.node import Node
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.names import shown_name

NAMES_KEPT = 32
"""The most names that are saved. Only half as many addresses are saved (`PEERS_REMEMBERED`)."""


def with_heard_names(names: Mapping[PeerId, str], node: Node) -> dict[PeerId, str]:
    """Returns `names`, updated with the names of the members that were heard most recently.

    The result has at most `NAMES_KEPT` entries, and the most recently heard member comes last.
    """
    kept = dict(names)
    for member in reversed(node.read.last_heard(NAMES_KEPT)):
        kept.pop(member.peer, None)
        if member.name != short_id(member.peer):  # A member without a name goes by its short id.
            kept[member.peer] = member.name
    return dict(list(kept.items())[-NAMES_KEPT:])


def read_names(saved: object) -> dict[PeerId, str]:
    """Returns the valid names among those that were read from the node's saved state."""
    if not isinstance(saved, dict):
        return {}
    return {
        PeerId(peer): name
        for peer, name in saved.items()
        if isinstance(name, str) and shown_name(peer, name) == name
    }
