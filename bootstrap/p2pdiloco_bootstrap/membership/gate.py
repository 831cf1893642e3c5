"""Admission control for the peers of a members-only run.

`libp2p/handshake.py` carries its messages. Two peers each send a `Hello` with their certificate,
and a `Verdict` on the other's. A certificate is verified once; expiry and revocation are looked at
again for every request.
"""

import time
from collections import Counter, OrderedDict
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from itertools import accumulate
from typing import Annotated, TypeVar

import msgpack
from pydantic import Field, TypeAdapter

from p2pdiloco.display import short_id
from p2pdiloco.errors import PeerError
from p2pdiloco.protocol.credentials import Credential
from p2pdiloco.protocol.ids import Count, Sentence
from p2pdiloco.protocol.membership import MEMBERS_MAX
from p2pdiloco.protocol.orders import ORDERS_MAX, Order, OrderLog
from p2pdiloco_bootstrap.membership.certificate import (
    CERTIFICATE_BYTES_MAX,
    LINKS_MAX,
    Certificate,
    CertificateError,
    ChainLink,
    Countersignature,
    Refusal,
    check_certificate,
    unpack_certificate,
)
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_bootstrap.membership.visits import Visits

HELLO_BYTES_MAX = CERTIFICATE_BYTES_MAX + 128
ORDERS_BYTES_MAX = 128 * 1024
"""The most bytes of missing orders in a verdict: some hundred usual orders. Heartbeats bring the
rest."""
VERDICT_BYTES_MAX = ORDERS_BYTES_MAX + 1024

CERTIFICATES_KEPT = 2 * MEMBERS_MAX
"""A member whose certificate was dropped is just asked for it again."""
STRANGERS_COUNTED = 256
"""Refusals are counted by peer for members and for this many others."""

_UNSPONSORED = LINKS_MAX + 1

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Hello:
    certificate: bytes
    orders: tuple[Count, Count]
    """The length and checksum of the sender's log."""


@dataclass(frozen=True, slots=True)
class Verdict:
    """The answer to a `Hello`. A member gets the orders that it lacks, so that even a node that is
    still fetching files knows who is revoked. A revoked peer gets the one order that says so."""

    refusal: Sentence | None = None
    countersignature: Countersignature | None = None
    orders: Annotated[tuple[Order, ...], Field(max_length=ORDERS_MAX)] = ()


HELLO, VERDICT = TypeAdapter(Hello), TypeAdapter(Verdict)


def pack(kind: TypeAdapter[T], message: T) -> bytes:
    return bytes(msgpack.packb(kind.dump_python(message)))


def unpack(kind: TypeAdapter[T], data: bytes) -> T:
    try:
        return kind.validate_python(msgpack.unpackb(data))
    except (ValueError, TypeError, msgpack.UnpackException) as error:
        raise PeerError(f"not a message of admission: {type(error).__name__}") from error


