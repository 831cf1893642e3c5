"""A libp2p host: p2pd, the DHT, and HTTP over libp2p streams.

`open_host` starts all of it and stops it on exit. A host opens even if no bootstrap peer answers:
it keeps trying, and `host.bootstraps()` gives the reason for each address. With a gate, it calls
and serves members only.
"""

import asyncio
import errno
import logging
from collections import Counter, OrderedDict
from collections.abc import AsyncIterator, Coroutine, Iterable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal, NoReturn, Protocol

import aiohttp
from aiohttp import web
from aiohttp.typedefs import Handler, Middleware

from p2pdiloco.errors import UserError
from p2pdiloco_bootstrap.libp2p.connection_pruning import close_dead_links, replace_relayed_links
from p2pdiloco_bootstrap.libp2p.control import CONTROL_TIMEOUT_S, P2pdClient, Stream
from p2pdiloco_bootstrap.libp2p.control_sockets import socket_prefix
from p2pdiloco_bootstrap.libp2p.dht import dht_node, p2p_client, translated
from p2pdiloco_bootstrap.libp2p.handshake import ADMISSION_PROTOCOL, Handshakes, NotAdmitted
from p2pdiloco_bootstrap.libp2p.limits import FIRST_PEER, MEMBER, raise_descriptor_limit
from p2pdiloco_bootstrap.libp2p.neighbours import BootstrapStatus, Neighbours
from p2pdiloco_bootstrap.libp2p.p2pd import NetworkDaemon, running_p2pd
from p2pdiloco_bootstrap.libp2p.ports import probe_port
from p2pdiloco_bootstrap.libp2p.reachability import Reachability
from p2pdiloco_bootstrap.libp2p.redial import Redialer
from p2pdiloco_bootstrap.libp2p.relay import running_relay, stop_relaying
from p2pdiloco_bootstrap.libp2p.serving import (
    MAX_REQUESTS,
    MAX_REQUESTS_PER_PEER,
    counted,
    current_sender,
)
from p2pdiloco_bootstrap.libp2p.streams import PackedStream, attach, new_session
from p2pdiloco_bootstrap.libp2p.tcp_meter import TcpMeter
from p2pdiloco_bootstrap.libp2p.throttle import Throttle
from p2pdiloco_bootstrap.membership import addresses as multiaddrs
from p2pdiloco_bootstrap.membership.gate import Gate
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_bootstrap.membership.visits import VISIT_HEADER

log = logging.getLogger(__name__)

HTTP_PROTOCOL = "/p2pdiloco/http/1"
PACKED_PROTOCOL = "/p2pdiloco/packed-http/1"
HTTP_PROTOCOLS = (PACKED_PROTOCOL, HTTP_PROTOCOL)
"""The preferred one comes first. Earlier releases speak only the last."""

PING_PROTOCOL = "/ipfs/ping/1.0.0"
PING = bytes(32)
PING_TIMEOUT_S = 3.0
"""Many times a round trip, relayed ones included."""

CONNECT_TIMEOUT_S = 8.0
"""The timeout for dialing all of a peer's addresses at once, relayed ones included."""

CLOSE_TIMEOUT_S = 2.0
"""The timeout of each step of the shutdown."""

ANNOUNCE_RETRY_S = 5.0

RELAY_BUFFER_BYTES = 16 * 1024
"""Two per relayed connection, of which a relay may carry thousands. p2pd's default is 16 MiB."""

ADDRESS_BOOK_PEERS = 4096
"""Peers whose addresses we remember; those not heard of for longest go first."""

CONNECTIONS_PER_PEER = 2 * MAX_REQUESTS_PER_PEER
CONNECTIONS = 2 * MAX_REQUESTS
"""Streams served at once, idle ones included; one more is closed unread."""
STRANGERS_CONNECTIONS = 128
"""Streams of peers that are not admitted yet are counted apart, and cannot crowd out members."""

_SERVER_KEEP_ALIVE_S = 30.0


@dataclass(frozen=True, slots=True, kw_only=True)
class HostOptions:
    identity_path: Path
    listen: tuple[str, int] = ("0.0.0.0", 0)
    """IP address and port; port 0 takes a free one."""
    bootstraps: tuple[str, ...] = ()
    """Multiaddrs with `/p2p/PEER`; also the first that a host behind NAT asks for a relay slot."""
    reachability: Literal["auto", "public", "private"] = "auto"
    """public: be a relay from the start; private: nobody can dial it; auto: let peers find out."""
    announced: tuple[str, ...] = ()
    """Multiaddrs to tell others instead of what p2pd finds out, as behind a forwarded port."""
    gate: Gate | None = None
    """None in a run that is open to anybody."""
    throttle: Throttle | None = None
    """It caps and counts the traffic, except what p2pd relays for others."""
    may_relay: bool = True


