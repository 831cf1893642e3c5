"""Tickets: one line of text with which an owner claims a relay for a run.

A relay may start before the run exists. Its ticket has addresses and a secret. The bootstrap peer
shows the secret and hands over an invite, by which the relay becomes a member of that run alone.
"""

import re
from dataclasses import dataclass, field
from hashlib import blake2b

import msgpack

from p2pdiloco.errors import UserError
from p2pdiloco_bootstrap.membership import tokens
from p2pdiloco_bootstrap.membership.identity import Identity, public_key_of
from p2pdiloco_bootstrap.membership.invite import BOOTSTRAPS_MAX, INVITE_LENGTH_MAX, unpack_or_none

PREFIX = "p2pdiloco-relay:"

CLAIM_PROTOCOL = "/p2pdiloco/relay-claim/1"
"""The request is msgpack [secret, invite]. The answer is the refusal in words, or nothing."""

_MENTION = re.compile(r"p2pdiloco\s*-\s*relay\s*(?::|%3A)", re.IGNORECASE)


@dataclass(frozen=True, slots=True)
class RelayTicket:
    """The contents of a ticket. `str` returns the line that people paste."""

    peer: str
    transports: tuple[str, ...]
    """The relay's multiaddrs, without its peer id."""
    secret: bytes = field(repr=False)

    @property
    def addresses(self) -> tuple[str, ...]:
        return tuple(f"{transport}/p2p/{self.peer}" for transport in self.transports)

    def __str__(self) -> str:
        return PREFIX + tokens.encode(msgpack.packb([self.peer, self.transports, self.secret]))


def secret_of(relay: Identity) -> bytes:
    """Derives the secret from the relay's key, so that a ticket outlives a restart."""
    return blake2b(relay.secret, digest_size=16, person=b"relay ticket").digest()


def read_ticket(text: str) -> RelayTicket:
    """Reads the ticket in pasted text. Raises UserError."""
    _, *candidates = _MENTION.split(tokens.plain(text[:INVITE_LENGTH_MAX]))
    if not candidates:
        got = "an invite" if tokens.mentions_invite(text) else repr(text.strip()[:40])
        raise UserError(
            f"expected the line starting with {PREFIX!r} that `p2pdiloco relay` prints on the "
            f"relay's machine, got {got}"
        )
    token = tokens.undamaged_start(candidates[0]) or ""
    match unpack_or_none(tokens.content_of(token)):
        case [str(peer), [*transports], bytes(secret)] if (
            public_key_of(peer) and 1 <= len(transports) <= BOOTSTRAPS_MAX
        ):
            return RelayTicket(peer, tuple(map(str, transports)), secret)
    raise UserError(
        "the relay's ticket was damaged on the way: a character is missing, added or changed; "
        "copy the whole line again"
    )
