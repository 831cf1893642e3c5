"""Decides which peers are admitted, and which of them are in our run.

Two peers each send a `Hello` with their certificate, and a `Verdict` on the other's.
`libp2p/transport/handshake.py` carries these messages. A certificate's signatures are verified
once, but expiry and revocation are checked again for every request.

An invite expires, but those who joined in time stay members. To prove that, a peer has its
certificate countersigned by a sponsor (see `certificate.py`). The chain of sponsors up to the owner
has a limited length, so in every handshake a member countersigns the other's certificate if that
makes its chain shorter.

Revocations are among the owner's orders. Every peer keeps a log of those, and a handshake passes on
those that the other peer lacks.

A membership can have one run after another, so a hello also names the run whose spec its sender
holds. Members that hold different specs, or none yet, are admitted, but share only the DHT, the
spec, probes and revocations.

A *visitor* holds an invite and only tests the connection, without a handshake; see `Visits`.

Peers of different protocols refuse each other. So that they can tell why, every protocol keeps the
keys of `Greeting`, the `refusal` of `Verdict`, and the limits of their sizes.
"""

import time
from collections import Counter, OrderedDict
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from itertools import accumulate
from typing import Annotated, NamedTuple

import msgpack
from aiohttp import web
from aiohttp.typedefs import Handler
from pydantic import Field, TypeAdapter

from p2pdiloco.display import short_id
from p2pdiloco.errors import PeerError
from p2pdiloco.installation import PYTHON_VERSION
from p2pdiloco.protocol.ids import Count, Sentence
from p2pdiloco.protocol.membership import MEMBERS_MAX
from p2pdiloco.protocol.signed.credentials import Credential
from p2pdiloco.protocol.signed.orders import ORDERS_MAX, Order, OrderLog
from p2pdiloco.protocol.wire import PROTOCOL_VERSION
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

HELLO_BYTES_MAX = CERTIFICATE_BYTES_MAX + 1024
ORDERS_BYTES_MAX = 128 * 1024
"""The most bytes of missing orders in a verdict, which is a few hundred usual orders.

Any further orders arrive through the heartbeats.
"""
VERDICT_BYTES_MAX = ORDERS_BYTES_MAX + 1024

CERTIFICATES_KEPT = 2 * MEMBERS_MAX
"""The most certificates that are kept. A member whose certificate was dropped is asked again."""
STRANGERS_COUNTED = 256
"""Refusals are counted by peer for members and for this many others."""

_UNSPONSORED = LINKS_MAX + 1
"""The chain length of a certificate without a valid sponsor.

It is longer than any real chain, so that comparing lengths prefers a sponsor to having none.
"""

TOO_OLD = (
    "its p2pdiloco is too old. Update it from where you got it, and start it again: "
    f"uv tool install SOURCE --reinstall-package p2pdiloco --python {PYTHON_VERSION} "
    "(with pipx or pip, see docs/how-to/upgrading.md)"
)
"""The verdict on a peer of an older protocol. It names no source, since a user must not install
what a peer suggests."""

VISIT_HEADER = "X-Visitor"
"""The header with the packed certificate in hex.

An empty one is refused, but the visitor can still read this peer's clock from the response.
"""
PATHS_WITHOUT_RUN = frozenset({"/v1/spec", "/v1/probe"})
"""The only paths for a visitor, and for a member that does not hold the run's spec."""
REFUSED = "members only; refused: "

VISIT_S = 45.0
"""A visitor may stay connected for this long after a request, which outlasts a failed dial-back."""
VISITORS_MAX = 32
"""The most visitors at once. Another ends the oldest visit, so one invite cannot hold many."""

_IS_VISIT = web.RequestKey("is_visit", bool)


class HeldRun(NamedTuple):
    """The run whose spec a peer holds."""

    id: Annotated[str, Field(max_length=64)]
    generation: Count


@dataclass(frozen=True, slots=True, kw_only=True)
class Greeting:
    """The part of a `Hello` that is the same in every protocol."""

    certificate: bytes
    protocol: Count = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class Hello(Greeting):
    """The first message of a handshake."""

    run: HeldRun | None
    orders: tuple[Count, Count]
    """The length and checksum of the sender's log of orders."""
    revocations: Count
    """The checksum of the revocations in that log."""


