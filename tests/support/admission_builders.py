"""An owner who makes invites, gates and orders for tests of admission."""

import time
from collections.abc import Callable
from dataclasses import dataclass, field

from p2pdiloco.protocol.signed.orders import Order, OrderLog, Revocation
from p2pdiloco_bootstrap.membership.certificate import (
    Certificate,
    Refusal,
    bootstrap_peer_certificate,
    make_certificate,
    make_grant,
)
from p2pdiloco_bootstrap.membership.gate import HELLO, VERDICT, Gate, pack, unpack, unpack_hello
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_daemon.storage.order_file import empty_log

DAY_S = 86400


@dataclass
class Owner:
    membership_id: str = "ab" * 16
    key: Identity = field(default_factory=Identity.generate)
    clock: Callable[[], float] = time.time

    def __post_init__(self) -> None:
        self.log = self.empty_log()

    def empty_log(self) -> OrderLog:
        return empty_log(self.membership_id, self.key.public_key, self.membership_id)

    def certificate(
        self, peer: str, invite: Identity | None = None, lifetime_s: int = DAY_S
    ) -> Certificate:
        invite, expires_at = invite or Identity.generate(), int(self.clock()) + lifetime_s
        grant = make_grant(self.key, self.membership_id, invite.public_key, expires_at)
        return make_certificate(self.membership_id, grant, invite, peer)

    def gate(self, identity: Identity, certificate: Certificate | None = None) -> Gate:
        certificate = certificate or self.certificate(identity.peer_id)
        return Gate(identity, self.key.public_key, certificate, self.empty_log(), self.clock)

    def bootstrap_peer(self, identity: Identity) -> Gate:
        """Its gate reads the owner's own log."""
        certificate = bootstrap_peer_certificate(self.key, self.membership_id, identity.peer_id)
        return Gate(identity, self.key.public_key, certificate, self.log, self.clock)

    def revoke(self, body: Revocation) -> Order:
        return self.log.issue(body, self.clock(), self.key.sign)


def peer_of(gate: Gate) -> str:
    return gate.certificate.credential.peer


def meet(judge: Gate, caller: Gate) -> Refusal | None:
    """Makes a whole handshake, and returns what `judge` makes of `caller`."""
    sides = ((judge, caller), (caller, judge))
    judged = [a.judge(peer_of(b), unpack_hello(pack(HELLO, b.hello()))) for a, b in sides]
    for (a, b), (refusal, _), (_, verdict) in zip(sides, judged, judged[::-1], strict=True):
        if refusal is None:
            a.take_verdict(peer_of(b), unpack(VERDICT, pack(VERDICT, verdict)))
    return judged[0][0]
