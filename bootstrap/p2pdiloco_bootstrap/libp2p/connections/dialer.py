"""Remembers the addresses of peers, dials each by the best path, and redials lost ones.

In order of preference, the paths are:

1. direct TCP,
2. a direct tunnel, which carries p2pd's connection over QUIC,
3. a *circuit*, which is a libp2p connection that another peer of the run relays,
4. a tunnel that stays relayed, and so may burden a third party's free relay.

The dials race, and the better paths get a head start. A relayed tunnel also waits for the circuits
to fail, if we are connected to the relay of one.
"""

import asyncio
import logging
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field

from p2pdiloco.display import short_id
from p2pdiloco.errors import UserError
from p2pdiloco.protocol.backoff import backoff_s
from p2pdiloco_bootstrap.libp2p.p2pd.control import DialError, P2pdClient, combined, reasons_of
from p2pdiloco_bootstrap.libp2p.round_trips import RoundTrips
from p2pdiloco_bootstrap.membership import addresses as multiaddrs
from p2pdiloco_bootstrap.tunnel.supervisor import Tunnel

CONNECT_TIMEOUT_S = 8.0
"""The timeout for dialing all of a peer's addresses on a fast link, relayed ones included."""

HEAD_START_S = 0.5
"""Circuits and tunnels are dialed this much later than direct addresses.

p2pd gives a public address the same head start by itself, but it lets a relay race a VPN's address,
and keeps the winner.
"""

TUNNEL_HEAD_START_S = 1.0
"""Circuits are dialed this much later than the tunnel.

If a circuit still wins, `upgrade_paths` replaces it later.
"""

ADDRESS_BOOK_PEERS = 4096
"""The most peers whose addresses we remember. The least recently heard of are dropped first."""

TUNNEL = "tunnel"
"""The key for the tunnel among the addresses that a failed dial lists."""

REDIAL_PAUSE_S = (2.0, 60.0)
"""The first and the longest pause between two redials of one peer. The pause doubles."""

REDIAL_FORGET_S = 300.0
"""A peer's backoff is reset after this long without a failed request."""

REDIAL_HEALTHY_S = 10.0
"""The backoff of a peer that was reached again is reset after this long without a failure."""

REDIALED_PEERS_MAX = 256
"""The most peers tracked; further ones are not redialed."""

REDIALS_AT_ONCE = 8
"""The most redials at once; each is a look-up of one key and a dial of some addresses."""


logger = logging.getLogger(__name__)


