"""Invites: one line of text that lets a stranger find and check a run.

`p2pdiloco:` + base64url(msgpack [body, signature] + checksum). The body names the membership,
addresses of peers to start from, the owner's public key and an expiry; the owner signs it. The
checksum adds nothing to security: it tells "damaged on the way" (copy it again) from "not made by
this owner".

The body also holds a private key and the owner's signed grant for that key. From these a joiner
makes the certificate that it shows to peers (see `certificate`), so peers never see the invite.

The body may name the relays at which the run's tunnels meet, the person that the invite is for, a
few members as `contacts`, and the owner's `rendezvous`. Unknown keys are ignored.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import msgpack

from p2pdiloco.errors import OutdatedError, UserError
from p2pdiloco.protocol.names import valid_name
from p2pdiloco.protocol.signed.credentials import NEVER, Grant
from p2pdiloco_bootstrap.membership import tokens
from p2pdiloco_bootstrap.membership.certificate import Certificate, make_certificate, make_grant
from p2pdiloco_bootstrap.membership.identity import Identity, public_key_of, verify_with_key
from p2pdiloco_bootstrap.membership.relay_urls import known_relay_names
from p2pdiloco_bootstrap.membership.rendezvous import Rendezvous, valid_rendezvous

CONTACTS_MAX = 3
"""The most contacts in an invite. Each makes it 75 characters longer, or more with addresses."""

ADDRESSES_PER_CONTACT = 2

CONTACT_ADDRESS_BYTES_MAX = 100
"""Longer addresses are left out, so that a member cannot make invites too long to paste."""

PREFIX = "p2pdiloco:"

INVITE_LENGTH_MAX = 8192
"""The longest invite, in characters. An invite with 16 bootstrap addresses has about 2,500."""

BOOTSTRAPS_MAX = 16
"""The most addresses in an invite: enough for several peers with a LAN and a public address."""

_VERSION = 2
_OTHER_VERSION = "this invite was made by another version of p2pdiloco"
_SIGNED_PREFIX = b"p2pdiloco invite\0"
"""The prefix of the signed bytes, so that the signature is valid for nothing but an invite."""


class Contact(NamedTuple):
    """A member through which a newcomer can find the others, if it cannot reach the owner."""

    peer: str
    addresses: tuple[str, ...] = ()
    """Its multiaddrs without `/p2p/PEER`. A tunnel needs none, since it is dialed by peer id."""


def valid_contacts(listed: object) -> tuple[Contact, ...]:
    """Returns the well-formed contacts in a list, cut to the limits of an invite."""
    contacts = []
    for each in listed if isinstance(listed, list) else ():
        match each:
            case [str(peer), [*addresses]] if public_key_of(peer):
                usable = tuple(filter(_is_usable_address, addresses))
                contacts.append(Contact(peer, usable[:ADDRESSES_PER_CONTACT]))
    return tuple(contacts[:CONTACTS_MAX])


@dataclass(frozen=True, slots=True, kw_only=True)
class Invite:
    """The contents of a verified invite."""

    membership_id: str
    owner: str
    """The owner's public key, 64 hex digits; the run spec must be signed with it."""
    bootstraps: tuple[str, ...]
    """The multiaddrs of the peers to start from, each ending in `/p2p/PEER`."""
    expires_at: int
    """The time of expiry, in seconds since 1970."""
    grant: Grant
    """The owner's signature for the invite's key."""
    secret: bytes = field(repr=False)
    """The invite's private key, with which a joiner signs its own credential."""
    relays: tuple[str, ...] = ()
    """The relays at which the run's tunnels meet; see `relay_urls`."""
    invitee: str | None = None
    """The name that a joining node takes, unless its user chooses another."""
    contacts: tuple[Contact, ...] = ()
    rendezvous: Rendezvous | None = None
    """Where the invitee asks for later runs. Only an invite for one person has it."""

    def certificate_for(self, peer: str) -> Certificate:
        """Returns a newcomer's certificate for `peer`."""
        return make_certificate(
            self.membership_id, self.grant, Identity.from_secret(self.secret), peer
        )

    def require_unexpired(self, now: float) -> None:
        if self.expires_at <= now:
            raise UserError(
                f"this invite expired {_in_words(now - self.expires_at)} ago; ask the run's owner "
                "for a new one (if that cannot be, check this machine's clock)"
            )


def make_invite(
    owner: Identity,
    membership_id: str,
    bootstraps: Sequence[str],
    expires_at: float,
    key: Identity,
    relays: Sequence[str] = (),
    invitee: str | None = None,
    contacts: Sequence[Contact] = (),
    rendezvous: Rendezvous | None = None,
) -> str:
    """Returns an invite to a membership, signed by its owner.

    `key` is the invite's own key pair. Its private half is written into the invite.
    """
    if not 1 <= len(bootstraps) <= BOOTSTRAPS_MAX:
        raise ValueError(f"an invite names 1 to {BOOTSTRAPS_MAX} addresses, got {len(bootstraps)}")
    grant = make_grant(owner, membership_id, key.public_key, int(expires_at))
    fields = {
        "version": _VERSION,
        "run": membership_id,
        "owner": bytes.fromhex(owner.public_key),
        "bootstraps": list(bootstraps),
        "expires": int(expires_at),
        "secret": key.secret,
        "grant": grant.signature,
    }
    if relays:
        fields["relays"] = list(relays)
    if invitee:
        fields["invitee"] = invitee
    if contacts:
        fields["contacts"] = list(contacts)
    if rendezvous:
        fields["rendezvous"] = rendezvous
    body = msgpack.packb(fields)
    packed = msgpack.packb([body, owner.sign(_SIGNED_PREFIX + body)])
    return PREFIX + tokens.encode(packed)