@dataclass(frozen=True, slots=True)
class Verdict:
    """The answer to a `Hello`.

    A member gets the orders that it lacks, so that even a node that is still fetching files knows
    who is revoked. A member of another run gets only revocations, and a revoked peer only its own.
    """

    refusal: Sentence | None = None
    countersignature: Countersignature | None = None
    orders: Annotated[tuple[Order, ...], Field(max_length=ORDERS_MAX)] = ()


GREETING = TypeAdapter(Greeting)
HELLO = TypeAdapter(Hello)
VERDICT = TypeAdapter(Verdict)


def pack[T](kind: TypeAdapter[T], message: T) -> bytes:
    return bytes(msgpack.packb(kind.dump_python(message)))


def unpack[T](kind: TypeAdapter[T], data: bytes) -> T:
    try:
        return kind.validate_python(msgpack.unpackb(data))
    except (ValueError, TypeError, msgpack.UnpackException) as error:
        raise PeerError(f"not a message of admission: {type(error).__name__}") from error


def unpack_hello(data: bytes) -> Greeting:
    """Returns the `Hello` of a peer of our protocol, and only the `Greeting` of any other."""
    greeting = unpack(GREETING, data)
    return unpack(HELLO, data) if greeting.protocol == PROTOCOL_VERSION else greeting