class Dialer:
    """Dials peers. Their `configured` addresses are tried along with any that are learnt later."""

    def __init__(
        self,
        control: P2pdClient,
        round_trips: RoundTrips,
        configured: Mapping[str, Sequence[str]],
        tunnel: Tunnel | None = None,
    ) -> None:
        self.failures: OrderedDict[str, str] = OrderedDict()
        """Why the last dial of each unreachable peer has failed, in one line."""
        self._control = control
        self._round_trips = round_trips
        self._configured = configured
        self._tunnel = tunnel
        self._learnt: OrderedDict[str, tuple[str, ...]] = OrderedDict()
        self._without_tunnel: set[str] = set()

    def remember(self, peer: str, addresses: Sequence[str], has_tunnel: bool | None = None) -> None:
        """Replaces the learnt addresses of `peer`, which may end in `/p2p/PEER`.

        A `has_tunnel` of None leaves unchanged what we know of the peer's tunnel.
        """
        self._learnt[peer] = tuple(a.removesuffix(f"/p2p/{peer}") for a in addresses)
        self._learnt.move_to_end(peer)
        if has_tunnel:
            self._without_tunnel.discard(peer)
        elif has_tunnel is not None:
            self._without_tunnel.add(peer)
        if len(self._learnt) > ADDRESS_BOOK_PEERS:
            forgotten, _ = self._learnt.popitem(last=False)
            self._without_tunnel.discard(forgotten)

    def latest(self, peer: str) -> Sequence[str]:
        """Returns the addresses that the peer has announced, or else the configured ones."""
        return self._learnt.get(peer) or self._configured.get(peer, ())

    def has_tunnel(self, peer: str) -> bool:
        """Whether the peer has a tunnel, which we assume unless its record says otherwise."""
        return peer not in self._without_tunnel

    async def connect(self, peer: str) -> None:
        """Dials `peer` at all known addresses. Raises ConnectionError with the reason for each."""
        known = list(dict.fromkeys((*self.latest(peer), *self._configured.get(peer, ()))))
        try:
            if self._tunnel and self.has_tunnel(peer):
                await self._connect_with_tunnel(peer, known, self._tunnel)
            else:
                await self._connect_by_p2pd(peer, known)
        except TimeoutError:
            raise ConnectionError("the network process p2pd does not answer") from None
        except ConnectionError as error:
            self._note_failure(peer, error)
            raise
        self.failures.pop(peer, None)

    async def _connect_by_p2pd(self, peer: str, known: Sequence[str]) -> None:
        """Dials the direct addresses, and after their head start the circuits too."""
        direct = [address for address in known if not multiaddrs.is_relayed(address)]
        direct_failures: list[OSError] = []
        if direct and direct != known:
            try:
                return await self._dial(peer, direct, HEAD_START_S)
            except OSError as error:  # After a timeout, p2pd continues this dial.
                direct_failures.append(error)
        try:
            await self._dial_patiently(peer, known)
        except ConnectionError as error:
            # For an address that has just failed, p2pd says only "backoff", so we add the reason.
            raise combined(error, *direct_failures) from error

    async def _connect_with_tunnel(self, peer: str, known: Sequence[str], tunnel: Tunnel) -> None:
        """Dials the direct addresses, and after their head start races the tunnel against p2pd."""
        direct = [address for address in known if not multiaddrs.is_relayed(address)]
        with suppress(OSError):  # This dial returns at once if the peer is already connected.
            return await self._dial(peer, direct, HEAD_START_S)
        connected = await self._control.connections()
        prefers_circuits = has_open_circuit(known, connected)
        # A circuit through a tunnel could hide a free relay, and is never the shortest way.
        tunnelled = {
            p for p, found in connected.items() if any(map(multiaddrs.is_tunnelled, found))
        }
        usable = [
            address for address in known if tunnelled.isdisjoint(multiaddrs.relays_in([address]))
        ]
        p2pd_has_failed = asyncio.Event()

        async def by_p2pd() -> None:
            await asyncio.sleep(0 if usable == direct else TUNNEL_HEAD_START_S)
            try:
                await self._dial_patiently(peer, usable)
            finally:
                p2pd_has_failed.set()

        async def by_tunnel() -> None:
            try:
                local_address = await tunnel.dial(peer)
                path = tunnel.path_to(peer)
                if prefers_circuits and (path is None or path.relay is not None):
                    await p2pd_has_failed.wait()
                await self._dial_patiently(peer, [local_address])
            except ConnectionError as error:
                reason = str(error).partition("\n")[0]
                raise DialError(f"  * [{TUNNEL}] {reason}", {TUNNEL: reason}) from error

        await _first_success(by_p2pd(), by_tunnel())
        with suppress(OSError):
            await self._control.connections()  # The host's last known paths now include this one.

    async def _dial_patiently(self, peer: str, addresses: Sequence[str]) -> None:
        """Dials with the full timeout, extended for the peer's round-trip time."""
        timeout_s = self._round_trips.timeout_s(peer, CONNECT_TIMEOUT_S)
        try:
            await self._dial(peer, addresses, timeout_s)
        except TimeoutError:
            raise ConnectionError(f"no answer within {timeout_s:.0f} s") from None

    async def _dial(self, peer: str, addresses: Sequence[str], timeout_s: float) -> None:
        encoded = []
        for address in addresses:
            with suppress(UserError):  # Another peer wrote the address, so a bad one is skipped.
                encoded.append(multiaddrs.encode(address))
        async with asyncio.timeout(timeout_s):
            await self._control.connect(peer, encoded)

    def _note_failure(self, peer: str, error: ConnectionError) -> None:
        reason = reasons_of(error).get(TUNNEL)
        if reason is not None:
            why = f"none of its addresses answers, and the tunnel fails ({reason})"
        else:
            whose = "it" if self._tunnel else "this node"
            why = f"none of its addresses answers, and {whose} has no tunnel"
        self.failures[peer] = why
        self.failures.move_to_end(peer)
        if len(self.failures) > ADDRESS_BOOK_PEERS:
            self.failures.popitem(last=False)


