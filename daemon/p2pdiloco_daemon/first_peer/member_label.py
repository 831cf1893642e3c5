"""Names a member for the owner."""

from p2pdiloco.display import printable, short_id
from p2pdiloco.protocol.names import shown_name
from p2pdiloco_daemon.first_peer.owner_files import DEFAULT_INVITE


def label_of(peer: str, invite_name: str, own_name: str) -> str:
    """Returns a member's label. Only an invite's name precedes the id: its own is unverified."""
    short, own = short_id(peer), shown_name(peer, own_name)
    if invite_name not in ("", DEFAULT_INVITE):
        return f"{printable(invite_name)} ({short})"
    return short if own == short else f"{short} (calls itself {own})"