class Directory(Protocol):
    """Publishes a host's addresses and looks up those of others; see `Discovery`."""

    async def announce_again(self) -> None:
        """Renews the host's record with its current addresses, or raises OSError."""

    async def look_up(self, peer: str) -> None:
        """Refreshes the host's addresses of `peer`, or raises OSError."""


class Host:
    """A running host; made by `open_host`."""

    def __init__(
        self,
        identity: Identity,
        options: HostOptions,
        daemon: NetworkDaemon,
        control: P2pdClient,
        p2p: Any,
        dht: Any,
        handshakes: Handshakes | None,
    ) -> None:
        self.identity = identity
        self.gate = options.gate
        self.last_addresses: tuple[str, ...] = ()
        """The last result of `addresses`."""
        self.dht = dht
        """hivemind's DHTNode."""
        self._options = options
        self._daemon = daemon
        self._control = control
        self._p2p = p2p
        self._handshakes = handshakes
        self._session = new_session(self.open_stream, self.seek, options.throttle)
        self._address_book: OrderedDict[str, tuple[str, ...]] = OrderedDict()
        bootstraps = _by_peer(options.bootstraps)
        self._neighbours = Neighbours(bootstraps, control, self.connect, dht, self._require_member)
        self._addresses_changed = asyncio.Event()
        self._directory: Directory | None = None
        self._redialer = Redialer(self._find)
        self._maintenance: list[asyncio.Task[None]] = []
        self._reachability: Reachability | None = None
        if _may_need_relays(options):
            asks, on_change = options.reachability == "auto", self._addresses_changed.set
            self._reachability = Reachability(control, self.peer_id, bootstraps, asks, on_change)

    @property
    def peer_id(self) -> str:
        return self.identity.peer_id

    @property
    def daemon_pid(self) -> int:
        return self._daemon.pid

    def session(self) -> aiohttp.ClientSession:
        """Returns the session for requests to `peer_url(peer, path)`. The host closes it."""
        return self._session

    async def addresses(self) -> list[str]:
        """Our multiaddrs with `/p2p/PEER`, as they are now; relayed ones last."""
        if self._options.announced:
            found = list(self._options.announced)
        else:
            found = await self._control.addresses()
        elsewhere = [address for address in found if not multiaddrs.is_loopback(address)]
        relayed = self._reachability.relayed_addresses() if self._reachability else []
        ours = [f"{address}/p2p/{self.peer_id}" for address in (*(elsewhere or found), *relayed)]
        self.last_addresses = tuple(ours)
        return ours

    def reach(self) -> str | None:
        """Describes how others reach this host. Returns None if the options settle that."""
        return self._reachability.sentence() if self._reachability else None

    def consult(self, directory: Directory) -> None:
        """Uses `directory` to announce our new addresses and to look up lost peers."""
        self._directory = directory

    async def connections(self) -> dict[str, tuple[str, ...]]:
        """Peers we are connected to now, with the addresses in use."""
        return await self._control.connections()

    def bootstraps(self) -> tuple[BootstrapStatus, ...]:
        """Returns whether each bootstrap peer is connected, and if not, why."""
        return self._neighbours.statuses()

    def remember(self, peer: str, addresses: Sequence[str]) -> None:
        """Keeps addresses (with or without `/p2p/PEER`) to dial `peer` when a request needs it."""
        if peer == self.peer_id or not addresses:
            return
        self._address_book[peer] = tuple(a.removesuffix(f"/p2p/{peer}") for a in addresses)
        self._address_book.move_to_end(peer)
        if len(self._address_book) > ADDRESS_BOOK_PEERS:
            self._address_book.popitem(last=False)

    def _remembered(self, peer: str) -> tuple[str, ...]:
        return self._address_book.get(peer, ())

    async def connect(self, peer: str, addresses: Sequence[str] = ()) -> None:
        """Dials `peer` at all addresses known; ConnectionError names the reason for each."""
        self.remember(peer, addresses)
        encoded = []
        for address in self._remembered(peer):
            with suppress(UserError):  # written by another peer: a strange one is just not used
                encoded.append(multiaddrs.encode(address))
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                await self._control.connect(peer, encoded)
        except TimeoutError:
            raise ConnectionError(f"no answer within {CONNECT_TIMEOUT_S:.0f} s") from None

    @asynccontextmanager
    async def serving(self, app: web.Application) -> AsyncIterator[None]:
        """Serves `app` (from `serving.new_application`) to the peers that open a stream to us."""
        if self._handshakes:
            app.middlewares.insert(0, _members_only(self._handshakes))
        runner = web.AppRunner(
            app, shutdown_timeout=CLOSE_TIMEOUT_S, keepalive_timeout=_SERVER_KEEP_ALIVE_S,
            access_log=None,
        )  # fmt: skip
        await runner.setup()
        assert runner.server is not None
        server, of_members, of_strangers = runner.server, Counter[str](), Counter[str]()

        async def on_stream(info: Any, *stream: Any) -> None:
            peer = info.peer_id.to_base58()
            open_streams, most = of_members, CONNECTIONS
            if self.gate and not self.gate.admits(peer):
                open_streams, most = of_strangers, STRANGERS_CONNECTIONS
            if open_streams[peer] >= CONNECTIONS_PER_PEER or open_streams.total() >= most:
                stream[1].transport.abort()
                return
            current_sender.set(peer)
            with counted(open_streams, peer):
                await attach(server(), _marked(info.proto, stream), self._options.throttle).ended

        try:
            async with asyncio.timeout(CONTROL_TIMEOUT_S):
                for protocol in HTTP_PROTOCOLS:
                    await translated(self._p2p.add_binary_stream_handler(protocol, on_stream))
            yield
        finally:
            with suppress(OSError):  # p2pd may be gone
                async with asyncio.timeout(CLOSE_TIMEOUT_S):
                    for protocol in HTTP_PROTOCOLS:
                        await translated(self._p2p.remove_binary_stream_handler(protocol))
            await runner.cleanup()

    async def watch(self) -> NoReturn:
        """Raises `DaemonEnded` when p2pd exits, or the exception of a failed background task."""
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
        """A stream to the peer's application; ConnectionError tells why there is none."""
        try:
            return await self._open_stream(peer)
        except (ConnectionError, asyncio.CancelledError):  # the caller may have timed out
            self.seek(peer)
            raise

    def seek(self, peer: str) -> None:
        """Schedules a redial of a peer that did not answer, with backoff."""
        self._redialer.schedule(peer)

    async def _open_stream(self, peer: str) -> Stream:
        try:
            return await self._open_to_member(peer)
        except ConnectionError as error:
            if peer not in self._address_book or isinstance(error, NotAdmitted):
                raise
        await self.connect(peer)
        return await self._open_to_member(peer)

    async def _open_to_member(self, peer: str) -> Stream:
        await self._require_member(peer)
        return _marked(*await self._control.negotiate(peer, HTTP_PROTOCOLS))

    async def _require_member(self, peer: str) -> None:
        if self._handshakes:
            await self._handshakes.require(peer)

    async def _maintain(self) -> None:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._neighbours.maintain(), name="neighbours")
            tasks.create_task(self._redialer.run(), name="redial")
            tasks.create_task(close_dead_links(self._control), name="dead links")
            replacing = replace_relayed_links(self._control, self._remembered, self.connect)
            tasks.create_task(replacing, name="relayed links")
            if self._reachability:
                tasks.create_task(self._reachability.maintain(), name="reachability")
                tasks.create_task(self._announce_changes(), name="new addresses")

    async def _find(self, peer: str) -> None:
        """Looks up and dials a peer that a request did not reach, or raises ConnectionError.

        A silently dead connection is closed first: p2pd would keep it for 40 seconds, and prefer it
        to a relayed one that works.
        """
        if peer in await self._control.connections() and not await self._answers(peer):
            await self._control.disconnect(peer)
        if self._directory:
            await self._directory.look_up(peer)
        await self.connect(peer)

    async def _answers(self, peer: str) -> bool:
        """Whether the peer's p2pd sends a ping back."""
        try:
            async with self._control.calling(peer, PING_PROTOCOL, PING, PING_TIMEOUT_S) as reply:
                return await reply.readexactly(len(PING)) == PING
        except (OSError, EOFError):
            return False

    async def _announce_changes(self) -> None:
        """Writes our record anew when our addresses have changed."""
        while True:
            await self._addresses_changed.wait()
            self._addresses_changed.clear()
            if self._directory:
                try:
                    await self._directory.announce_again()
                except OSError as error:
                    log.debug("cannot renew our record in the DHT: %s", error)
                    self._addresses_changed.set()
                    await asyncio.sleep(ANNOUNCE_RETRY_S)

    async def _close(self) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(CLOSE_TIMEOUT_S):
                await self._session.close()