def has_open_circuit(addresses: Sequence[str], connected: Mapping[str, Sequence[str]]) -> bool:
    """Whether one of a peer's addresses leads through a relay that we reach by plain TCP."""
    relays = multiaddrs.relays_in(addresses)
    return any(multiaddrs.is_plain_tcp(a) for relay in relays for a in connected.get(relay, ()))


@dataclass(slots=True)
class Redialer:
    """Redials peers that a request could not reach, with exponential backoff.

    This runs apart from the requests, which may end before a dial has failed. `find` looks a peer
    up in the DHT, since it may have a new address or relay, and dials it or raises OSError.
    """

    find: Callable[[str], Awaitable[None]]
    _retries: dict[str, _Retry] = field(default_factory=dict)
    _sought: set[str] = field(default_factory=set)
    """The peers whose redial is queued or under way. On a slow link that outlasts the next
    pause."""
    _due: asyncio.Queue[str] = field(default_factory=lambda: asyncio.Queue(REDIALED_PEERS_MAX))

    def schedule(self, peer: str) -> None:
        """Queues a redial if one is due. A peer that connects but stays silent backs off too."""
        now = asyncio.get_running_loop().time()
        self._retries = {
            p: s for p, s in self._retries.items() if now < s.asked_at + REDIAL_FORGET_S
        }
        if peer not in self._retries and len(self._retries) >= REDIALED_PEERS_MAX:
            return
        known = self._retries.get(peer)
        if known and known.found and now > known.asked_at + REDIAL_HEALTHY_S:
            del self._retries[peer]
        retry = self._retries.setdefault(peer, _Retry(now, now))
        retry.asked_at = now
        if now >= retry.next_at and peer not in self._sought and not self._due.full():
            self._sought.add(peer)
            retry.num_tries += 1
            retry.next_at = now + backoff_s(REDIAL_PAUSE_S[0], retry.num_tries, REDIAL_PAUSE_S[1])
            self._due.put_nowait(peer)

    async def run(self) -> None:
        async with asyncio.TaskGroup() as tasks:
            for number in range(REDIALS_AT_ONCE):
                tasks.create_task(self._work(), name=f"redial {number}")

    async def _work(self) -> None:
        while True:
            peer = await self._due.get()
            try:
                await self.find(peer)
            except OSError as error:
                logger.debug("%s is not found: %s", peer, error)
            else:
                logger.info("%s is found", short_id(peer))
                retry = self._retries.get(peer)
                if retry:
                    retry.found = True
            finally:
                self._sought.discard(peer)


async def _first_success(*dials: Awaitable[None]) -> None:
    """Returns once any dial succeeds. Otherwise raises ConnectionError with all their reasons."""
    errors: dict[int, ConnectionError] = {}

    async def attempt(number: int, dial: Awaitable[None]) -> None:
        try:
            await dial
        except ConnectionError as error:
            errors[number] = error
        else:
            for task in attempts:
                task.cancel()

    async with asyncio.TaskGroup() as tasks:
        attempts = [tasks.create_task(attempt(*each), name="dial") for each in enumerate(dials)]
    if len(errors) == len(dials):
        raise combined(*(errors[number] for number in sorted(errors)))


@dataclass(slots=True)
class _Retry:
    """The backoff of one peer.

    `asked_at` is when a request last failed. `found` says whether a redial has reached the peer.
    """

    next_at: float
    asked_at: float
    num_tries: int = 0
    found: bool = False