class Gate:
    """Admits or refuses peers. `certificate` is our own, and `owner` a public key in hex. It
    outlives a restart of p2pd."""

    def __init__(
        self,
        identity: Identity,
        owner: str,
        certificate: Certificate,
        orders: OrderLog,
        clock: Callable[[], float] = time.time,
    ) -> None:
        self.certificate = certificate
        self.certificates: OrderedDict[str, Certificate] = OrderedDict()
        """The verified certificates of the peers that were admitted, even if revoked since."""
        self.refusals: Counter[str] = Counter()
        """The requests that were refused, by reason."""
        self.refusals_by_peer: Counter[str] = Counter()
        self.complaint: str | None = None
        """Why a member refused us in the last handshake, if it did."""
        self.on_orders: Callable[[Sequence[Order]], None] = self._add_orders
        """Callback for received orders, which are unverified. The log's owner overrides it."""
        self.visits = Visits(self._judge_visitor, clock)
        self._identity, self._owner, self._orders, self._clock = identity, owner, orders, clock
        self._verified = lru_cache(CERTIFICATES_KEPT)(self._verify)

    def admits(self, peer: str) -> bool:
        """Whether the peer has shown a certificate that is valid now."""
        certificate = self.certificates.get(peer)
        return certificate is not None and self.refusal_of(certificate) is None

    def credential_of(self, peer: str) -> Credential | None:
        certificate = self.certificates.get(peer)
        return certificate.credential if certificate else None

    def refusal_of(self, certificate: Certificate) -> Refusal | None:
        """Says why a verified certificate is not valid now."""
        peer, grant, _ = certificate.credential
        if self._orders.revocation_of(peer):
            return Refusal.REVOKED
        if self._orders.revocation_of(peer, grant.invite):
            return Refusal.REVOKED_INVITE
        if grant.expires_at <= self._clock() and self._chain_length(certificate) == _UNSPONSORED:
            return Refusal.EXPIRED
        return None

    def count(self, peer: str, refusal: Refusal) -> None:
        """Counts a refused request."""
        self.refusals[refusal.value] += 1
        by_peer = self.refusals_by_peer
        room = STRANGERS_COUNTED + (CERTIFICATES_KEPT if peer in self.certificates else 0)
        if peer in by_peer or len(by_peer) < room:
            by_peer[peer] += 1

    def would_sponsor_us(self, peer: str) -> bool:
        """Whether a handshake with this member would improve our certificate."""
        theirs = self.certificates.get(peer)
        return theirs is not None and self._improves(theirs, self.certificate)

    # ---------------------------------------------------------------- DHT records

    def record_proof(self) -> bytes:
        """Returns our credential alone, for which a DHT record has room."""
        return Certificate(
            self.certificate.run_id, (ChainLink(self.certificate.credential),)
        ).pack()

    def accepts_record(self, peer: str, proof: object) -> bool:
        """Whether a record is of a peer that was invited and is not revoked."""
        if not isinstance(proof, bytes):
            return False
        try:
            return not self._orders.revocation_of(peer, self._verified(peer, proof).invite)
        except CertificateError:
            return False

    # ---------------------------------------------------------------- the handshake

    def hello(self) -> Hello:
        return Hello(self.certificate.pack(), (len(self._orders.orders), self._orders.checksum))

    def judge(self, peer: str, hello: Hello) -> tuple[Refusal | None, Verdict]:
        """Admits the authenticated `peer`, or says why not. Returns the answer to it as well."""
        try:
            certificate = self._verified(peer, hello.certificate)
        except CertificateError as error:
            return error.refusal, Verdict(error.refusal.value)
        if refusal := self.refusal_of(certificate):
            order = self._orders.revocation_of(peer, certificate.invite)
            return refusal, Verdict(refusal.value, orders=(order,) if order else ())
        self.certificates[peer] = certificate
        self.certificates.move_to_end(peer)
        if len(self.certificates) > CERTIFICATES_KEPT:
            self.certificates.popitem(last=False)
        return None, Verdict(None, self._countersign(certificate), self._missing(*hello.orders))

    def take_verdict(self, peer: str, verdict: Verdict) -> None:
        """Takes the answer of a member that we have just admitted."""
        self.complaint = (
            verdict.refusal and f"{short_id(peer)} refuses this node: {verdict.refusal}"
        )
        if verdict.orders:
            self.on_orders(verdict.orders)
        if verdict.countersignature and self.would_sponsor_us(peer):
            offered = self.certificate.extended(verdict.countersignature, self.certificates[peer])
            with suppress(CertificateError):
                self.certificate = self._verified(self._identity.peer_id, offered.pack())

    def _judge_visitor(self, peer: str, packed: bytes) -> Refusal | None:
        try:
            return self.refusal_of(self._verified(peer, packed))
        except CertificateError as error:
            return error.refusal

    def _verify(self, peer: str, packed: bytes) -> Certificate:
        certificate = unpack_certificate(packed)
        check_certificate(certificate, self.certificate.run_id, self._owner, peer)
        return certificate

    def _chain_length(self, certificate: Certificate) -> int:
        """Returns a chain's length. A chain with a revoked sponsor, who could backdate an
        admission, counts as unsponsored."""
        sponsors = (link.credential for link in certificate.links[1:])
        is_broken = any(self._orders.revocation_of(s.peer, s.grant.invite) for s in sponsors)
        is_whole = certificate.admitted_at is not None and not is_broken
        return len(certificate.links) if is_whole else _UNSPONSORED

    def _improves(self, sponsor: Certificate, holder: Certificate) -> bool:
        is_shorter = self._chain_length(sponsor) + 1 < self._chain_length(holder)
        return is_shorter and self.refusal_of(sponsor) is None

    def _countersign(self, certificate: Certificate) -> Countersignature | None:
        if not self._improves(self.certificate, certificate):
            return None
        return certificate.countersign(
            self._identity, certificate.admitted_at or int(self._clock())
        )

    def _missing(self, length: int, checksum: int) -> tuple[Order, ...]:
        missing = self._orders.after(length, checksum)
        if missing is None:
            missing = self._orders.orders if length <= len(self._orders.orders) else ()
        sizes = accumulate(len(order.pack()) for order in missing)
        return tuple(o for o, size in zip(missing, sizes, strict=True) if size <= ORDERS_BYTES_MAX)

    def _add_orders(self, orders: Sequence[Order]) -> None:
        with suppress(PeerError):  # a false order counts as little as one that was never sent
            for order in orders:
                self._orders.add(order)