@asynccontextmanager
async def open_host(options: HostOptions) -> AsyncIterator[Host]:
    """A host on the network; UserError when this machine or the options do not allow one."""
    identity = Identity.load_or_create(options.identity_path)
    listen = multiaddrs.listen_address(*options.listen)
    _check_port_is_free(*options.listen)
    _by_peer(options.bootstraps)
    raise_descriptor_limit()
    async with AsyncExitStack() as stack:
        sockets = stack.enter_context(socket_prefix(options.identity_path))
        arguments = _p2pd_arguments(options, listen, f"/unix{sockets}p2pd.sock")
        starting = (
            running_relay(arguments, identity.peer_id, sockets)
            if options.reachability == "public"
            else running_p2pd(arguments)
        )
        daemon = await stack.enter_async_context(starting)
        control = P2pdClient(f"{sockets}p2pd.sock")
        handshakes = Handshakes(options.gate, control) if options.gate else None
        p2p = await stack.enter_async_context(p2p_client(sockets, handshakes, options.throttle))
        if not options.may_relay:
            await stop_relaying(p2p)
        dht = await stack.enter_async_context(dht_node(p2p, identity))
        host = Host(identity, options, daemon, control, p2p, dht, handshakes)
        stack.push_async_callback(host._close)

        def maintain(work: Coroutine[None, None, None], name: str) -> None:
            host._maintenance.append(asyncio.create_task(work, name=name))
            stack.push_async_callback(_cancelled, host._maintenance[-1])

        if options.throttle:
            maintain(options.throttle.follow(TcpMeter(daemon.pid)), "traffic meter")
        if handshakes:
            maintain(handshakes.run(), "handshakes")
            async with asyncio.timeout(CONTROL_TIMEOUT_S):
                adding = p2p.add_binary_stream_handler(ADMISSION_PROTOCOL, handshakes.answer)
                await translated(adding)
        await host._neighbours.refresh()
        maintain(host._maintain(), "host")
        yield host


