"""Finds a run's members through signed, expiring DHT records.

Each member keeps one record under one of the run's `NUM_SHARDS` keys, which its peer id selects,
and renews it at half its lifetime. A record (see `MemberRecords`) says how to reach a peer;
liveness comes from heartbeats.

A record also names the member's relays and uplink, from which readers learn each relay's load, and
the *session*, which identifies the process that wrote it. From that, `key_use` detects a *twin*: a
second process with the same key.

Records expire by the wall clock, so this module also compares our clock with those of the peers.
"""

import asyncio
import logging
import math
import statistics
import time
from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from hashlib import blake2b
from typing import Any

import msgpack
from google.protobuf.message import DecodeError
from hivemind.p2p import P2PDaemonError, P2PHandlerError
from hivemind.proto import dht_pb2

from p2pdiloco.bandwidth.relay_share import RelayLoad
from p2pdiloco.protocol.signed.credentials import Credential
from p2pdiloco_bootstrap.libp2p.dht import search_timeout_s
from p2pdiloco_bootstrap.libp2p.host import ANNOUNCE_RETRY_S, Host
from p2pdiloco_bootstrap.membership import addresses as multiaddrs
from p2pdiloco_bootstrap.membership.certificate import unpack_certificate
from p2pdiloco_bootstrap.membership.invite import unpack_or_none
from p2pdiloco_bootstrap.membership.key_use import Session, session_in

logger = logging.getLogger(__name__)

NUM_SHARDS = 16
"""The DHT keys of a run. A thousand members make 62 records or 25 KB per key, a small answer."""

RECORD_LIFETIME_S = 600.0
"""The lifetime of a record. A node that left without a goodbye is forgotten after this long."""

OUTLIVE_S = 0.001
"""Our record expires this much later than that of another session with our key.

The DHT keeps the record that expires last, so ours is accepted even if that session's clock was
ahead.
"""

ADDRESSES_MAX = 16
"""The most addresses in a record."""
ROLES_MAX = 8
"""The most roles in a record, and the most relays that it names."""

BOOTSTRAP_ROLE = "bootstrap"
"""The role of the owner's node."""

RELAY_ROLE = "relay"
"""The role of a dedicated relay, a peer that only passes on the connections of others."""

DHT_TIMEOUT_S = 10.0
"""The base timeout of a store, or of a look-up of all shards. They usually take 30 ms.

`search_timeout_s` adds the time of the calls that they make.
"""

CLOCK_TOLERANCE_S = 5.0
"""A larger difference from the peers' clocks gives a warning.

Latency and drift explain less than this, and ten-minute records tolerate much more.
"""

_PEERS_ASKED_FOR_TIME = 5


@dataclass(frozen=True, slots=True, kw_only=True)
class Announcement:
    """A member's DHT record, verified to be signed with the key of `peer`."""

    peer: str
    addresses: tuple[str, ...]
    roles: tuple[str, ...]
    announced_at: float
    """Seconds since 1970 by the member's own clock."""
    expires_at: float
    credential: object = None
    """The member's proof of admission; see `Gate.record_proof`."""
    via: tuple[str, ...] = ()
    """The relays that carry some of the member's connections."""
    uplink: float = 0.0
    """The member's measured uplink in bytes per second, or 0. Those it relays for share it."""
    has_tunnel: bool = False
    """Whether the member has a tunnel.

    The record does not name the tunnel's relay, so it cannot lead a node to a foreign server.
    """
    session: Session | None = None
    """The process that wrote the record, or None if the record names none."""

    def depends_on(self, relay: str) -> bool:
        """Whether the member uses this relay and has no other, and so would be cut off without
        it."""
        return relay in self.via and multiaddrs.relays_in(self.addresses) == (relay,)


@dataclass(frozen=True, slots=True)
class ClockOffset:
    """How far the peers' clocks are ahead of ours, as the median over `num_peers`."""

    offset_s: float
    num_peers: int

    def problem(self) -> str | None:
        """Returns a warning for the log and the page, or None if the clock is close enough."""
        if abs(self.offset_s) <= CLOCK_TOLERANCE_S:
            return None
        direction = "behind" if self.offset_s > 0 else "ahead of"
        return (
            f"this machine's clock is {abs(self.offset_s):.0f} s {direction} that of "
            f"{self.num_peers} peers (expected within {CLOCK_TOLERANCE_S:.0f} s): set it, for "
            "example by switching on NTP; else peers may not find this node"
        )


