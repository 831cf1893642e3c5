"""NAT traversal: reachability checks, relay reservations and hole punching.

A host asks its peers whether they can dial it. Until one can, it keeps reservations at relays,
which pass connections on to it. It also tries to replace such relayed connections with direct ones.

Relay reservations: a host that nobody can dial keeps a reservation at each of the run's dedicated
relays. If there are too few, it adds bootstrap peers, and then any connected peer whose relay has
high enough limits, which is every member that can be dialed. A relay that dies is replaced within
seconds. p2pd could do this only with relays that are named when it starts.

Reachability: peers test whether we can be dialed by dialing back (AutoNAT, in the libp2p specs).
Their answer also reveals the outer address of a forwarded port, which p2pd would believe only after
hearing it from four peers.

Hole punching: two hosts can connect directly if each NAT gives all of its host's connections the
same port. p2pd punches a hole for each new relayed connection (DCUtR, in the libp2p specs), but
only once it knows its outer address from four peers, and that nobody can dial it there. We
therefore close relayed connections that are older than that knowledge. We repeat that at growing
intervals, since one host may learn its address later than the other, and a punch needs luck.
"""

import asyncio
import logging
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from hashlib import blake2b
from itertools import islice

from p2pdiloco.display import short_id
from p2pdiloco.protocol.backoff import Backoff, backoff_s
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco_bootstrap.libp2p.nat.reach import Reach
from p2pdiloco_bootstrap.libp2p.nat.relay import reserve
from p2pdiloco_bootstrap.libp2p.p2pd.control import CONTROL_TIMEOUT_S, P2pdClient
from p2pdiloco_bootstrap.libp2p.round_trips import RoundTrips
from p2pdiloco_bootstrap.membership import addresses as multiaddrs
from p2pdiloco_bootstrap.membership import protobuf
from p2pdiloco_bootstrap.membership.identity import base58_decode

logger = logging.getLogger(__name__)

RELAYS = 2
"""The fewest relays that a host seeks. If one dies, everybody already knows the other."""

POLL_S = 2.0
"""The interval between polls, each two queries to p2pd that take 2 ms."""

RENEW_S = 30.0
"""How often a reservation is renewed.

It lasts an hour, but is silently lost if its relay restarts.
"""

REFUSAL_S = (20.0, 640.0)
"""The first and the longest delay before a relay that refused is asked again.

A member learns about 15 s after its start whether it can relay, and most never can.
"""

RELAYS_ASKED = 4
"""The most relays asked for a reservation per poll."""

ASK_S = (10.0, 300.0)
"""The first and the longest delay between requests for a dial-back. The delay doubles."""

CONFIRM_S = 60.0
"""The longest such delay while we can be dialed, since nothing else reveals a new address."""

ASK_TIMEOUT_S = 30.0
"""The timeout of a dial-back; the peer gives up after 15 s."""

PEERS_ASKED = 3
"""The most peers asked for a dial-back in a row, until one gives a result."""

PUNCHES_AFTER_S = 45.0
"""The uptime that p2pd needs to learn that it cannot be dialed.

It asks after 15 s, and an unanswered dial takes another 15 s.
"""

PUNCH_PAUSE_S = (150.0, 6 * 3600.0)
"""The first and longest time until a relayed connection is closed to retry the hole punch.

A punch takes up to 20 s. If it fails, a Linux NAT may keep the half-open connection for 120 s more,
and drop the packets of every further punch between the same ports.
"""

AUTONAT_PROTOCOL = "/libp2p/autonat/1.0.0"
_DIALED = 0
_NOT_DIALED = 100
"""This and `_DIALED` are the AutoNAT statuses with which a peer reports a dial that it tried."""


@dataclass(frozen=True, slots=True)
class HeldReservation:
    """A reservation that a relay keeps for us."""

    addresses: tuple[str, ...]
    """Our addresses through the relay, without our peer id."""
    renewed_at: float