def parse_invite(text: str, now: float) -> Invite:
    """Reads an invite like `read_invite`, and checks its expiry. `now` is in seconds since 1970."""
    invite = read_invite(text)
    invite.require_unexpired(now)
    return invite


def read_invite(text: str) -> Invite:
    """Reads the invite in `text`, and checks its form, checksum and signature, but not its expiry.

    Raises UserError if a check fails.
    """
    match unpack_or_none(tokens.content_of(find_invite(text).removeprefix(PREFIX))):
        case [bytes(body), bytes(signature)]:
            invite = _invite_of(body)
        case _:
            raise _from_another_version("is not a pair of body and signature")
    if not verify_with_key(invite.owner, _SIGNED_PREFIX + body, signature):
        raise UserError(
            "this invite is not signed by the owner it names: somebody changed it; "
            "do not use it, ask the run's owner for a new one"
        )
    return invite


def find_invite(text: str) -> str:
    """Returns the one undamaged invite in pasted text, in its original form, or raises UserError.

    Chat and mail programs wrap, quote and decorate text. An invite encodes its own length and has a
    checksum, so we can safely drop everything around it, and everything inside it that is not
    base64.
    """
    # Each candidate is the text that follows one occurrence of the prefix.
    _, *candidates = tokens.INVITE_MENTION.split(tokens.plain(text))
    if not candidates and "p2pdiloco-relay:" in text:
        raise UserError(
            "this is a relay's ticket, not an invite; it is for the run's owner: "
            "p2pdiloco bootstrap FILE --relay TICKET"
        )
    if not candidates:
        raise UserError(
            f"an invite starts with {PREFIX!r}, got {text.strip()[:20]!r}; copy the whole line "
            "that the run's owner sent"
        )
    length = sum(map(len, text.split()))
    if length > INVITE_LENGTH_MAX:
        raise UserError(
            f"an invite has at most {INVITE_LENGTH_MAX} characters, got {length}; copy only the "
            "one line"
        )
    found = set(filter(None, map(tokens.undamaged_start, candidates)))
    if len(found) > 1:
        raise UserError(f"this text holds {len(found)} different invites; copy only one of them")
    if not found:
        raise _damaged()
    return PREFIX + found.pop()


def unpack_or_none(buffer: object) -> Any:
    """Decodes untrusted msgpack bytes. Returns None for anything else."""
    try:
        return msgpack.unpackb(buffer) if isinstance(buffer, bytes) else None
    except ValueError, msgpack.UnpackException:
        return None


def _is_usable_address(address: object) -> bool:
    if not (isinstance(address, str) and address.isascii() and address.isprintable()):
        return False
    return len(address) <= CONTACT_ADDRESS_BYTES_MAX


def _invite_of(body: bytes) -> Invite:
    match unpack_or_none(body):
        case {"version": int(version)} if version < _VERSION:
            raise UserError(
                f"{_OTHER_VERSION}: it has version {version}, this program reads {_VERSION}; ask "
                "the run's owner to update, and for a new invite"
            )
        case {"version": int(version)} if version > _VERSION:
            raise _from_another_version(f"has version {version}, this program reads {_VERSION}")
        case {
            "run": str(membership_id),
            "owner": bytes(owner),
            "bootstraps": [*bootstraps],
            "expires": int(expires_at),
            "secret": bytes(secret),
            "grant": bytes(signature),
            **rest,
        } if (
            1 <= len(bootstraps) <= BOOTSTRAPS_MAX
            and 0 <= expires_at <= NEVER
            # The lengths are those of Ed25519 keys and signatures.
            and (len(owner), len(secret), len(signature)) == (32, 32, 64)
        ):
            return Invite(
                membership_id=membership_id,
                owner=owner.hex(),
                bootstraps=tuple(str(address) for address in bootstraps),
                expires_at=expires_at,
                grant=Grant(Identity.from_secret(secret).public_key, expires_at, signature),
                secret=secret,
                relays=known_relay_names(rest.get("relays")),
                invitee=valid_name(rest.get("invitee")),
                contacts=valid_contacts(rest.get("contacts")),
                rendezvous=valid_rendezvous(rest.get("rendezvous")),
            )
    raise _from_another_version("lacks fields that this program needs")


def _damaged() -> UserError:
    return UserError(
        "this invite was damaged on the way: a character is missing, added or changed; copy the "
        "whole line again, or ask for it in another way (mail, file)"
    )


def _from_another_version(problem: str) -> OutdatedError:
    return OutdatedError(
        f"{_OTHER_VERSION}: it {problem}; "
        "update p2pdiloco here, or ask the run's owner to update and invite again"
    )


def _in_words(seconds: float) -> str:
    for unit, size in (("days", 86400), ("hours", 3600), ("minutes", 60)):
        if seconds >= 2 * size:
            return f"{seconds / size:.0f} {unit}"
    return f"{seconds:.0f} seconds"
