"""Learns which invite each key belongs to, in a run that counts its members by invite.

The shell checks the credentials, in certificates and in DHT records. Hearsay carries none.
"""

from collections.abc import Iterable

from p2pdiloco.protocol.credentials import Credential
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.membership import MEMBERS_MAX
from p2pdiloco.protocol.state import CoreState

CREDENTIALS_MAX = 2 * MEMBERS_MAX
"""Beyond this many, those of keys that are no longer in the view are dropped."""


def admits(node: CoreState, sender: PeerId, credential: Credential | None) -> bool:
    """Takes the credential that came with a message. Returns whether the sender's invite is known,
    or need not be.

    A key keeps its invite until the owner revokes that, or grants one that lasts longer. So it
    cannot go back and forth, and all nodes end with the same.
    """
    if not node.config.by_invite:
        return True
    known = node.credentials.get(sender)
    if credential and credential != known and credential.peer == sender:
        is_void = known and node.orders and node.orders.revocation_of(sender, known.invite)
        if not known or is_void or credential.grant.expires_at > known.grant.expires_at:
            _keep(node, credential)
    if sender not in node.credentials:
        node.refuse("a message without a credential")
    return sender in node.credentials


def discovered(node: CoreState, credentials: Iterable[Credential]) -> None:
    """A record may be older than what its key has shown us, so it changes no invite."""
    for credential in credentials if node.config.by_invite else ():
        if credential.peer != node.me and credential.peer not in node.credentials:
            _keep(node, credential)


def _keep(node: CoreState, credential: Credential) -> None:
    if len(node.credentials) >= CREDENTIALS_MAX:
        members = node.membership.members
        node.credentials = {p: each for p, each in node.credentials.items() if p in members}
    node.credentials[credential.peer] = credential
