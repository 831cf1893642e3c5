"""The owner's orders, which form a signed and numbered log that every member passes on.

The owner controls a run with orders after signing its spec. An order revokes members or invites,
amends the learning rates or the run's length, rolls the model back, starts the run, finishes it, or
lists its members. `OrderLog` verifies orders, and answers which of them are in force.
`order_gossip.py` spreads them.

Each order has its own signature, and the log is simply the sorted set of all orders. If an owner
restores a backup and uses a number twice, both orders count, and every node sorts them alike.

A revocation is signed for the membership, and so holds in all of its runs. Every other order is
signed for one run. A log may therefore begin with the revocations of earlier runs, whose numbers
have gaps, and an order's number says nothing about its place in the log.
"""

import hashlib
from bisect import insort
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Annotated, Literal, NamedTuple

import msgpack
from pydantic import Field, TypeAdapter

from p2pdiloco.errors import PeerError
from p2pdiloco.protocol.ids import Count, Digest, PeerId, PeerText

ORDERS_MAX = 4096
"""The most orders in one run."""
ORDER_BYTES_MAX = 60 * 1024
"""The largest order, which fits one message."""
KEPT_MAX = 4096
"""The most members that the revocation of an invite can exempt."""
REVOKED_MAX = 64
"""The most members, or invites, that one order names."""
TARGETS_MAX = 400
"""The most targets in a rollback, which is the most fragments that a run can have."""
ROSTER_MAX = 64
"""The most members in a roster. In a larger swarm, direct heartbeats are too rare to go by."""
DATA_SIZE_MAX = 2**40
"""The most tokens that a member can announce, which is terabytes of text."""

_DOMAIN = b"p2pdiloco order\0"
"""Begins the signed bytes, so that an order's signature is valid for no other purpose."""
_FINGERPRINT_BYTES = 10

InviteKey = Annotated[str, Field(pattern=r"^[0-9a-f]{64}$")]
"""The public key of an invite, in hex."""
Verify = Callable[[PeerId, bytes, bytes], bool]
"""Takes the signer's peer id, the data and the signature."""


@dataclass(frozen=True, slots=True)
class Revocation:
    """Bans `members`, and every node that shows one of `invites` and is not listed in `kept`.

    The members that stay are listed one by one, because a time of admission could be backdated.
    """

    members: Annotated[tuple[PeerText, ...], Field(max_length=REVOKED_MAX)] = ()
    invites: Annotated[tuple[InviteKey, ...], Field(max_length=REVOKED_MAX)] = ()
    kept: Annotated[
        tuple[Annotated[bytes, Field(max_length=_FINGERPRINT_BYTES)], ...],
        Field(max_length=KEPT_MAX),
    ] = ()
    """The `fingerprint` of each member that stays."""
    kind: Literal["revoke"] = "revoke"


@dataclass(frozen=True, slots=True)
class Amendment:
    """All settings that differ from the spec, including those of earlier amendments.

    A setting of None keeps the spec's value.
    """

    inner_learning_rate: Annotated[float, Field(gt=0, le=1)] | None = None
    muon_learning_rate: Annotated[float, Field(gt=0, le=1)] | None = None
    outer_learning_rate: Annotated[float, Field(gt=0, le=10)] | None = None
    end_tokens: Count | None = None
    """The run's new length in tokens, where 0 means that it has no end."""
    from_version: Count = 0
    """Merges before this version keep the earlier learning rates."""
    kind: Literal["amend"] = "amend"

    def end_instead_of(self, spec_end: int | None) -> int | None:
        """Returns the merged tokens after which the run ends, if it has an end."""
        if self.end_tokens is None:
            return spec_end
        return self.end_tokens or None


@dataclass(frozen=True, slots=True)
class Finish:
    """Ends the run."""

    kind: Literal["finish"] = "finish"


@dataclass(frozen=True, slots=True)
class Start:
    """Ends the current wait for members."""

    kind: Literal["start"] = "start"


class Target(NamedTuple):
    """A version of one fragment, and the digest of its merge record."""

    version: Annotated[int, Field(ge=1, lt=2**53)]
    digest: Digest


@dataclass(frozen=True, slots=True)
class Rollback:
    """Takes every fragment back to its target. Later merges have the order's number as `epoch`."""

    targets: Annotated[tuple[Target, ...], Field(min_length=1, max_length=TARGETS_MAX)]
    kind: Literal["rollback"] = "rollback"

    @property
    def version(self) -> int:
        """The version by which users refer to this state: the lowest of the targets."""
        return min(target.version for target in self.targets)


class DataSize(NamedTuple):
    """The size of a member's own training data. `tokens` are those that a run counts."""

    examples: Annotated[int, Field(ge=1, le=DATA_SIZE_MAX)]
    tokens: Annotated[int, Field(ge=1, le=DATA_SIZE_MAX)]