class Reachability:
    """Finds out whether a host can be dialed, and keeps relay reservations while it cannot."""

    def __init__(
        self,
        control: P2pdClient,
        peer: str,
        bootstraps: Iterable[str],
        asks: bool,
        round_trips: RoundTrips,
        is_member: Callable[[str], bool],
    ) -> None:
        """Prepares the checks for the host whose id is `peer`.

        Without `asks`, no peer is asked to dial us back, so `dialable` stays None and the host
        keeps its reservations.
        """
        self.dialable: bool | None = None
        """Whether a peer could dial us back, or None while no peer has tried."""
        self.confirmed: str | None = None
        """The address at which a peer last dialed us back."""
        self.relays: tuple[str, ...] = ()
        """The dedicated relays."""
        self.assumes_public = False
        """Whether the host uses only dedicated relays, until a dial-back has failed."""
        self._control = control
        self._peer = peer
        self._bootstraps = tuple(bootstraps)
        self._asks = asks
        self._round_trips = round_trips
        self._is_member = is_member
        self._reservations: dict[str, HeldReservation] = {}
        self._refusals = Backoff(*REFUSAL_S)
        self._own_addresses: tuple[str, ...] = ()
        self._punches: Backoff | None = None
        """The backoff of hole punches by peer, or None while no hole can be punched."""
        self._started_at = asyncio.get_running_loop().time()
        self._has_contact = False
        self._recheck = asyncio.Event()
        """Set to ask for a dial-back at once, without waiting for the backoff."""

    @property
    def needs_relays(self) -> bool:
        """Whether some peers cannot dial us. That includes being dialable only over IPv6."""
        return not self.dialable or (self.confirmed or "").startswith("/ip6")

    def relayed_addresses(self) -> list[str]:
        """Returns our addresses through relays, without our peer id."""
        return [address for held in self._reservations.values() for address in held.addresses]

    def sentence(self) -> str:
        """Describes the reachability for the log and the status page."""
        if not self.needs_relays:
            return Reach.DIRECT.value
        known = {
            True: "only nodes with IPv6 are known to dial this one",
            False: "nobody can dial this node",
            None: Reach.UNTESTED.value,
        }[self.dialable]
        if self._reservations:
            relays = " and ".join(short_id(relay) for relay in self._reservations)
            known = "if nobody can dial" if self.dialable is None else known
            return f"{known}, {Reach.RELAYED} {relays}"
        outcome = f": {Reach.OUTBOUND_ONLY}" if self.dialable is False else ""
        return f"{known}, and it has found no relay yet{outcome}"

    async def maintain(self) -> None:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._keep_reservations(), name="relay reservations")
            if self._asks:
                tasks.create_task(self._keep_asking(), name="can we be dialed")

    async def poll(self) -> None:
        """Checks our addresses and connections once.

        While we need relays, it also renews and makes reservations, and closes the relayed
        connections that are due for a hole punch. Otherwise it forgets all reservations.
        """
        connected = await self._control.connections()
        direct = {peer: found for peer, found in connected.items() if _direct(found)}
        own_before = self._own_addresses
        relayed_before = self.relayed_addresses()
        self._own_addresses = tuple(sorted(await self._control.addresses()))
        is_first_contact = self.dialable is None and bool(direct) and not self._has_contact
        self._has_contact = bool(direct)
        if self._own_addresses != own_before or is_first_contact:
            self._recheck.set()
        for relay in [relay for relay in self._reservations if relay not in direct]:
            logger.info("the relay %s is gone", short_id(relay))
            del self._reservations[relay]
        if not self.needs_relays:
            self._reservations.clear()
        else:
            await self._renew(direct)
            await self._fill(direct)
            by_circuit = (p for p, found in connected.items() if multiaddrs.only_circuits(found))
            await self._have_holes_punched(list(by_circuit))
        if self.relayed_addresses() != relayed_before and self.needs_relays:
            logger.info("%s", self.sentence())

    async def _have_holes_punched(self, relayed: Iterable[str]) -> None:
        """Closes the relayed connections that are due, so that p2pd tries to punch a hole.

        The first pass closes all, since they may be older than p2pd's knowledge of its address. A
        peer that appears later only starts its backoff, as p2pd tries a new connection by itself.
        """
        now = asyncio.get_running_loop().time()
        knows_address = any(map(_is_public_ipv4, self._own_addresses))
        if not knows_address or self.dialable is None or now < self._started_at + PUNCHES_AFTER_S:
            self._punches = None
            return
        is_first_pass = self._punches is None
        self._punches = self._punches or Backoff(*PUNCH_PAUSE_S)
        for peer in map(PeerId, relayed):
            is_due = self._punches.over(peer, now)
            is_new = not self._punches.count(peer)
            self._punches.begin(peer, now)
            if is_due and (is_first_pass or not is_new):
                logger.info("closing the relayed connection to %s for a direct one", short_id(peer))
                await self._control.disconnect(peer)

    async def _keep_reservations(self) -> None:
        while True:
            try:
                await self.poll()
            except OSError as error:  # p2pd hangs or is gone, which `Host.watch` reports.
                logger.debug("cannot look after relays: %s", error)
            await asyncio.sleep(POLL_S)

    async def _renew(self, direct: Mapping[str, tuple[str, ...]]) -> None:
        """Renews the reservations that are due, and forgets those that their relay refuses."""
        now = asyncio.get_running_loop().time()
        for relay, reservation in list(self._reservations.items()):
            if now < reservation.renewed_at + RENEW_S:
                continue
            self._reservations[relay] = HeldReservation(reservation.addresses, now)
            # Only a refusal loses the reservation, since silence may just be a full queue.
            if await self._reserve(relay, direct[relay]) is False:
                logger.info("the relay %s has no slot for this node any more", short_id(relay))
                del self._reservations[relay]

    async def _fill(self, direct: Mapping[str, tuple[str, ...]]) -> None:
        """Makes reservations at all dedicated relays, and at other peers until there are enough."""
        now = asyncio.get_running_loop().time()
        candidates = (
            peer
            for peer in self._by_preference(direct.keys() - self._reservations.keys())
            if self._is_member(peer) and self._refusals.over(PeerId(peer), now)
        )
        for relay in islice(candidates, RELAYS_ASKED):
            seems_public = self.assumes_public and self.dialable is None
            has_enough = len(self._reservations) >= RELAYS or seems_public
            if has_enough and relay not in self.relays:
                # The dedicated relays come first, so no later candidate is one.
                break
            if await self._reserve(relay, direct[relay]):
                self._refusals.forgive(PeerId(relay))
            else:
                self._refusals.begin(PeerId(relay), now)

    def _by_preference(self, peers: Iterable[str]) -> list[str]:
        """Sorts peers: dedicated relays, bootstrap peers, then others, shuffled to spread the
        load."""

        def rank(peer: str) -> tuple[bool, bool, bytes]:
            spread = blake2b(f"{self._peer}{peer}".encode(), digest_size=8).digest()
            return peer not in self.relays, peer not in self._bootstraps, spread

        return sorted(peers, key=rank)

    async def _reserve(self, relay: str, found_at: tuple[str, ...]) -> bool | None:
        """Makes or renews a reservation. Returns whether it is usable, or None if unanswered."""
        try:
            timeout_s = self._round_trips.timeout_s(relay, CONTROL_TIMEOUT_S)
            reservation = await reserve(self._control, relay, timeout_s)
        except ConnectionError as error:
            logger.debug("no slot at %s: %s", relay, error)
            return None
        dialed_at = tuple(multiaddrs.through(address, relay) for address in _direct(found_at))
        if reservation.is_good:
            now = asyncio.get_running_loop().time()
            addresses = one_per_family(reservation.addresses or dialed_at)
            self._reservations[relay] = HeldReservation(addresses, now)
        return reservation.is_good

    async def _keep_asking(self) -> None:
        """Asks for dial-backs with backoff, and at once when our addresses have changed."""
        num_tries = 1
        while True:
            self._recheck.clear()
            before = self.sentence()
            try:
                await self._ask_peers()
            except OSError as error:
                logger.debug("cannot ask whether this node can be dialed: %s", error)
            if self.dialable is not None and self.sentence() != before:
                logger.info("%s", self.sentence())
            longest_s = CONFIRM_S if self.dialable else ASK_S[1]
            try:
                async with asyncio.timeout(backoff_s(ASK_S[0], num_tries, longest_s)):
                    await self._recheck.wait()
                num_tries = 1
            except TimeoutError:
                num_tries += 1

    async def _ask_peers(self) -> None:
        """Asks until a peer has tried to dial us, and keeps the result."""
        connected = await self._control.connections()
        direct = (p for p, found in connected.items() if _direct(found) and self._is_member(p))
        for peer in self._by_preference(direct)[:PEERS_ASKED]:
            answer = await self._dial_back(peer)
            status = dial_status(answer)
            if status in (_DIALED, _NOT_DIALED):
                self.dialable = status == _DIALED
                self.confirmed = dialed_address(answer) if self.dialable else None
                return

    async def _dial_back(self, peer: str) -> bytes:
        """Returns the peer's AutoNAT message, which is empty if it does not answer."""
        request = dial_request(self._peer, map(multiaddrs.encode, self._own_addresses))
        timeout_s = self._round_trips.timeout_s(peer, ASK_TIMEOUT_S)
        try:
            async with self._control.calling(peer, AUTONAT_PROTOCOL, request, timeout_s) as reply:
                return await protobuf.read_delimited(reply)
        except (OSError, EOFError) as error:
            logger.debug("%s does not tell whether it can dial this node: %s", peer, error)
            return b""