class Gate:
    """Admits or refuses peers. A gate outlives a restart of p2pd.

    `certificate` is our own, and `owner` is the owner's public key in hex.
    """

    def __init__(
        self,
        identity: Identity,
        owner: str,
        certificate: Certificate,
        orders: OrderLog,
        clock: Callable[[], float] = time.time,
    ) -> None:
        self.certificate = certificate
        self.run: HeldRun | None = None
        """The run whose spec we hold; see `hold`."""
        self.runs: dict[str, HeldRun | None] = {}
        """The run that each peer of our protocol has named in its last hello."""
        self.owners_protocol = PROTOCOL_VERSION
        """The protocol of the owner's peer that we have met last."""
        self.has_met_newer_protocol = False
        self.certificates: OrderedDict[str, Certificate] = OrderedDict()
        """The verified certificates of the peers that were admitted at some time.

        A peer stays listed when it is revoked. `admits` says whether it is a member now.
        """
        self.refusals: Counter[str] = Counter()
        """The number of refused requests, by reason."""
        self.refusals_by_peer: Counter[str] = Counter()
        self.refused_invites: dict[str, tuple[str, Refusal]] = {}
        """The last peer that was refused with each invite, and why, until that peer is admitted.

        Only invites that the owner has signed get here, so strangers cannot fill it.
        """
        self.complaint: str | None = None
        """Why a member refused us in the last handshake, if it did."""
        self.on_orders: Callable[[Sequence[Order]], None] = self._add_orders
        """Is called with the orders in a peer's verdict, and must verify their signatures.

        By default it adds them to the log, which does that. A running node replaces the callback,
        so that its core gets the orders.
        """
        self.visits = Visits(self._judge_visitor, clock)
        """Lets in peers that hold an invite and only test the connection, without joining."""
        self._identity = identity
        self._owner = owner
        self._orders = orders
        self._clock = clock
        self._verified = lru_cache(CERTIFICATES_KEPT)(self._verify)

    def hold(self, run: HeldRun) -> None:
        """Names this run in all further handshakes, and lets the log take its orders."""
        self.run = run
        self._orders.run_id = run.id

    def admits(self, peer: str) -> bool:
        """Whether the peer speaks our protocol, and has shown a certificate that is valid now."""
        return peer in self.runs and self.refusal_of(self.certificates[peer]) is None

    def shares_run(self, peer: str) -> bool:
        """Whether the peer is admitted, and holds the same spec as we do."""
        return self.admits(peer) and self.runs[peer] == self.run

    def credential_of(self, peer: str) -> Credential | None:
        certificate = self.certificates.get(peer)
        return certificate.credential if certificate else None

    def refusal_of(self, certificate: Certificate) -> Refusal | None:
        """Returns why a verified certificate is not valid now, or None if it is valid."""
        peer, grant, _ = certificate.credential
        # With an invite, `revocation_of` also finds a revoked peer, so that is ruled out first.
        if self._orders.revocation_of(peer):
            return Refusal.REVOKED
        if self._orders.revocation_of(peer, grant.invite):
            return Refusal.REVOKED_INVITE
        # An expired invite does not affect a peer whose sponsors attest that it joined in time.
        if grant.expires_at <= self._clock() and not self._is_sponsored(certificate):
            return Refusal.EXPIRED
        return None

    def count(self, peer: str, refusal: Refusal) -> None:
        self.refusals[refusal.value] += 1
        by_peer = self.refusals_by_peer
        # The table is bounded. A member may still enter it after strangers have filled their part.
        entries_max = STRANGERS_COUNTED
        if peer in self.certificates:
            entries_max += CERTIFICATES_KEPT
        if peer in by_peer or len(by_peer) < entries_max:
            by_peer[peer] += 1

    def would_sponsor_us(self, peer: str) -> bool:
        """Whether this member's countersignature would give us a shorter chain."""
        theirs = self.certificates.get(peer)
        return theirs is not None and self._improves(theirs, self.certificate)

    # ---------------------------------------------------------------- DHT records

    def record_proof(self) -> bytes:
        """Returns our certificate without its chain, which is small enough for a DHT record."""
        return Certificate(
            self.certificate.membership_id, (ChainLink(self.certificate.credential),)
        ).pack()

    def accepts_record(self, peer: str, proof: object) -> bool:
        """Whether the proof in a DHT record shows that its peer was invited and is not revoked."""
        if not isinstance(proof, bytes):
            return False
        try:
            return not self._orders.revocation_of(peer, self._verified(peer, proof).invite)
        except CertificateError:
            return False

    # ---------------------------------------------------------------- the handshake

    def hello(self) -> Hello:
        log = self._orders
        return Hello(
            certificate=self.certificate.pack(),
            protocol=PROTOCOL_VERSION,
            run=self.run,
            orders=(len(log.orders), log.checksum),
            revocations=log.revocations_checksum,
        )

    def judge(self, peer: str, hello: Greeting) -> tuple[Refusal | None, Verdict]:
        """Admits or refuses the authenticated `peer`. Returns any refusal, and the verdict to
        send."""
        try:
            certificate = self._verified(peer, hello.certificate)
        except CertificateError as error:
            return error.refusal, Verdict(error.refusal.value)
        refusal = self.refusal_of(certificate)
        if refusal:
            self.refused_invites[certificate.invite] = peer, refusal
            order = self._orders.revocation_of(peer, certificate.invite)
            return refusal, Verdict(refusal.value, orders=(order,) if order else ())
        if certificate.credential.is_owners:
            self.owners_protocol = hello.protocol
        if not isinstance(hello, Hello):
            return self._refuse_protocol(peer, certificate.invite, hello.protocol)
        last_refused_peer, _ = self.refused_invites.get(certificate.invite, ("", None))
        if last_refused_peer == peer:
            del self.refused_invites[certificate.invite]
        self.runs[peer] = hello.run
        self.certificates[peer] = certificate
        self.certificates.move_to_end(peer)
        if len(self.certificates) > CERTIFICATES_KEPT:
            dropped, _ = self.certificates.popitem(last=False)
            self.runs.pop(dropped, None)
        return None, Verdict(None, self._countersign(certificate), _fitting(self._missing(hello)))

    def take_verdict(self, peer: str, verdict: Verdict) -> None:
        """Handles the verdict on our own certificate, from a member that we have just admitted."""
        if verdict.refusal:
            self.complaint = f"{short_id(peer)} refuses this node: {verdict.refusal}"
        else:
            self.complaint = None
        if verdict.orders:
            self.on_orders(verdict.orders)
        if verdict.countersignature and self.would_sponsor_us(peer):
            offered = self.certificate.extended(verdict.countersignature, self.certificates[peer])
            with suppress(CertificateError):
                self.certificate = self._verified(self._identity.peer_id, offered.pack())

    def _refuse_protocol(self, peer: str, invite: str, protocol: int) -> tuple[Refusal, Verdict]:
        """Refuses a member that speaks another protocol."""
        is_newer = protocol > PROTOCOL_VERSION
        refusal = Refusal.NEWER if is_newer else Refusal.OLDER
        self.has_met_newer_protocol |= is_newer
        self.runs.pop(peer, None)
        self.refused_invites[invite] = peer, refusal
        return refusal, Verdict(refusal.value if is_newer else TOO_OLD)

    def _judge_visitor(self, peer: str, packed: bytes) -> Refusal | None:
        try:
            return self.refusal_of(self._verified(peer, packed))
        except CertificateError as error:
            return error.refusal

    def _verify(self, peer: str, packed: bytes) -> Certificate:
        certificate = unpack_certificate(packed)
        check_certificate(certificate, self.certificate.membership_id, self._owner, peer)
        return certificate

    def _is_sponsored(self, certificate: Certificate) -> bool:
        return self._chain_length(certificate) != _UNSPONSORED

    def _chain_length(self, certificate: Certificate) -> int:
        """Returns the length of a certificate's chain, or `_UNSPONSORED`.

        A chain with a revoked sponsor counts as unsponsored, since that sponsor could backdate an
        admission.
        """
        sponsors = (link.credential for link in certificate.links[1:])
        is_broken = any(self._orders.revocation_of(s.peer, s.grant.invite) for s in sponsors)
        is_whole = certificate.admitted_at is not None and not is_broken
        return len(certificate.links) if is_whole else _UNSPONSORED

    def _improves(self, sponsor: Certificate, holder: Certificate) -> bool:
        """Whether the sponsor is valid, and chaining to it would shorten the holder's chain."""
        is_shorter = self._chain_length(sponsor) + 1 < self._chain_length(holder)
        return is_shorter and self.refusal_of(sponsor) is None

    def _countersign(self, certificate: Certificate) -> Countersignature | None:
        """Countersigns the certificate if that would shorten its chain."""
        if not self._improves(self.certificate, certificate):
            return None
        return certificate.countersign(
            self._identity, certificate.admitted_at or int(self._clock())
        )

    def _missing(self, hello: Hello) -> Sequence[Order]:
        """Returns the orders that the sender lacks, and that hold in its run."""
        if hello.run != self.run:
            has_all = hello.revocations == self._orders.revocations_checksum
            # The newest come first, since no heartbeats bring those that do not fit.
            return () if has_all else [o for o in reversed(self._orders.orders) if o.is_revocation]
        length, checksum = hello.orders
        missing = self._orders.after(length, checksum)
        if missing is None:
            # The peer's log is not the start of ours. If it is longer, the peer is probably ahead
            # of us and needs nothing. Otherwise we cannot tell what it lacks, and send all we have.
            is_longer = length > len(self._orders.orders)
            missing = () if is_longer else self._orders.orders
        return missing

    def _add_orders(self, orders: Sequence[Order]) -> None:
        for order in orders:
            with suppress(PeerError):  # An order that is not signed for us is ignored.
                self._orders.add(order)


