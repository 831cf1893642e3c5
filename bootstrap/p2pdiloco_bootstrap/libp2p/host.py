"""A libp2p host: p2pd, its tunnel, the DHT, and HTTP over libp2p streams.

`open_host` starts all of it and stops it on exit. Callers send requests with `host.session()`, and
answer them with `host.serving(app)`. Background tasks redial lost peers, find relays, and renew the
DHT record that tells others our addresses.

Peers that cannot dial each other connect in one of two ways. A libp2p circuit passes through
another peer of the run, at which the receiver has a reservation. Or the tunnel, a child process
like p2pd, carries p2pd's connections over QUIC. Tunnels meet at iroh relays, such as the free ones
that a third party runs.

A host opens even if no bootstrap peer answers: it keeps trying, and `host.bootstraps()` gives the
reason for each address. It calls and serves only those whom its `Gate` admits. The exception is a
peer that holds an invite and only tests the connection; see `Visits`.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Coroutine, Iterable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from itertools import chain
from typing import Any, NoReturn, Protocol

import aiohttp
from aiohttp import web

from p2pdiloco.bandwidth.distance import Distance
from p2pdiloco.bandwidth.relay_share import RelayLoad
from p2pdiloco_bootstrap.libp2p import interfaces
from p2pdiloco_bootstrap.libp2p.connections.connection_pruning import (
    close_dead_links,
    close_if_dead,
    replace_relayed_links,
)
from p2pdiloco_bootstrap.libp2p.connections.dialer import Dialer, Redialer
from p2pdiloco_bootstrap.libp2p.connections.neighbours import BootstrapStatus, Neighbours
from p2pdiloco_bootstrap.libp2p.dht import allow_for, dht_node, p2p_client, translated
from p2pdiloco_bootstrap.libp2p.host_options import (
    HostOptions,
    by_peer,
    check_port_is_free,
    local_host,
    may_need_relays,
    p2pd_arguments,
    raise_descriptor_limit,
    relay_addresses,
    why_tunnel_is_off,
)
from p2pdiloco_bootstrap.libp2p.nat import paths
from p2pdiloco_bootstrap.libp2p.nat.host_tunnel import TunnelledControl, TunnelUpkeep, tunnel_for
from p2pdiloco_bootstrap.libp2p.nat.meeting_points import MEETING_PROTOCOL, meeting_point
from p2pdiloco_bootstrap.libp2p.nat.reach import PeerPath
from p2pdiloco_bootstrap.libp2p.nat.reachability import Reachability, one_per_family
from p2pdiloco_bootstrap.libp2p.nat.relay import running_relay, stop_relaying
from p2pdiloco_bootstrap.libp2p.p2pd.control import CONTROL_TIMEOUT_S, Stream
from p2pdiloco_bootstrap.libp2p.p2pd.control_sockets import socket_prefix
from p2pdiloco_bootstrap.libp2p.p2pd.p2pd import NetworkDaemon, running_p2pd
from p2pdiloco_bootstrap.libp2p.traffic.tcp_meter import TcpMeter
from p2pdiloco_bootstrap.libp2p.transport.handshake import (
    ADMISSION_PROTOCOL,
    Handshakes,
    NotAdmitted,
)
from p2pdiloco_bootstrap.libp2p.transport.streams import (
    HTTP_PROTOCOL,
    StreamHandler,
    http_server,
    new_session,
    open_http,
)
from p2pdiloco_bootstrap.membership import addresses as multiaddrs
from p2pdiloco_bootstrap.membership import protobuf
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_bootstrap.membership.relay_urls import OWN_RELAYS, is_free_relay, is_url

logger = logging.getLogger(__name__)

RELAYS_MAX = 4
"""The most dedicated relays that a host uses, since its record has no room for more addresses."""

CLOSE_TIMEOUT_S = 2.0
"""The timeout of each step of the shutdown."""

ANNOUNCE_POLL_S = 2.0
"""How often the host checks whether its DHT record is out of date."""
ANNOUNCE_RETRY_S = 5.0
"""The wait after a record could not be stored."""

INTERFACES_POLL_S = 5.0
"""A change of this machine's networks is noticed within this time."""


class Directory(Protocol):
    """Publishes a host's addresses and looks up those of others; see `Discovery`."""

    async def announce_again(self) -> None:
        """Renews the host's record with its current addresses, or raises OSError."""

    async def look_up(self, peer: str) -> None:
        """Refreshes the host's addresses of `peer`, or raises OSError."""


