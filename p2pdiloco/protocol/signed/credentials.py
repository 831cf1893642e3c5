"""Ties a node's key to the invite with which it joined.

    the owner signs    a grant:        membership, the invite's public key, expiry
    the invite signs   a credential:   membership, the joiner's peer id

They name the membership, so they hold in each of its runs. Both are public, and anybody can check
their signatures. Expiry and revocation are checked by the gate, which admits peers before their
requests reach the core.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Annotated, NamedTuple

import msgpack
from pydantic import Field

from p2pdiloco.protocol.ids import PeerId, PeerText
from p2pdiloco.protocol.signed.orders import InviteKey, OrderLog

NEVER = 2**36 - 1
"""An expiry in the year 4147. Only the grant for the owner's node has it."""

Time = Annotated[int, Field(ge=0, le=NEVER)]
"""Seconds since 1970."""
Signature = Annotated[bytes, Field(min_length=64, max_length=64)]
VerifyWithKey = Callable[[str, bytes, bytes], bool]
"""Takes a public key in hex, the data and the signature."""


class Grant(NamedTuple):
    """The owner's permission for whoever holds the private half of `invite` to join."""

    invite: InviteKey
    expires_at: Time
    signature: Signature


class Credential(NamedTuple):
    """Ties a peer id to an invite."""

    peer: PeerText
    grant: Grant
    signature: Signature

    @property
    def invite(self) -> str:
        return self.grant.invite

    @property
    def is_owners(self) -> bool:
        """Whether this belongs to the owner's node."""
        return self.grant.expires_at == NEVER


def is_signed(
    credential: Credential, membership_id: str, owner: str, verify: VerifyWithKey
) -> bool:
    """Returns whether the owner has signed the grant, and the invite has signed the credential.

    `owner` is the owner's public key in hex.
    """
    peer, grant, signature = credential
    granted = grant_bytes(membership_id, grant.invite, grant.expires_at)
    if not verify(owner, granted, grant.signature):
        return False
    return verify(grant.invite, credential_bytes(membership_id, peer, grant), signature)


def supersedes(new: Credential, known: Credential, orders: OrderLog) -> bool:
    """Returns whether peers that know a key's credential accept `new` in its place.

    A key keeps its invite until the owner revokes that invite, or the key shows one that expires
    later. A key therefore cannot switch back and forth, and all nodes end up with the same invite
    for it.
    """
    if orders.revocation_of(known.peer, known.invite):
        return True
    return new.grant.expires_at > known.grant.expires_at


def grant_bytes(membership_id: str, invite: str, expires_at: int) -> bytes:
    return signed_bytes("grant", membership_id, invite, expires_at)


def credential_bytes(membership_id: str, peer: str, grant: Grant) -> bytes:
    return signed_bytes("credential", membership_id, peer, grant.invite, grant.expires_at)


def signed_bytes(domain: str, *fields: object) -> bytes:
    """Returns the bytes to sign. The domain makes a signature invalid for any other purpose."""
    return f"p2pdiloco {domain}\0".encode() + bytes(msgpack.packb(fields))


@dataclass
class Keyring:
    """Says which invite each known key belongs to. `trust/invites.py` maintains it.

    A run that is not robust records no credentials, so there every key counts by itself.
    """

    me: PeerId
    own_credential: Credential | None
    credentials: dict[PeerId, Credential] = field(default_factory=dict)
    """The credentials of the other keys."""
    has_several_invites: bool = False
    """Whether two invites were ever seen that may train. Until then every key counts."""

    def credential_of(self, peer: PeerId) -> Credential | None:
        """Returns the peer's credential, if it has shown one."""
        return self.own_credential if peer == self.me else self.credentials.get(peer)

    def invite_of(self, peer: PeerId) -> str:
        """Returns the invite that a key belongs to, or the key itself if it has no credential."""
        credential = self.credential_of(peer)
        return credential.invite if credential else peer

    def member_of(self, peer: PeerId) -> PeerId:
        """Returns the name under which a key is counted as a member.

        All keys of another invite count as one member. Each key of our own invite counts
        separately, so that nodes which share an invite can tell each other apart.
        """
        credential = self.credentials.get(peer) if self.has_several_invites else None
        if credential is None or credential.invite == self.invite_of(self.me):
            return peer
        return PeerId(credential.invite)

    def count_members(self, peers: Iterable[PeerId]) -> int:
        return len(set(map(self.member_of, peers)))
