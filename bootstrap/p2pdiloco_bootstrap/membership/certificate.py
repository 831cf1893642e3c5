"""Membership certificates: Ed25519 signature chains from owner to peer.

    the owner signs    a grant:             membership, the invite's public key, expiry
    the invite signs   a credential:        membership, the joiner's peer id
    a member signs     a countersignature:  membership, that credential, the time of admission

A certificate is public. Only the peer that it names can use it, since libp2p's handshake proves a
peer's id. The countersignature lets a membership outlive the invite. It counts only if its signer,
the *sponsor*, is a member, so each certificate is chained to the sponsor's, up to one that the
owner has countersigned. This file checks signatures, and `gate.py` adds expiry and revocation.
"""

import enum
from dataclasses import dataclass
from typing import Annotated, NamedTuple

import msgpack
from pydantic import Field, TypeAdapter

from p2pdiloco.errors import PeerError
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.signed.credentials import (
    NEVER,
    Credential,
    Grant,
    Signature,
    Time,
    credential_bytes,
    grant_bytes,
    is_signed,
    signed_bytes,
)
from p2pdiloco_bootstrap.membership.identity import Identity, verify, verify_with_key

LINKS_MAX = 8
"""The longest chain.

A chain grows only while newcomers cannot reach the bootstrap peer, which shortens it to two links.
"""

CERTIFICATE_BYTES_MAX = 3072
"""The largest packed certificate. A link has 340 bytes, so the longest chain fits."""


class Refusal(enum.Enum):
    """The reason why a peer is not served."""

    MISSING = "no certificate"
    MALFORMED = "a malformed certificate"
    OTHER_MEMBERSHIP = "a certificate for another run"
    COPIED = "the certificate of another peer"
    FORGED = "a certificate with a false signature"
    EXPIRED = "an expired invite"
    REVOKED_INVITE = "a revoked invite"
    REVOKED = "a revoked member"
    OLDER = "an older version of p2pdiloco"
    NEWER = "a newer version of p2pdiloco"
    OTHER_RUN = "a member that does not hold this run's spec"


class CertificateError(PeerError):
    """A certificate is not valid, for the reason in `refusal`."""

    def __init__(self, refusal: Refusal) -> None:
        super().__init__(refusal.value)
        self.refusal = refusal


class Countersignature(NamedTuple):
    """A sponsor's statement that it admitted the holder at this time."""

    admitted_at: Time
    signature: Signature


class ChainLink(NamedTuple):
    """One peer's credential in a chain."""

    credential: Credential
    countersignature: Countersignature | None = None
    """The signature of the next link's peer, or of the owner in the last link."""


@dataclass(frozen=True, slots=True)
class Certificate:
    """A chain of links from the holder, who comes first, towards the owner.

    Only a chain of one link may lack its countersignature.
    """

    membership_id: Annotated[str, Field(max_length=64, alias="run_id")]
    """It is packed under the key `run_id`."""
    links: Annotated[tuple[ChainLink, ...], Field(min_length=1, max_length=LINKS_MAX)]

    @property
    def credential(self) -> Credential:
        return self.links[0].credential

    @property
    def invite(self) -> str:
        """The invite's public key, in hex."""
        return self.credential.grant.invite

    @property
    def admitted_at(self) -> int | None:
        countersignature = self.links[0].countersignature
        return countersignature.admitted_at if countersignature else None

    def pack(self) -> bytes:
        return bytes(msgpack.packb(_CERTIFICATE.dump_python(self, by_alias=True)))

    def countersign(self, sponsor: Identity, admitted_at: int) -> Countersignature:
        signed = _admission_bytes(self.membership_id, self.credential, admitted_at)
        return Countersignature(admitted_at, sponsor.sign(signed))

    def extended(self, countersignature: Countersignature, sponsor: Certificate) -> Certificate:
        """Returns this certificate with the countersignature, chained to its sponsor's."""
        return Certificate(
            self.membership_id, (ChainLink(self.credential, countersignature), *sponsor.links)
        )


_CERTIFICATE = TypeAdapter(Certificate)


def make_grant(owner: Identity, membership_id: str, invite: str, expires_at: int) -> Grant:
    return Grant(invite, expires_at, owner.sign(grant_bytes(membership_id, invite, expires_at)))


def make_certificate(membership_id: str, grant: Grant, invite: Identity, peer: str) -> Certificate:
    """Returns a newcomer's certificate, which nobody has countersigned yet."""
    signature = invite.sign(credential_bytes(membership_id, peer, grant))
    return Certificate(membership_id, (ChainLink(Credential(PeerId(peer), grant, signature)),))


def bootstrap_peer_certificate(owner: Identity, membership_id: str, peer: str) -> Certificate:
    """Returns the bootstrap peer's certificate, in which the owner is both invite and sponsor."""
    own = make_certificate(
        membership_id, make_grant(owner, membership_id, owner.public_key, NEVER), owner, peer
    )
    return Certificate(membership_id, (ChainLink(own.credential, own.countersign(owner, 0)),))


def unpack_certificate(data: bytes) -> Certificate:
    """Parses a certificate without checking its signatures. Raises CertificateError if
    malformed."""
    if len(data) > CERTIFICATE_BYTES_MAX:
        raise CertificateError(Refusal.MALFORMED)
    try:
        return _CERTIFICATE.validate_python(msgpack.unpackb(data))
    except (ValueError, TypeError, msgpack.UnpackException) as error:
        raise CertificateError(Refusal.MALFORMED) from error


def check_certificate(certificate: Certificate, membership_id: str, owner: str, peer: str) -> None:
    """Raises CertificateError unless the certificate is `peer`'s, of this membership, and genuine.

    `owner` is the owner's public key in hex.
    """
    if certificate.membership_id != membership_id:
        raise CertificateError(Refusal.OTHER_MEMBERSHIP)
    if certificate.credential.peer != peer:
        raise CertificateError(Refusal.COPIED)
    links = certificate.links
    if not all(is_signed(link.credential, membership_id, owner, verify_with_key) for link in links):
        raise CertificateError(Refusal.FORGED)
    if len(links) == 1 and certificate.admitted_at is None:
        return
    sponsors = [*(link.credential.peer for link in links[1:]), None]
    for link, sponsor in zip(links, sponsors, strict=True):
        if not _is_countersigned(link, membership_id, owner, sponsor):
            raise CertificateError(Refusal.FORGED)


def _is_countersigned(link: ChainLink, membership_id: str, owner: str, sponsor: str | None) -> bool:
    """Whether `sponsor`, or the owner if that is None, signed the link before its invite
    expired."""
    if link.countersignature is None:
        return False
    admitted_at, signature = link.countersignature
    if admitted_at >= link.credential.grant.expires_at:
        return False
    signed = _admission_bytes(membership_id, link.credential, admitted_at)
    if sponsor is None:
        return verify_with_key(owner, signed, signature)
    return verify(sponsor, signed, signature)


def _admission_bytes(membership_id: str, credential: Credential, admitted_at: int) -> bytes:
    return signed_bytes(
        "admission", membership_id, credential.peer, credential.signature, admitted_at
    )
