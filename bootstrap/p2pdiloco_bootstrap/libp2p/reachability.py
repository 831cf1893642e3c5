"""NAT traversal: reachability checks, relay slots and hole punching.

A host that nobody can dial keeps slots at relays: bootstrap peers first, then any peer that it is
connected to and that relays whole bodies, which is every member that can be dialed. A relay that
dies is replaced by another one within seconds. p2pd could do this only with relays that are named
when it starts. Peers test whether we can be dialed by dialing back (AutoNAT, libp2p specs).

Two hosts behind NATs that give all connections of a host the same port become connected directly:
p2pd punches a hole for each *new* relayed connection (DCUtR, libp2p specs), once it knows its own
address, for which it wants to hear it from four peers that it has dialed, and that nobody can dial
it there. Relayed connections that are older than that knowledge are closed here, and again at
growing intervals while that comes to nothing: of two hosts one may know itself later than the
other, and a punch is a matter of luck.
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
from p2pdiloco_bootstrap.libp2p.control import P2pdClient
from p2pdiloco_bootstrap.libp2p.relay import reserve
from p2pdiloco_bootstrap.membership import addresses as multiaddrs
from p2pdiloco_bootstrap.membership import protobuf
from p2pdiloco_bootstrap.membership.identity import base58_decode

log = logging.getLogger(__name__)

RELAYS = 2
"""The number of slots kept: when one relay dies, everybody already knows the other."""

POLL_S = 2.0
"""The interval between polls, each two queries to p2pd that take 2 ms."""

RENEW_S = 30.0
"""A slot lasts an hour, but not over a restart of its relay, which nobody tells us of."""

REFUSAL_S = (20.0, 640.0)
"""The first and longest delay before a relay that refused is asked again. A member learns some 15 s
after its start that it can relay; most never can."""

RELAYS_ASKED = 4
"""The most relays asked for a slot per poll."""

ASK_S = (10.0, 300.0)
"""The first and longest delay between requests for a dial-back; it doubles."""

ASK_TIMEOUT_S = 30.0
"""The timeout of a dial-back; the peer gives up after 15 s."""

PEERS_ASKED = 3
"""The most peers asked for a dial-back in a row, until one gives a result."""

PUNCHES_AFTER_S = 45.0
"""The uptime that p2pd needs to learn that it cannot be dialed: it asks after 15 s, and an
unanswered dial takes another 15 s."""

PUNCH_PAUSE_S = (45.0, 6 * 3600.0)
"""The first and longest time until a relayed connection is closed to retry the hole punch."""

AUTONAT_PROTOCOL = "/libp2p/autonat/1.0.0"
_DIALED, _NOT_DIALED = 0, 100


@dataclass(frozen=True, slots=True)
class HeldSlot:
    """A slot that a relay keeps for us."""

    addresses: tuple[str, ...]
    """Our addresses through the relay, without our peer id."""
    renewed_at: float


class Reachability:
    """Tracks the reachability of a host that is not known to be dialable."""

    def __init__(
        self,
        control: P2pdClient,
        peer: str,
        bootstraps: Iterable[str],
        asks: bool,
        on_change: Callable[[], object],
    ) -> None:
        self.dialable: bool | None = None
        """None while nobody could tell."""
        self._control = control
        self._peer = peer
        self._bootstraps = tuple(bootstraps)
        self._asks = asks
        self._on_change = on_change
        self._slots: dict[str, HeldSlot] = {}
        self._refusals = Backoff(*REFUSAL_S)
        self._own_addresses: tuple[str, ...] = ()
        self._punches: Backoff | None = None
        """None while no hole can be punched."""
        self._started_at = asyncio.get_running_loop().time()
        self._recheck = asyncio.Event()

    def relayed_addresses(self) -> list[str]:
        """Returns our addresses through relays, without our peer id."""
        return [address for slot in self._slots.values() for address in slot.addresses]

    def sentence(self) -> str:
        """Describes the reachability for the log and the status page."""
        if self.dialable:
            return "other nodes can dial this one"
        if self._slots:
            relays = " and ".join(short_id(relay) for relay in self._slots)
            known = "nobody can dial this node" if self.dialable is False else "if nobody can dial"
            return f"{known}, it is reached through {relays}"
        tried = "nobody can dial" if self.dialable is False else "nobody has tried to dial"
        return f"{tried} this node, and it has found no relay yet: it can only dial others"

    async def maintain(self) -> None:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._keep_slots(), name="relay slots")
            if self._asks:
                tasks.create_task(self._keep_asking(), name="can we be dialed")

    async def poll(self) -> None:
        """Checks our addresses and connections once, and reserves missing slots."""
        connected = await self._control.connections()
        direct = {peer: found for peer, found in connected.items() if _direct(found)}
        before = (self._own_addresses, self.relayed_addresses())
        self._own_addresses = tuple(await self._control.addresses())
        if self._own_addresses != before[0]:
            self._recheck.set()
        for relay in [relay for relay in self._slots if relay not in direct]:
            log.info("the relay %s is gone", short_id(relay))
            del self._slots[relay]
        if self.dialable:
            self._slots.clear()
        else:
            await self._renew(direct)
            await self._fill(direct)
            await self._have_holes_punched([peer for peer in connected if peer not in direct])
        if (self._own_addresses, self.relayed_addresses()) != before:
            log.info("%s", self.sentence())
            self._on_change()

    async def _have_holes_punched(self, relayed: Iterable[str]) -> None:
        now = asyncio.get_running_loop().time()
        known = any(multiaddrs.is_public(address) for address in self._own_addresses)
        if not known or self.dialable is None or now < self._started_at + PUNCHES_AFTER_S:
            self._punches = None
            return
        is_first = self._punches is None
        self._punches = self._punches or Backoff(*PUNCH_PAUSE_S)
        for peer in map(PeerId, relayed):
            is_due = self._punches.over(peer, now)
            is_new = not self._punches.count(peer)  # p2pd tries by itself
            self._punches.begin(peer, now)
            if is_due and (is_first or not is_new):
                log.info("closing the relayed connection to %s for a direct one", short_id(peer))
                await self._control.disconnect(peer)

    async def _keep_slots(self) -> None:
        while True:
            try:
                await self.poll()
            except OSError as error:  # p2pd hangs or is gone, which `Host.watch` tells
                log.debug("cannot look after relays: %s", error)
            await asyncio.sleep(POLL_S)

    async def _renew(self, direct: Mapping[str, tuple[str, ...]]) -> None:
        now = asyncio.get_running_loop().time()
        for relay, slot in list(self._slots.items()):
            if now >= slot.renewed_at + RENEW_S and not await self._reserve(relay, direct[relay]):
                log.info("the relay %s has no slot for this node any more", short_id(relay))
                del self._slots[relay]

    async def _fill(self, direct: Mapping[str, tuple[str, ...]]) -> None:
        now = asyncio.get_running_loop().time()
        others = sorted(direct.keys() - set(self._bootstraps), key=self._rank)
        candidates = (
            peer
            for peer in (*self._bootstraps, *others)
            if peer in direct and peer not in self._slots and self._refusals.over(PeerId(peer), now)
        )
        for relay in islice(candidates, RELAYS_ASKED):
            if len(self._slots) >= RELAYS:
                break
            if await self._reserve(relay, direct[relay]):
                self._refusals.forgive(PeerId(relay))
            else:
                self._refusals.begin(PeerId(relay), now)

    def _rank(self, peer: str) -> bytes:
        """Orders the relays differently on each host, to spread the load."""
        return blake2b(f"{self._peer}{peer}".encode(), digest_size=8).digest()

    async def _reserve(self, relay: str, found_at: tuple[str, ...]) -> bool:
        """Reserves or renews a slot. Returns whether the relay granted a usable one."""
        try:
            slot = await reserve(self._control, relay)
        except ConnectionError as error:
            log.debug("no slot at %s: %s", relay, error)
            return False
        dialed_at = tuple(multiaddrs.through(address, relay) for address in _direct(found_at))
        if slot.is_good:
            now = asyncio.get_running_loop().time()
            self._slots[relay] = HeldSlot(slot.addresses or dialed_at, now)
        return slot.is_good

    async def _keep_asking(self) -> None:
        num_tries = 1
        while True:
            self._recheck.clear()
            try:
                dialable = await self._ask_peers()
            except OSError as error:
                log.debug("cannot ask whether this node can be dialed: %s", error)
                dialable = None
            if dialable is not None and dialable != self.dialable:
                self.dialable = dialable
                log.info("%s", self.sentence())
            try:
                async with asyncio.timeout(backoff_s(ASK_S[0], num_tries, ASK_S[1])):
                    await self._recheck.wait()
                num_tries = 1
            except TimeoutError:
                num_tries += 1

    async def _ask_peers(self) -> bool | None:
        """Whether a peer could dial us; None when none could tell."""
        connected = await self._control.connections()
        direct = [peer for peer, found in connected.items() if _direct(found)]
        direct.sort(key=lambda peer: (peer not in self._bootstraps, self._rank(peer)))
        for peer in direct[:PEERS_ASKED]:
            status = await self._dial_back(peer)
            if status in (_DIALED, _NOT_DIALED):
                return status == _DIALED
        return None

    async def _dial_back(self, peer: str) -> int | None:
        """Returns AutoNAT's status of the peer's dial-back, or None if it does not answer."""
        request = dial_request(self._peer, map(multiaddrs.encode, self._own_addresses))
        try:
            async with self._control.calling(
                peer, AUTONAT_PROTOCOL, request, ASK_TIMEOUT_S
            ) as reply:
                return dial_status(await protobuf.read_delimited(reply))
        except (OSError, EOFError) as error:
            log.debug("%s does not tell whether it can dial this node: %s", peer, error)
            return None


def dial_request(peer: str, encoded_addresses: Iterable[bytes]) -> bytes:
    """An AutoNAT message of type DIAL."""
    info = [(1, base58_decode(peer) or b""), *((2, address) for address in encoded_addresses)]
    return protobuf.delimited(
        protobuf.pack([(1, 0), (2, protobuf.pack([(1, protobuf.pack(info))]))])
    )


def dial_status(answer: bytes) -> int | None:
    """The status in an AutoNAT message; None where it is no answer."""
    response = protobuf.unpack(answer).get(3)
    if not response or not isinstance(response[-1], bytes):
        return None
    return protobuf.number_in(protobuf.unpack(response[-1]), 1)


def _direct(addresses: Iterable[str]) -> tuple[str, ...]:
    return tuple(address for address in addresses if not multiaddrs.is_relayed(address))