class RosterEntry(NamedTuple):
    """An expected member. `peer` and `size` are None until one of its nodes has announced data."""

    invite: Annotated[str, Field(max_length=128)]
    """The member's invite, or its peer id in a run that does not count by invite."""
    peer: PeerText | None = None
    size: DataSize | None = None
    is_excused: bool = False
    """Whether the owner has chosen to continue without this member, until it returns."""
    is_downloading: bool = False
    """Whether this newcomer is fetching the base model, which only the bootstrap peer hears."""


@dataclass(frozen=True, slots=True)
class Roster:
    """The members whose own data a run is to learn; see `presence/attendance.py`."""

    entries: Annotated[tuple[RosterEntry, ...], Field(max_length=ROSTER_MAX)] = ()
    epoch_tokens: Count = 0
    end_tokens: Count = 0
    """The spec's epochs in tokens, or 0 if the spec's end holds."""
    last_start: Count = 0
    """The number of the newest `Start` that the entries allow for."""
    kind: Literal["roster"] = "roster"


OrderBody = Revocation | Amendment | Finish | Rollback | Start | Roster


@dataclass(frozen=True, slots=True)
class Order:
    """One signed order. `issued_at` is in seconds since 1970, and is only displayed."""

    number: Annotated[int, Field(ge=1, lt=2**31)]
    issued_at: Annotated[int, Field(ge=0, lt=2**36)]
    body: Annotated[OrderBody, Field(discriminator="kind")]
    signature: Annotated[bytes, Field(max_length=64)] = b""

    @property
    def rank(self) -> tuple[int, bytes]:
        """The key by which the log is sorted."""
        return self.number, self.signature

    @property
    def is_revocation(self) -> bool:
        return isinstance(self.body, Revocation)

    def bytes_to_sign(self, scope_id: str) -> bytes:
        """`scope_id` is the id of the membership for a revocation, and else that of the run."""
        return _DOMAIN + scope_id.encode() + b"\0" + replace(self, signature=b"").pack()

    def pack(self) -> bytes:
        return bytes(msgpack.packb(_ORDER.dump_python(self)))


_ORDER = TypeAdapter(Order)


def unpack_order(data: bytes) -> Order:
    """Parses an order, and checks its shape and bounds but not its signature. Raises PeerError."""
    if len(data) > ORDER_BYTES_MAX:
        raise PeerError(f"an order of {len(data)} bytes; at most {ORDER_BYTES_MAX} are read")
    try:
        return _ORDER.validate_python(msgpack.unpackb(data))
    except (ValueError, TypeError, msgpack.UnpackException) as error:
        raise PeerError(f"not an order: {type(error).__name__}") from error


def fingerprint(peer: str) -> bytes:
    """Returns a short hash of a peer id."""
    return hashlib.blake2b(peer.encode(), digest_size=_FINGERPRINT_BYTES).digest()


_NO_AMENDMENT = Amendment()


def amendment_of(order: Order | None) -> Amendment:
    """Returns the order's amendment, or an empty amendment if the order is not one."""
    return order.body if order and isinstance(order.body, Amendment) else _NO_AMENDMENT


def targets_of(order: Order | None) -> tuple[Target, ...]:
    """Returns the order's target for each fragment, or nothing if the order is not a rollback."""
    return order.body.targets if order and isinstance(order.body, Rollback) else ()


def applies_to(order: Order, version: int, epoch: int) -> bool:
    """Returns whether an amendment applies to this version.

    `epoch` is the number of the newest rollback. An amendment from before that rollback applies to
    all versions.
    """
    return amendment_of(order).from_version <= version or order.number < epoch