def dial_request(peer: str, encoded_addresses: Iterable[bytes]) -> bytes:
    """Returns an AutoNAT message of type DIAL, which asks to be dialed at these addresses."""
    # The numbers are protobuf fields: Message(1: type, 2: Dial(1: PeerInfo(1: id, 2: addrs))). The
    # type DIAL is 0.
    address_fields = [(2, address) for address in encoded_addresses]
    peer_info = protobuf.pack([(1, base58_decode(peer) or b""), *address_fields])
    dial = protobuf.pack([(1, peer_info)])
    return protobuf.delimited(protobuf.pack([(1, 0), (2, dial)]))


def dial_status(answer: bytes) -> int | None:
    """Returns the status in an AutoNAT message, or None if the message is not a response."""
    # Field 3 of the message is the DialResponse, whose field 1 is the status.
    response = protobuf.unpack(answer).get(3)
    if not response or not isinstance(response[-1], bytes):
        return None
    return protobuf.number_in(protobuf.unpack(response[-1]), 1)


def dialed_address(answer: bytes) -> str | None:
    """Returns the public TCP address at which a peer says it has dialed us, if there is one."""
    # Field 3 of the message is the DialResponse, whose field 3 is the address.
    response = protobuf.unpack(protobuf.bytes_in(protobuf.unpack(answer), 3))
    address = multiaddrs.decode(protobuf.bytes_in(response, 3))
    # The slice lists the protocols after the IP address, as in /ip4/HOST/tcp/PORT.
    is_plain = address and multiaddrs.is_public(address) and address.split("/")[3::2] == ["tcp"]
    return address if is_plain else None


def one_per_family(addresses: Iterable[str]) -> tuple[str, ...]:
    """Keeps one IPv6 address and one other, so that a record has room for all relays."""
    first: dict[bool, str] = {}
    for address in addresses:
        first.setdefault(address.startswith("/ip6"), address)
    return tuple(first.values())


def _is_public_ipv4(address: str) -> bool:
    return address.startswith("/ip4") and multiaddrs.is_public(address)


def _direct(addresses: Iterable[str]) -> tuple[str, ...]:
    """Keeps the plain TCP addresses. A peer behind a tunnel can neither relay nor dial back."""
    return tuple(filter(multiaddrs.is_plain_tcp, addresses))
