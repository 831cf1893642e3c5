"""Ties a node's key to the invite that it has joined with.

    the owner signs    a grant:        run, the invite's public key, expiry
    the invite signs   a credential:   run, the joiner's peer id

Both are public, and anybody can check them. Expiry and revocation are left to the gate.
"""

from collections.abc import Callable
from typing import Annotated, NamedTuple

import msgpack
from pydantic import Field

from p2pdiloco.protocol.ids import PeerText
from p2pdiloco.protocol.orders import InviteKey

NEVER = 2**36 - 1
"""The expiry of the grants for the owner's own nodes, and of no others; in the year 4147."""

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
        """Whether it is the bootstrap peer's, or that of the node which `train` runs beside it."""
        return self.grant.expires_at == NEVER


def is_signed(credential: Credential, run_id: str, owner: str, verify: VerifyWithKey) -> bool:
    """Whether the owner, a public key in hex, has granted the invite that has signed it."""
    peer, grant, signature = credential
    granted = grant_bytes(run_id, grant.invite, grant.expires_at)
    return verify(owner, granted, grant.signature) and verify(
        grant.invite, credential_bytes(run_id, peer, grant), signature
    )


def grant_bytes(run_id: str, invite: str, expires_at: int) -> bytes:
    return signed_bytes("grant", run_id, invite, expires_at)


def credential_bytes(run_id: str, peer: str, grant: Grant) -> bytes:
    return signed_bytes("credential", run_id, peer, grant.invite, grant.expires_at)


def signed_bytes(domain: str, *fields: object) -> bytes:
    """Returns the bytes to sign. The domain makes a signature invalid for any other purpose."""
    return f"p2pdiloco {domain}\0".encode() + bytes(msgpack.packb(fields))