class OrderLog:
    """The verified orders of one run. `owner` is the peer id of the owner's key."""

    def __init__(
        self, membership_id: str, run_id: str | None, owner: PeerId, verify: Verify
    ) -> None:
        self.run_id = run_id
        """It is None while the peer holds no spec. Until then the log takes only revocations."""
        self.orders: list[Order] = []
        self.checksum = 0
        """A hash of the whole log, by which two nodes see whether their logs differ."""
        self.revocations_checksum = 0
        """The same for the revocations alone, which the runs of a membership have in common."""
        self.has_start = self.has_finish = False
        self.last_start = 0
        """The number of the newest `Start`; 0 before any."""
        self.roster = Roster()
        """The newest roster, or an empty one."""
        self.rollback: Order | None = None
        """The owner's newest rollback."""
        self._membership_id = membership_id
        self._owner = owner
        self._verify = verify
        self._known: set[Order] = set()
        self._amendments: list[Order] = []
        self._members: dict[str, Order] = {}
        """The order that has revoked each peer id."""
        self._invites: dict[str, list[tuple[Order, frozenset[bytes]]]] = {}
        """For each revoked invite, its revocations, each with the fingerprints that it exempts."""

    @property
    def last_number(self) -> int:
        """The number of the newest order; 0 before any."""
        return self.orders[-1].number if self.orders else 0

    @property
    def next_number(self) -> int:
        return self.last_number + 1

    def issue(self, body: OrderBody, now: float, sign: Callable[[bytes], bytes]) -> Order:
        """Numbers, signs and adds an order. Raises PeerError for a wrong key or value."""
        # Packing and unpacking checks the bounds of the fields, as every receiver will.
        order = unpack_order(Order(self.next_number, int(now), body).pack())
        order = replace(order, signature=sign(self._bytes_to_sign(order)))
        self.add(order)
        return order

    def add(self, order: Order) -> bool:
        """Adds an order, and returns whether it is new.

        Raises PeerError unless the owner signed it.
        """
        if order in self._known:
            return False
        if not self._verify(self._owner, self._bytes_to_sign(order), order.signature):
            raise PeerError("an order that the owner has not signed for this run")
        if len(self.orders) >= ORDERS_MAX:
            raise PeerError(f"a run has at most {ORDERS_MAX} orders")
        self._known.add(order)
        insort(self.orders, order, key=lambda each: each.rank)
        self.checksum ^= _checksum([order])
        self._apply(order)
        return True

    def revocation_of(self, peer: str, invite: str | None = None) -> Order | None:
        """Returns the order that bans this peer, by its key or by the `invite` that it shows.

        Without `invite`, only the orders that name the peer itself are found.
        """
        order = self._members.get(peer)
        if order:
            return order
        revocations = self._invites.get(invite, ()) if invite else ()
        return next((each for each, kept in revocations if fingerprint(peer) not in kept), None)

    @property
    def amendment(self) -> Amendment:
        """The newest amendment, or one that changes nothing."""
        return amendment_of(self._amendments[-1] if self._amendments else None)

    def end_instead_of(self, spec_end: int | None) -> int | None:
        """Returns the run's end in tokens: by an amendment, else by the roster, else the spec's."""
        return self.amendment.end_instead_of(self.roster.end_tokens or spec_end)

    @property
    def ends_by_roster(self) -> bool:
        """Whether the end counts epochs of the members' own data, and so moves as they come."""
        return bool(self.roster.end_tokens) and self.amendment.end_tokens is None

    def amendment_for(self, version: int) -> Order | None:
        """Returns the newest amendment under which this version may be made."""
        newest_first = reversed(self._amendments)
        return next((o for o in newest_first if applies_to(o, version, self.epoch)), None)

    @property
    def epoch(self) -> int:
        """The number of the newest rollback; 0 before any."""
        return self.rollback.number if self.rollback else 0

    @property
    def has_final_rollback(self) -> bool:
        """Whether the newest rollback came after `finish`, and so names the final model."""
        earlier = (o for o in self.orders if o.number < self.epoch) if self.has_finish else ()
        return any(isinstance(order.body, Finish) for order in earlier)

    def after(self, length: int, checksum: int) -> Sequence[Order] | None:
        """Returns the orders that a log with this length and checksum lacks.

        Returns None if that log is not a prefix of ours.
        """
        rest = self.orders[length:]
        return rest if checksum ^ _checksum(rest) == self.checksum else None

    def _bytes_to_sign(self, order: Order) -> bytes:
        if order.is_revocation:
            return order.bytes_to_sign(self._membership_id)
        if self.run_id is None:
            raise PeerError("an order for a run whose spec is not here yet")
        return order.bytes_to_sign(self.run_id)

    def _apply(self, order: Order) -> None:
        match order.body:
            case Revocation(members, invites, kept):
                self.revocations_checksum ^= _checksum([order])
                self._members |= dict.fromkeys(members, order)
                for invite in invites:
                    self._invites.setdefault(invite, []).append((order, frozenset(kept)))
            case Amendment():
                insort(self._amendments, order, key=lambda each: each.rank)
            case Start():
                self.has_start = True
                self.last_start = max(self.last_start, order.number)
            case Roster():
                bodies = (each.body for each in reversed(self.orders))
                self.roster = next(body for body in bodies if isinstance(body, Roster))
            case Finish():
                self.has_finish = True
            case Rollback():
                self.rollback = max(order, self.rollback or order, key=lambda each: each.rank)


def _checksum(orders: Iterable[Order]) -> int:
    """Returns the XOR of the orders' hashes, so that XOR also adds or removes an order."""
    total = 0
    for order in orders:
        total ^= int.from_bytes(hashlib.blake2b(order.signature, digest_size=7).digest())
    return total