def forbidden(reason: str) -> web.Response:
    """Returns the response that refuses a request, and closes its connection."""
    response = web.Response(status=403, text=reason)
    response.force_close()
    return response


def is_visit(request: web.Request) -> bool:
    """Whether a gate has accepted the request's visitor. The header alone proves nothing."""
    return _IS_VISIT in request


class Visits:
    """Lets the holder of an invite test a connection without joining, as the doctor does.

    A visitor sends its certificate in a header of each request, in place of the handshake. It is
    neither countersigned nor listed as a member, and may only fetch the spec and send probes.
    `judge` takes the peer and its packed certificate, and returns any reason to refuse it.
    `peer in visits` says whether a visit is still going on.
    """

    def __init__(
        self, judge: Callable[[str, bytes], Refusal | None], clock: Callable[[], float]
    ) -> None:
        self._judge = judge
        self._clock = clock
        self._ends_at: OrderedDict[str, float] = OrderedDict()

    def __contains__(self, peer: str) -> bool:
        return self._clock() < self._ends_at.get(peer, float("-inf"))

    async def serve(self, peer: str, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Answers a request that has the `VISIT_HEADER`."""
        refusal = self._refusal(peer, request.headers[VISIT_HEADER])
        if refusal:
            return forbidden(f"{REFUSED}{refusal.value}")
        if request.path not in PATHS_WITHOUT_RUN:
            return forbidden("a visitor gets the spec and the probe only")
        self._ends_at[peer] = self._clock() + VISIT_S
        self._ends_at.move_to_end(peer)
        if len(self._ends_at) > VISITORS_MAX:
            self._ends_at.popitem(last=False)
        request[_IS_VISIT] = True
        return await handler(request)

    def _refusal(self, peer: str, header: str) -> Refusal | None:
        try:
            packed = bytes.fromhex(header)
        except ValueError:
            return Refusal.MALFORMED
        return self._judge(peer, packed) if packed else Refusal.MISSING


def _fitting(orders: Sequence[Order]) -> tuple[Order, ...]:
    """Returns as many of the orders as fit into a verdict."""
    sizes = accumulate(len(order.pack()) for order in orders)
    return tuple(o for o, size in zip(orders, sizes, strict=True) if size <= ORDERS_BYTES_MAX)