class DiscoveryWarnings:
    """Warns once when the DHT begins to fail or the clock goes wrong, instead of at every poll."""

    def __init__(self) -> None:
        self._is_failing = False
        self._is_clock_wrong = False

    def failed(self, error: Exception, host: Host) -> None:
        """Notes a failed DHT operation. A silent p2pd is reported elsewhere, so it gives no
        warning."""
        if not (self._is_failing or host.is_silent):
            logger.warning("discovery: %s", str(error) or "no answer from the DHT in time")
            self._is_failing = True

    def succeeded(self, offset: ClockOffset | None) -> None:
        """Notes a successful DHT operation, and warns if our clock has become wrong."""
        self._is_failing = False
        if offset is None:
            return
        problem = offset.problem()
        if problem and not self._is_clock_wrong:
            logger.warning("%s", problem)
        self._is_clock_wrong = problem is not None


class Discovery:
    """Writes this host's record to the DHT, and reads those of the run's other members."""

    def __init__(self, host: Host, membership_id: str) -> None:
        self._host = host
        self._membership_id = membership_id
        self._roles: Sequence[str] | None = None
        """The roles that were last announced."""
        self._known: dict[str, Announcement] = {}

    async def announce(
        self, roles: Sequence[str] = (), lifetime_s: float = RECORD_LIFETIME_S
    ) -> bool:
        """Writes or renews our record. Returns False if no node, not even ours, has stored it.

        It first reads the stored record of our key. If another session wrote that, ours names that
        session, and `host.key_use` checks whether it is a twin.
        """
        self._roles = roles
        key_use = self._host.key_use
        other = await self._record_of_other_session()
        expires_at = time.time() + lifetime_s
        if other is None or other.session is None:
            return await self._store(roles, expires_at)
        key_use.answer(other.session)
        try:
            return await self._store(roles, max(expires_at, other.expires_at + OUTLIVE_S))
        finally:  # Our node may stop once it learns of the twin, so our record is written first.
            key_use.judge(other.session, other.announced_at)

    async def _record_of_other_session(self) -> Announcement | None:
        """Returns the record of our key, if an earlier process or a twin has written it."""
        token = self._host.key_use.session.token
        with suppress(TimeoutError):
            for record in await self._read([_shard_of(self._host.peer_id)]):
                if record.peer == self._host.peer_id and record.session:
                    return None if record.session.token == token else record
        return None

    async def _store(self, roles: Sequence[str], expires_at: float) -> bool:
        now = time.time()
        addresses = (await self._host.addresses())[:ADDRESSES_MAX]
        fields: dict[str, object] = {"addresses": addresses, "roles": list(roles), "at": now}
        fields["session"] = list(self._host.key_use.session)
        via = await self._host.relays_in_use()
        if via:
            fields["via"] = list(via[:ROLES_MAX])
        if self._host.uplink:
            fields["uplink"] = round(self._host.uplink)
        if self._host.tunnel and self._host.tunnel.is_installed:
            fields["tunnel"] = True
        fields["credential"] = self._host.gate.record_proof()
        content = msgpack.packb(fields)
        peer = self._host.peer_id
        key = self._key(_shard_of(peer))
        async with asyncio.timeout(search_timeout_s(self._host.dht, DHT_TIMEOUT_S)):
            return bool(await self._host.dht.store(key, content, expires_at, subkey=peer))

    async def announce_again(self) -> None:
        """Renews our record after our addresses have changed, if we have announced one before."""
        if self._roles is not None:
            await self.announce(self._roles)

    async def keep_announced(self, roles: Sequence[str] = ()) -> None:
        """Renews our record until cancelled, and warns when our clock differs from the peers'."""
        problems = DiscoveryWarnings()
        while True:
            stored = False
            try:
                stored = await self.announce(roles)
                problems.succeeded(await self.clock_offset())
            except OSError as error:  # The DHT is slow, or p2pd is gone; see `Host.watch`.
                problems.failed(error, self._host)
            await asyncio.sleep(RECORD_LIFETIME_S / 2 if stored else ANNOUNCE_RETRY_S)

    async def members(self) -> tuple[Announcement, ...]:
        """Returns everyone with an unexpired record, ourselves included, sorted by peer id.

        Peers that were never invited, or are revoked, are left out. The host remembers the members'
        addresses, so that they can be dialed from now on, and uses the dedicated relays among them.
        The call also updates the host's `num_dependents` and `relay_loads`.
        """
        members = await self._read(range(NUM_SHARDS))
        host = self._host
        host.use_relays([member.peer for member in members if RELAY_ROLE in member.roles])
        dependents = {member.peer for member in members if member.depends_on(host.peer_id)}
        if host.tunnel and host.tunnel.urls:  # Tunnels would meet at those relays without us.
            dependents -= {member.peer for member in members if member.has_tunnel}
        host.num_dependents = len(dependents & (await host.connections()).keys())
        self._known = {member.peer: member for member in members}
        host.relay_loads = _relay_loads(members)
        return members

    async def look_up_relays(self) -> None:
        """Reads the uplinks of the relays in use, which is much cheaper than calling `members`."""
        shards = {_shard_of(relay) for relay in await self._host.relays_in_use()}
        if shards:
            self._known |= {member.peer: member for member in await self._read(sorted(shards))}
            self._host.relay_loads = _relay_loads(self._known.values())

    async def _read(self, shards: Iterable[int]) -> tuple[Announcement, ...]:
        """Returns the admitted members in these shards, and has the host remember their
        addresses."""
        keys = [self._key(shard) for shard in shards]
        async with asyncio.timeout(search_timeout_s(self._host.dht, DHT_TIMEOUT_S)):
            # No expiry is sufficient, so the search does not stop at the first copy of a shard,
            # which may lack some members.
            found = await self._host.dht.get_many(keys, sufficient_expiration_time=float("inf"))
        gate = self._host.gate
        listed = _members_in(found.values())
        invited = (m for m in listed if gate.accepts_record(m.peer, m.credential))
        members = tuple(sorted(invited, key=lambda member: member.peer))
        for member in members:
            self._host.remember(member.peer, member.addresses, member.has_tunnel)
        return members

    async def look_up(self, peer: str) -> None:
        """Reads the newest record of one member, whose addresses the host remembers from now on."""
        await self._read([_shard_of(peer)])

    async def clock_offset(self) -> ClockOffset | None:
        """Asks a few neighbours in the DHT for the time. Returns None if nobody answers."""
        protocol = self._host.dht.protocol
        peers = list(protocol.routing_table.uid_to_peer_id.values())[:_PEERS_ASKED_FOR_TIME]
        async with asyncio.TaskGroup() as group:
            asked = [group.create_task(_time_ahead(protocol, peer)) for peer in peers]
        answers = (task.result() for task in asked)
        offsets = [offset for offset in answers if offset is not None]
        return ClockOffset(statistics.median(offsets), len(offsets)) if offsets else None

    def _key(self, shard: int) -> str:
        return f"p2pdiloco/{self._membership_id}/members/{shard}"