class Host:
    """A running libp2p host, as `open_host` yields it."""

    def __init__(
        self,
        identity: Identity,
        options: HostOptions,
        daemon: NetworkDaemon,
        control: TunnelledControl,
        p2p: Any,
        dht: Any,
        handshakes: Handshakes,
    ) -> None:
        self.identity = identity
        self.gate = options.gate
        self.round_trips = options.round_trips
        self.key_use = options.key_use
        self.tunnel = control.tunnel
        self.last_addresses: tuple[str, ...] = ()
        """The last result of `addresses`."""
        self.num_dependents = 0
        """The number of members that need this host as their only relay, according to the DHT."""
        self.relay_loads: dict[str, RelayLoad] = {}
        """The load of each relay in use, which may include this host, according to the DHT."""
        self.uplink = 0.0
        """The measured uplink in bytes per second, which our record publishes, or 0."""
        self.dht = dht
        """hivemind's DHTNode."""
        self._options = options
        self._daemon = daemon
        self._control = control
        self._local_networks = interfaces.LocalNetworks()
        self._p2p = p2p
        self._handshakes = handshakes
        self._session = new_session(self.open_stream, self.seek, options.throttle, self.require_run)
        bootstraps = by_peer(options.bootstraps)
        relays = by_peer((*options.relays, *relay_addresses(options.bootstraps)))
        contacts = {contact.peer: contact.addresses for contact in options.contacts}
        for configured in (bootstraps, relays, contacts):
            configured.pop(self.peer_id, None)
        self._given_relays = tuple(relays)
        self._dialer = Dialer(
            control, options.round_trips, contacts | relays | bootstraps, self.tunnel
        )
        self._neighbours = Neighbours(bootstraps, control, self._reach, dht, handshakes.require)
        self._neighbours.contacts = tuple(peer for peer in contacts if peer not in bootstraps)
        self._directory: Directory | None = None
        self._redialer = Redialer(self._find)
        self._maintenance: list[asyncio.Task[None]] = []
        self._reachability: Reachability | None = None
        """None for a host that never has to be reached through relays."""
        if may_need_relays(options):
            asks_for_dial_back = options.reachability != "private" and not options.announced
            self._reachability = Reachability(
                control,
                self.peer_id,
                bootstraps,
                asks_for_dial_back,
                options.round_trips,
                self.gate.admits,
            )
            self._reachability.assumes_public = options.reachability == "public"
        # The DHT has named no relays yet, so this takes only the given ones.
        self.use_relays(())

    @property
    def peer_id(self) -> str:
        return self.identity.peer_id

    @property
    def daemon_pid(self) -> int:
        return self._daemon.pid

    @property
    def is_silent(self) -> bool:
        """Whether p2pd does not answer at the moment. Its last list of connections is then
        stale."""
        return self._daemon.is_silent

    def session(self) -> aiohttp.ClientSession:
        """Returns the session for requests to `peer_url(peer, path)`. The host closes it."""
        return self._session

    async def addresses(self) -> list[str]:
        """Returns our current multiaddrs with `/p2p/PEER`, with the relayed ones last."""
        found = list(self._options.announced) or await self._direct_addresses()
        relayed = self._reachability.relayed_addresses() if self._reachability else []
        ours = [f"{address}/p2p/{self.peer_id}" for address in (*found, *relayed)]
        self.last_addresses = tuple(ours)
        return ours

    async def _direct_addresses(self) -> list[str]:
        """Returns our own addresses, including the one at which a peer has dialed us back."""
        confirmed = self._reachability and self._reachability.confirmed
        # Only a wildcard expands to two addresses, one for each IP family.
        is_wildcard = len(multiaddrs.listen_addresses(*self._options.listen)) > 1
        local = interfaces.local_interfaces() if is_wildcard else ()
        reported = await self._control.addresses()
        return interfaces.own_addresses([confirmed, *reported] if confirmed else reported, local)

    @property
    def is_dialable(self) -> bool | None:
        """Whether the last peer that tried to dial us back has succeeded, or None if none has
        tried."""
        return self._reachability.dialable if self._reachability else None

    async def entry_addresses(self) -> list[str]:
        """Returns our addresses for an invite.

        They include a circuit through each dedicated relay that answers, even if we have no
        reservation there. A newcomer can then find the members through that relay while we are
        away.
        """
        ours = await self.addresses()
        for relay in self.connected_relays():
            if relay not in multiaddrs.relays_in(ours):
                direct = (a for a in self._dialer.latest(relay) if not multiaddrs.is_relayed(a))
                circuits = (multiaddrs.through(each, relay) for each in one_per_family(direct))
                ours += [f"{circuit}/p2p/{self.peer_id}" for circuit in circuits]
        return ours

    @property
    def may_use_upnp(self) -> bool:
        return self._options.upnp

    def reach(self) -> str | None:
        """Describes how others reach this host. Returns None if all are on this machine."""
        if self._options.announced:
            return "other nodes dial this one at the address that it announces"
        by_tunnel = paths.reach_by_tunnel(self.tunnel)
        if self._reachability is None or (by_tunnel and self._reachability.needs_relays):
            return by_tunnel
        return self._reachability.sentence()

    def tunnel_state(self) -> str | None:
        """Describes the tunnel. Returns None in a run that names no relays."""
        if self.tunnel:
            return paths.describe_tunnel(self.tunnel)
        if self._options.tunnel_relays:
            return f"off: {why_tunnel_is_off(self._options)}"
        return None

    def paths(self) -> dict[str, PeerPath]:
        """Returns the most recently seen path to each peer, or why it has none."""
        return paths.describe_paths(self._control.last_connections, self._dialer.failures)

    def distance_to(self, peer: str) -> Distance | None:
        """Returns the distance of a peer's shortest connection, or None if none is known yet."""
        round_trip_s = self.round_trips.least(peer)
        outer_ips = self._control.outer_ips()
        distances = (
            self._local_networks.distance_to(ip, round_trip_s, outer_ips)
            for ip in self._control.remote_ips.get(peer, ())
        )
        return min(filter(None, distances), default=None)

    def distances(self) -> dict[str, Distance]:
        """Returns the distances of the connected peers, as far as they are known."""
        found = {peer: self.distance_to(peer) for peer in self._control.remote_ips}
        return {peer: distance for peer, distance in found.items() if distance}

    def why_stays_relayed(self) -> str | None:
        """Returns the cause if this host depends on a free relay for all its tunnels."""
        if self.tunnel is None:
            return None
        return paths.why_stays_relayed(self.tunnel, self._control.last_connections)

    def may_send_bulk(self, peer: str) -> bool:
        """Whether optional traffic to this peer is sure not to go through a free relay."""
        if not (self.tunnel and any(map(is_free_relay, self.tunnel.urls))):
            return True
        return paths.avoids_free_relays(peer, self._control.last_connections)

    def use_relays(self, found: Iterable[str]) -> None:
        """Stays connected to the dedicated relays: the given ones, and those `found` in the DHT."""
        known = (relay for relay in (*self._given_relays, *found) if self._dialer.latest(relay))
        relays = tuple(dict.fromkeys(known))[:RELAYS_MAX]
        self._neighbours.keep_relays({relay: self._dialer.latest(relay) for relay in relays})
        if self._reachability:
            self._reachability.relays = relays

    async def relays_in_use(self) -> tuple[str, ...]:
        """Returns the run's own relays that carry our connections to peers without a direct one."""
        relayed = multiaddrs.only_relayed(await self.connections())
        relays = multiaddrs.relays_in(chain.from_iterable(relayed.values()))
        return tuple(relay for relay in relays if not is_url(relay))

    def consult(self, directory: Directory) -> None:
        """Uses `directory` to announce our new addresses and to look up lost peers."""
        self._directory = directory

    async def connections(self) -> dict[str, tuple[str, ...]]:
        """Returns the peers that are connected now, with the addresses in use."""
        return await self._control.connections()

    def bootstraps(self) -> tuple[BootstrapStatus, ...]:
        """Returns whether each bootstrap peer is connected, and if not, why."""
        return self._neighbours.statuses()

    def forget_contacts(self) -> None:
        """Stops dialing the invite's contacts, once the node knows the members by itself."""
        self._neighbours.contacts = ()

    def has_tunnel(self, peer: str) -> bool:
        """Whether the peer has a tunnel, which we assume unless its record says otherwise."""
        return self._dialer.has_tunnel(peer)

    def connected_relays(self) -> tuple[str, ...]:
        """Returns the dedicated relays that are connected and admitted."""
        return tuple(filter(self.gate.admits, self._neighbours.connected_relays()))

    def remember(self, peer: str, addresses: Sequence[str], has_tunnel: bool | None = None) -> None:
        """Keeps addresses (with or without `/p2p/PEER`) to dial `peer` when a request needs it."""
        if peer != self.peer_id and addresses:
            self._dialer.remember(peer, addresses, has_tunnel)

    async def connect(self, peer: str, addresses: Sequence[str] = ()) -> None:
        """Dials `peer` at all known addresses. Raises ConnectionError with the reason for each."""
        self.remember(peer, addresses)
        await self._dialer.connect(peer)

    def greet(self, peer: str) -> None:
        """Repeats the handshake with a member, in the background.

        The handshake carries the owner's signed orders, such as revocations. A host that receives
        no heartbeats learns of new orders in this way.
        """
        self._handshakes.greet(peer)

    async def call(self, peer: str, protocol: str, message: bytes, timeout_s: float) -> bytes:
        """Exchanges one short message with a peer that need not be a member, or raises OSError."""
        await self.connect(peer)
        timeout_s = self.round_trips.timeout_s(peer, timeout_s)
        request = protobuf.delimited(message)
        try:
            async with self._control.calling(peer, protocol, request, timeout_s) as reply:
                return await protobuf.read_delimited(reply)
        except EOFError as error:
            raise ConnectionError("it hung up") from error

    async def answer(self, protocol: str, handler: StreamHandler) -> None:
        """Calls `handler(info, reader, writer)` for each stream of `protocol`, even from
        strangers."""
        async with asyncio.timeout(CONTROL_TIMEOUT_S):
            await translated(self._p2p.add_binary_stream_handler(protocol, handler))

    @asynccontextmanager
    async def serving(self, app: web.Application) -> AsyncIterator[None]:
        """Serves `app` (from `serving.new_application`) to the peers that open a stream to us."""
        async with http_server(app, self._handshakes, self._options.throttle) as on_stream:
            try:
                await self.answer(HTTP_PROTOCOL, on_stream)
                yield
            finally:
                with suppress(OSError):  # p2pd may be gone
                    async with asyncio.timeout(CLOSE_TIMEOUT_S):
                        await translated(self._p2p.remove_binary_stream_handler(HTTP_PROTOCOL))

    async def watch(self) -> NoReturn:
        """Raises `DaemonEnded` when p2pd exits or hangs, or the error of a background task."""
        ended = asyncio.create_task(self._daemon.wait_ended(), name="p2pd ends")
        try:
            await asyncio.wait((ended, *self._maintenance), return_when=asyncio.FIRST_COMPLETED)
        finally:
            ended.cancel()
        if ended.done():
            raise ended.result()
        for task in self._maintenance:
            if task.done():
                task.result()
        raise AssertionError("the maintenance of a host never returns")

    async def open_stream(self, peer: str) -> Stream:
        """Opens an HTTP stream to the peer. If that fails, it schedules a redial and raises."""
        try:
            return await self._open_stream(peer)
        except ConnectionError, asyncio.CancelledError:  # the caller may have timed out
            self.seek(peer)
            raise

    async def require_run(self, peer: str) -> None:
        """Raises ConnectionError unless a connected peer holds the spec of our run."""
        await self._handshakes.require(peer, in_run=True)

    def seek(self, peer: str) -> None:
        """Schedules a redial of a peer that did not answer, with backoff."""
        self._redialer.schedule(peer)

    async def _open_stream(self, peer: str) -> Stream:
        """Opens a stream, and dials the peer first if that turns out to be necessary."""
        try:
            return await self._open_to_member(peer)
        except ConnectionError as error:
            if not self._dialer.latest(peer) or isinstance(error, NotAdmitted):
                raise
        await self.connect(peer)
        return await self._open_to_member(peer)

    async def _open_to_member(self, peer: str) -> Stream:
        await self._handshakes.require(peer)
        return await open_http(self._control, peer)

    def _adapt_dht(self, connected: Iterable[str]) -> None:
        """Adapts the DHT's timeout to the slowest connected member."""
        trips = (self.round_trips.to(peer) for peer in connected if self.gate.admits(peer))
        allow_for(self.dht, max(trips, default=0.0))

    async def _maintain(self) -> None:
        """Runs the background tasks that keep the host connected and announced."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._neighbours.maintain(), name="neighbours")
            tasks.create_task(self._redialer.run(), name="redial")
            test = partial(close_if_dead, self._control, self.round_trips)
            pruning = close_dead_links(self._control, test)
            tasks.create_task(pruning, name="dead links")
            replacing = replace_relayed_links(self._control, self._dialer.latest, self.connect)
            tasks.create_task(replacing, name="relayed links")
            if self._reachability:
                tasks.create_task(self._reachability.maintain(), name="reachability")
            if self._reachability or self._options.announced:
                tasks.create_task(self._announce_changes(), name="new addresses")

    async def _follow_interfaces(self) -> None:
        while True:
            try:
                self._local_networks = interfaces.LocalNetworks.read()
            except OSError as error:
                logger.debug("cannot list the network interfaces: %s", error)
            await asyncio.sleep(INTERFACES_POLL_S)

    async def _reach(self, peer: str) -> None:
        """Dials a bootstrap peer or a relay, or raises ConnectionError.

        A failure also schedules a look-up and a redial, since the peer may have moved.
        """
        try:
            await self.connect(peer)
        except ConnectionError:
            self.seek(peer)
            raise

    async def _find(self, peer: str) -> None:
        """Looks up and dials a peer that a request did not reach, or raises ConnectionError."""
        if peer in await self._control.connections():
            await close_if_dead(self._control, self.round_trips, peer)
        if self._directory:
            await self._directory.look_up(peer)
        await self.connect(peer)

    async def _announce_changes(self) -> None:
        """Renews our record whenever our addresses, our relays in use or our uplink have
        changed."""
        announced = None
        while True:
            await asyncio.sleep(ANNOUNCE_POLL_S)
            try:
                present = set(await self.addresses()), await self.relays_in_use(), self.uplink
                if self._directory and present != announced:
                    await self._directory.announce_again()
                    announced = present
            except OSError as error:
                logger.debug("cannot renew our record in the DHT: %s", error)
                await asyncio.sleep(ANNOUNCE_RETRY_S)

    async def _close(self) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(CLOSE_TIMEOUT_S):
                await self._session.close()


@asynccontextmanager
async def open_host(options: HostOptions) -> AsyncIterator[Host]:
    """Starts a host, and stops it on exit.

    p2pd starts first, and then the DHT. The handshakes and the tunnel must run before the first
    dial of the bootstrap peers, which comes last.

    Raises UserError if this machine or the options do not allow a host.
    """
    identity = Identity.load_or_create(options.identity_path)
    listen = ",".join(multiaddrs.listen_addresses(*options.listen))
    check_port_is_free(*options.listen)
    by_peer((*options.bootstraps, *options.relays))  # This raises for a malformed address.
    raise_descriptor_limit()
    async with AsyncExitStack() as stack:
        sockets = stack.enter_context(socket_prefix(options.identity_path))
        arguments = p2pd_arguments(options, listen, f"/unix{sockets}p2pd.sock")
        port = options.listen[1]
        local = multiaddrs.listen_address(local_host(options), port) if port else None
        starting = (
            running_relay(arguments, identity.peer_id, sockets, local)
            if options.reachability == "public" and options.may_relay
            else running_p2pd(arguments)
        )
        daemon = await stack.enter_async_context(starting)
        control = TunnelledControl(f"{sockets}p2pd.sock")
        control.tunnel = await tunnel_for(identity, options, control)
        handshakes = Handshakes(options.gate, control, options.round_trips)
        p2p = await stack.enter_async_context(p2p_client(sockets, handshakes, options.throttle))
        # p2pd runs a small relay service whatever its flags say; see `relay`.
        if not options.may_relay:
            await stop_relaying(p2p)
        dht = await stack.enter_async_context(dht_node(p2p, identity))
        host = Host(identity, options, daemon, control, p2p, dht, handshakes)
        stack.push_async_callback(host._close)

        def maintain(work: Coroutine[None, None, None], name: str) -> None:
            host._maintenance.append(asyncio.create_task(work, name=name))
            stack.push_async_callback(_cancelled, host._maintenance[-1])

        maintain(daemon.kill_when_hung(control.connections), "p2pd watchdog")
        maintain(host._follow_interfaces(), "interfaces")
        if options.throttle:
            meter = TcpMeter(daemon.pid)
            stack.push_async_callback(options.throttle.take_last_reading, meter, host.tunnel)
            metering = options.throttle.follow(meter, host.tunnel)
            maintain(metering, "traffic meter")
        maintain(handshakes.run(), "handshakes")
        await host.answer(ADMISSION_PROTOCOL, handshakes.answer)
        maintain(options.round_trips.measure(control, host._adapt_dht), "round trips")
        if host.tunnel:  # The first dial of a bootstrap peer may need it.
            upkeep = TunnelUpkeep(
                options, control, host._dialer, host._neighbours, host.connected_relays
            )
            maintain(upkeep.run(), "tunnel")
        if OWN_RELAYS in options.tunnel_relays and options.reachability == "public":
            serving = meeting_point(options.gate.admits, handshakes.require)
            await host.answer(MEETING_PROTOCOL, await stack.enter_async_context(serving))
        await host._neighbours.refresh()
        maintain(host._maintain(), "host")
        yield host


async def _cancelled(task: asyncio.Task[None]) -> None:
    """Cancels `task`, and raises its exception if it had already failed."""
    task.cancel()
    await asyncio.wait((task,))  # Unlike `await task`, this raises only if the caller is cancelled.
    if not task.cancelled():
        task.result()