def _marked(protocol: str, stream: Stream) -> Stream:
    return PackedStream(*stream) if protocol == PACKED_PROTOCOL else stream


def _members_only(handshakes: Handshakes) -> Middleware:
    """Returns a middleware that checks each request, since a connection outlasts a revocation."""

    @web.middleware
    async def check(request: web.Request, handler: Handler) -> web.StreamResponse:
        if VISIT_HEADER in request.headers:
            return await handshakes.gate.visits.serve(current_sender.get(), request, handler)
        if refusal := await handshakes.check(current_sender.get()):
            response = web.Response(status=403, text=f"members only; refused: {refusal.value}")
            response.force_close()
            return response
        return await handler(request)

    return check


def _may_need_relays(options: HostOptions) -> bool:
    """Returns False if we are known to be dialable, or all peers are on this machine."""
    if options.reachability == "auto":
        local = multiaddrs.is_loopback(multiaddrs.listen_address(*options.listen))
        return not local and not options.announced
    return options.reachability == "private"


def _p2pd_arguments(options: HostOptions, listen: str, control: str) -> list[str]:
    local = multiaddrs.is_loopback(listen)
    relays = options.reachability == "public" or (options.reachability == "auto" and not local)
    limits = FIRST_PEER if options.reachability == "public" else MEMBER
    flags: dict[str, object] = {
        "listen": control,
        "id": options.identity_path,
        "hostAddrs": listen,
        "dhtServer": 1,
        "idleTimeout": "30s",
        "persistentConnMaxMsgSize": 4 << 20,
        "connManager": 1,
        "autonat": int(not local),
        "natPortMap": int(not local),
        "relay": 1,
        "relayService": int(relays and options.may_relay),
        "relayBufferSize": RELAY_BUFFER_BYTES,
        "tls": 1,
        **limits.flags(),
    }
    if options.announced:
        flags["announceAddrs"] = ",".join(options.announced)
    if options.reachability != "auto":
        flags[f"forceReachability{options.reachability.title()}"] = 1
    return [f"-{name}={value}" for name, value in flags.items()]


async def _cancelled(task: asyncio.Task[None]) -> None:
    """Cancels `task`, and raises its exception if it had already failed."""
    task.cancel()
    await asyncio.wait((task,))  # Unlike `await task`, it tells the caller's own cancellation.
    if not task.cancelled():
        task.result()


def _by_peer(bootstraps: Iterable[str]) -> dict[str, tuple[str, ...]]:
    """Addresses without `/p2p/PEER`, by peer; UserError for a malformed one."""
    grouped: dict[str, tuple[str, ...]] = {}
    for address in bootstraps:
        transport, peer = multiaddrs.split_peer(address)
        grouped[peer] = (*grouped.get(peer, ()), transport)
    return grouped


def _check_port_is_free(host: str, port: int) -> None:
    """Refuses a port in use. p2pd sets SO_REUSEPORT, so a second one would start there, and each
    would get half the connections."""
    try:
        probe_port(host, port)
    except OSError as error:
        what = (
            "is in use by another program (perhaps another node): stop that one or"
            if error.errno == errno.EADDRINUSE
            else f"cannot be listened on ({error.strerror}):"
        )
        raise UserError(f"port {port} of {host} {what} choose another") from error