def _relay_loads(members: Collection[Announcement]) -> dict[str, RelayLoad]:
    """Returns the load of each of `members` that some record names as its relay."""
    users = defaultdict[str, set[str]](set)
    for member in members:
        for relay in member.via:
            users[relay].add(member.peer)
    return {
        m.peer: RelayLoad(
            uplink=m.uplink, users=frozenset(users[m.peer]), is_dedicated=RELAY_ROLE in m.roles
        )
        for m in members
        if m.peer in users
    }


def _shard_of(peer: str) -> int:
    return blake2b(peer.encode(), digest_size=1).digest()[0] % NUM_SHARDS


def credential_in(member: Announcement) -> Credential | None:
    """Returns the credential of a member from `Discovery.members`, or None if it has none.

    The gate has already checked it.
    """
    proof = member.credential
    return unpack_certificate(proof).credential if isinstance(proof, bytes) else None


def _members_in(found: Iterable[Any]) -> Iterable[Announcement]:
    """Yields the well-formed records in the DHT's answers, of which there is one per shard."""
    for shard in found:
        if shard is None or not isinstance(shard.value, dict):
            continue
        for peer, (content, expires_at) in shard.value.items():
            member = _member_of(peer, content, expires_at)
            if member:
                yield member


def _member_of(peer: str, content: object, expires_at: float) -> Announcement | None:
    """Parses a record's content. Returns None if it is malformed."""
    match unpack_or_none(content):
        case {"addresses": [*addresses], "roles": [*roles], "at": float(announced_at), **rest} if (
            len(addresses) <= ADDRESSES_MAX
            and len(roles) <= ROLES_MAX
            and all(isinstance(text, str) for text in (*addresses, *roles))
        ):
            return Announcement(
                peer=peer,
                addresses=tuple(addresses),
                roles=tuple(roles),
                announced_at=announced_at,
                expires_at=expires_at,
                credential=rest.get("credential"),
                via=_texts(rest.get("via")),
                uplink=_rate(rest.get("uplink")),
                has_tunnel=rest.get("tunnel") is True,
                session=session_in(rest.get("session")),
            )
    return None


def _texts(listed: object) -> tuple[str, ...]:
    items = listed[:ROLES_MAX] if isinstance(listed, list) else ()
    return tuple(item for item in items if isinstance(item, str))


def _rate(told: object) -> float:
    return float(told) if isinstance(told, int) and told > 0 else 0.0


async def _time_ahead(protocol: Any, peer: Any) -> float | None:
    """Returns how many seconds the peer's clock is ahead of ours, to within half a round trip."""
    request = dht_pb2.PingRequest(peer=protocol.node_info, validate=False)
    asked_at = time.time()
    try:
        async with asyncio.timeout(protocol.wait_timeout):
            answer = await protocol.get_stub(peer).rpc_ping(request)
    except P2PDaemonError, P2PHandlerError, OSError, DecodeError:  # gone, hung or hostile
        return None
    ahead_s = float(answer.dht_time) - (asked_at + time.time()) / 2
    return ahead_s if math.isfinite(ahead_s) else None
