"""Labels a member in the messages and lists that the owner sees."""

from p2pdiloco.display import printable, short_id
from p2pdiloco.protocol.names import shown_name
from p2pdiloco_daemon.owner.bootstrap_peer.files.owner_files import DEFAULT_INVITE


def label_of(peer: str, invite_name: str, own_name: str) -> str:
    """Returns a member's label: its short id, with the name of its invite or its own name.

    Only an invite's name comes before the id, because the name that a member gives itself is
    unverified.
    """
    short = short_id(peer)
    own = shown_name(peer, own_name)
    if invite_name not in ("", DEFAULT_INVITE):
        return f"{printable(invite_name)} ({short})"
    return short if own == short else f"{short} (calls itself {own})"
