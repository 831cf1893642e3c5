"""Dials and accepts links: QUIC connections that carry p2pd's TCP connections as streams.

This runs in the tunnel's process, on the QUIC library iroh.

Anybody who knows a node's id and relay can open a link. It leads only to p2pd's port, where the
gate asks for a certificate. A peer is a *stranger* until the host, our parent process, has admitted
it. A stranger gets only a few links, streams and bytes, so that it cannot exhaust the node.

Peers are named by their public *key*. Each tunnel process also draws a random *session* token, and
pings exchange those, so that the links to a peer's earlier process can be closed.
"""

import asyncio
import os
import socket
import time
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress

import iroh

from p2pdiloco_bootstrap.tunnel import mirror
from p2pdiloco_bootstrap.tunnel.binding import (
    FAILURES,
    MIRROR_PROTOCOL,
    TUNNEL_PROTOCOL,
    endpoint_id,
    traffic_of,
)
from p2pdiloco_bootstrap.tunnel.messages import DIAL_TIMEOUT_S, PUNCH_S, LinkReport
from p2pdiloco_bootstrap.tunnel.overhead import FAILED_HANDSHAKE_BYTES, Overhead
from p2pdiloco_bootstrap.tunnel.relays import Relays

CHUNK_BYTES = 1 << 17
"""The most bytes copied at once. Each call into iroh has a fixed cost, so chunks are large."""

BATCH_S = (0.002, 0.025)
"""The first and the longest pause between reads while a body arrives. The pause doubles.

Pausing batches the data, since a read costs the same however little it brings. A short message is
delayed by the first pause at most.
"""

PACKET_BYTES = 1000
"""A read of at least this size has emptied a full packet, so more are probably on their way."""

STREAMS_MAX = 4
"""The most streams at once. p2pd needs one, and two while both ends dial. A peer that opens more
loses the link, because iroh buffers about 1 MB for each, whether or not we read it."""

STRANGER_BYTES = 1 << 18
"""We stop reading from a stranger after this many bytes, until the host has admitted it.

The handshakes take 10 kB.
"""

STRANGER_STREAMS = 16
"""A stranger loses its link after opening this many streams, each of which makes work for p2pd."""

PING_TIMEOUT_S = 6.0
"""The time limit of a ping: one round trip on the slowest path that a run allows for."""

SESSION_BYTES = 8
"""The length of the random session token, which distinguishes a peer's processes."""

_CARRY = b"c"
_PING = b"g"

HANDSHAKES_MAX = 64
"""The most incoming handshakes at once. Another ends the oldest, so stalled ones block nobody."""

STRANGERS_MAX = 32
"""The most links of peers that are not admitted. Each can make iroh buffer about 5 MB."""

ADMISSION_S = 5.0
"""A stranger's link is not evicted before this age, which gives a member time to be admitted."""

LINKS_PER_PEER = 10
"""The most links to one peer.

A dial at eight relays may arrive as eight connections, beside one old link in each direction.
"""

LINKS_MAX = 1024
"""The most links in all. p2pd itself keeps half as many connections of a member."""

UNUSED_S = 30.0
"""A link is closed when it has carried nothing for a member in this time."""

PUNCH_POLL_S = 0.05
"""The interval at which a dial looks for the direct path."""


class Link:
    """A QUIC connection to one peer. It carries streams only while `run` is running.

    Each stream is spliced to a local TCP connection with p2pd. To reach the peer, p2pd dials the
    link's listener on loopback. When the peer opens a stream, the link dials p2pd.

    The first byte of a stream says what it is for, since a peer sees no stream before its first
    byte. A stream either carries a connection of p2pd, or is a ping, which shows whether the peer
    has restarted.
    """

    def __init__(
        self,
        connection: iroh.Connection,
        own_session: bytes,
        target: Sequence[str],
        on_change: Callable[[Link], None],
    ) -> None:
        """Wraps a connection, whose incoming streams lead to p2pd at the address `target`.

        `on_change` is called when the link connects to p2pd, or learns the peer's session.
        """
        self.key = connection.remote_id().to_bytes().hex()
        self.session: bytes | None = None
        """The peer's session, once one end has pinged the other."""
        self.is_member = asyncio.Event()
        """Set while the host has admitted the peer."""
        self.began_at = time.monotonic()
        self._connection = connection
        self._own_session = own_session
        self._target = target
        self._on_change = on_change
        self._used_at = self.began_at
        self._direct_at = self.began_at
        self._relay: str | None = ""
        """The URL of the path's relay, None for a direct path, or "" before any path is known."""
        self._remote_address: str | None = None
        self._local_addresses: set[str] = set()
        """The multiaddrs by which p2pd knows this link: that of the listener, and that of each
        connection which the link has made to p2pd."""
        self._num_streams = 0
        self._bytes_read = 0
        self._listener: socket.socket | None = None
        self._is_listening = asyncio.Event()

    @property
    def is_open(self) -> bool:
        return self._connection.close_reason() is None

    @property
    def is_known_to_p2pd(self) -> bool:
        return bool(self._local_addresses)

    async def run(self) -> None:
        """Carries streams in both directions, and returns when the connection has closed."""
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._accept_streams(tasks), name="streams")
                tasks.create_task(self._accept_from_p2pd(tasks), name="listener")
                await self._connection.accept_uni()  # This raises when the connection closes.
                raise ConnectionError("the peer has opened a one-way stream")
        except* FAILURES:
            pass
        finally:
            self.close()
            if self._listener:
                self._listener.close()

    def close(self) -> None:
        self._connection.close(0, b"")

    async def ping(self) -> None:
        """Exchanges sessions with the peer, which also shows that the link works."""
        async with asyncio.timeout(PING_TIMEOUT_S):
            stream = await self._connection.open_bi()
            await stream.send().write_all(_PING + self._own_session)
            await stream.send().finish()
            self.session = await stream.recv().read_to_end(SESSION_BYTES)
        self._on_change(self)

    def listen(self) -> str:
        """Returns the multiaddr on loopback at which p2pd can dial the peer.

        The first call opens the port, and every call counts as a use of the link. Each link has a
        port of its own, because p2pd backs off from an address that has failed.
        """
        if self._listener is None:
            self._listener = socket.create_server(("127.0.0.1", 0))
            self._listener.setblocking(False)
            self._local_addresses.add(_multiaddr_of(self._listener))
            self._is_listening.set()
        self._used_at = time.monotonic()
        return _multiaddr_of(self._listener)

    def unused_s(self) -> float:
        """Returns the time since the link has last carried a stream of a member."""
        if self._num_streams and self.is_member.is_set():
            self._used_at = time.monotonic()
        return time.monotonic() - self._used_at

    def traffic(self) -> tuple[int, int]:
        return traffic_of(self._connection)

    def report(self) -> LinkReport:
        """Describes the link by the path in use, or by the last such path while it has none."""
        path = path_in_use(self._connection.paths())
        if path:
            self._relay = path.remote_addr if path.is_relay else None
            self._remote_address = path.remote_addr if path.is_ip else None
        now = time.monotonic()
        if self._relay is None:
            self._direct_at = now
        return LinkReport(
            key=self.key,
            relay=self._relay,
            remote_address=self._remote_address,
            relayed_s=now - self._direct_at,
            round_trip_ms=path.rtt_ms if path else 0,
            local_addresses=sorted(self._local_addresses),
        )

    async def _accept_streams(self, tasks: asyncio.TaskGroup) -> None:
        """Answers the streams that the peer opens, and raises if it opens too many."""
        num_as_stranger = 0
        while True:
            stream = await self._connection.accept_bi()
            num_as_stranger = 0 if self.is_member.is_set() else num_as_stranger + 1
            if self._num_streams >= STREAMS_MAX or num_as_stranger > STRANGER_STREAMS:
                raise ConnectionError("the peer has opened too many streams")
            self._num_streams += 1
            tasks.create_task(self._answer(stream), name="stream")

    async def _accept_from_p2pd(self, tasks: asyncio.TaskGroup) -> None:
        """Carries each connection that p2pd makes to the listener over a new stream."""
        await self._is_listening.wait()
        assert self._listener
        while True:
            local, _ = await asyncio.get_running_loop().sock_accept(self._listener)
            if self._num_streams >= STREAMS_MAX - 1:  # One stream is kept free for a ping.
                local.close()
                continue
            self._num_streams += 1
            tasks.create_task(self._carry_to_peer(local), name="connection")

    async def _answer(self, stream: iroh.BiStream) -> None:
        try:
            with suppress(*FAILURES):
                purpose = await stream.recv().read_exact(1)
                if purpose == _PING:
                    await self._answer_ping(stream)
                elif purpose == _CARRY and self._target:
                    await self._carry_to_p2pd(stream)
        finally:
            self._num_streams -= 1

    async def _answer_ping(self, stream: iroh.BiStream) -> None:
        self.session = await stream.recv().read_to_end(SESSION_BYTES)
        self._on_change(self)
        await stream.send().write_all(self._own_session)
        await stream.send().finish()

    async def _carry_to_p2pd(self, stream: iroh.BiStream) -> None:
        host, port = self._target
        with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as local:
            local.setblocking(False)
            # Binding first gives the socket its address, so the host can be told of it before p2pd
            # sees the connection.
            local.bind((host, 0))
            address = _multiaddr_of(local)
            self._local_addresses.add(address)
            self._on_change(self)
            try:
                await asyncio.get_running_loop().sock_connect(local, (host, int(port)))
                await self._splice(stream, local)
            finally:
                self._local_addresses.discard(address)

    async def _carry_to_peer(self, local: socket.socket) -> None:
        try:
            with local, suppress(*FAILURES):
                stream = await self._connection.open_bi()
                await stream.send().write_all(_CARRY)
                await self._splice(stream, local)
        finally:
            self._num_streams -= 1

    async def _splice(self, stream: iroh.BiStream, local: socket.socket) -> None:
        """Copies in both directions until either ends, since p2pd never half-closes a
        connection."""
        local.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        async with asyncio.TaskGroup() as tasks:
            sending = tasks.create_task(_send(local, stream.send()), name="sending")
            receiving = tasks.create_task(self._receive(stream.recv(), local), name="receiving")
            await asyncio.wait((sending, receiving), return_when=asyncio.FIRST_COMPLETED)
            sending.cancel()
            receiving.cancel()
        await stream.send().finish()
        await stream.recv().stop(0)

    async def _receive(self, stream: iroh.RecvStream, local: socket.socket) -> None:
        """Copies from the peer's stream to p2pd, pausing between reads as `BATCH_S` describes."""
        loop = asyncio.get_running_loop()
        first_s, longest_s = BATCH_S
        pause_s = first_s
        reading_since = loop.time()
        with suppress(*FAILURES):
            while chunk := await stream.read(CHUNK_BYTES):
                if loop.time() > reading_since + longest_s:  # The last body had ended.
                    pause_s = first_s
                await loop.sock_sendall(local, chunk)
                self._bytes_read += len(chunk)
                if self._bytes_read > STRANGER_BYTES:
                    await self.is_member.wait()
                is_worth_batching = PACKET_BYTES <= len(chunk) < CHUNK_BYTES
                if is_worth_batching:
                    await asyncio.sleep(pause_s)
                    pause_s = min(2 * pause_s, longest_s)
                reading_since = loop.time()


def path_in_use(paths: Sequence[iroh.PathSnapshot]) -> iroh.PathSnapshot | None:
    """Returns the path that iroh has selected, or else the one that has sent the most.

    After a peer's restart, iroh may use a connection's direct path without ever selecting it.
    """
    return max(paths, key=lambda each: (each.is_selected, each.stats.udp_tx_bytes), default=None)


class Links:
    """All links of an endpoint. Their tasks run in `tasks`."""

    def __init__(
        self,
        endpoint: iroh.Endpoint,
        relays: Relays,
        overhead: Overhead,
        target: Sequence[str],
        tasks: asyncio.TaskGroup,
        on_change: Callable[[], None],
    ) -> None:
        self._endpoint = endpoint
        self._relays = relays
        self._overhead = overhead
        self._target = target
        self._tasks = tasks
        self._on_change = on_change
        self._session = os.urandom(SESSION_BYTES)
        self._members: frozenset[str] = frozenset()
        self._links: list[Link] = []
        """The links, oldest first."""
        self._handshakes: list[asyncio.Task[None]] = []
        self._closed_sent_bytes = 0
        self._closed_received_bytes = 0

    def all(self) -> Sequence[Link]:
        return self._links

    def traffic(self) -> tuple[int, int]:
        """Returns the bytes that all links have sent and received, including closed ones."""
        counts = [link.traffic() for link in self._links]
        sent = self._closed_sent_bytes + sum(sent for sent, _ in counts)
        received = self._closed_received_bytes + sum(received for _, received in counts)
        return sent, received

    def set_members(self, keys: Collection[str]) -> None:
        self._members = frozenset(keys)
        for link in self._links:
            if link.key in self._members:
                link.is_member.set()
            else:
                link.is_member.clear()

    def hang_up(self, key: str) -> None:
        for link in self._links_to(key):
            link.close()

    def close_unused(self) -> None:
        for link in self._links:
            if link.unused_s() > UNUSED_S:
                link.close()

    async def accept_all(self) -> None:
        """Accepts connections until the endpoint closes."""
        while incoming := await self._endpoint.accept_next():
            self._handshakes = [task for task in self._handshakes if not task.done()]
            if len(self._handshakes) >= HANDSHAKES_MAX:
                self._handshakes.pop(0).cancel()
            accepting = self._tasks.create_task(self._accept(incoming), name="handshake")
            self._handshakes.append(accepting)

    async def dial(self, key: str, was_absent: bool) -> Link:
        """Returns a link that has just answered, after giving it time to become direct.

        `was_absent` says that the last dial of this peer got no answer, so this one sends less.
        """
        link = await self._working_link(key)
        if link is None:
            link = self._add(await self._connect(key, was_absent))
            await link.ping()
        while link.is_open and link.report().relay is not None:
            if time.monotonic() > link.began_at + PUNCH_S:
                break
            await asyncio.sleep(PUNCH_POLL_S)
        return link

    async def _working_link(self, key: str) -> Link | None:
        """Returns the newest link to a peer if it answers a ping, and otherwise closes the
        links.

        iroh itself would take 30 s to notice that a link is dead.
        """
        pinged = [link for link in self._links_to(key) if link.session]
        if not pinged:
            return None
        try:
            await pinged[-1].ping()
        except FAILURES:
            for link in pinged:
                link.close()
            return None
        return pinged[-1]

    async def _connect(self, key: str, was_absent: bool) -> iroh.Connection:
        """Looks for the peer at all relays at once, and dials it where it may be."""
        peer = endpoint_id(key)  # This rejects an invalid key, for which a relay would hang up.
        connections: list[iroh.Connection] = []
        failures: list[Exception] = [ConnectionError("there is no relay to meet at")]

        async def connect_at(relay: str) -> None:
            try:
                await self._relays.wait_for_peer(relay, key, was_absent)
                connections.append(await self._shake_hands(peer, relay))
            except FAILURES as error:
                failures.append(error)
                return
            for attempt in attempts:
                attempt.cancel()

        relays = dict.fromkeys(self._relays.urls)
        async with asyncio.TaskGroup() as tasks:
            attempts = [tasks.create_task(connect_at(relay), name="dial") for relay in relays]
        if not connections:
            raise failures[-1]
        return connections[0]

    async def _shake_hands(self, peer: iroh.EndpointId, relay: str) -> iroh.Connection:
        address = iroh.EndpointAddr(peer, relay, [])
        try:
            async with asyncio.timeout(DIAL_TIMEOUT_S):
                return await self._endpoint.connect(address, TUNNEL_PROTOCOL)
        except FAILURES:
            # iroh has sent a copy to each relay at which it has ever dialed this peer.
            self._overhead.add(FAILED_HANDSHAKE_BYTES, times=len(self._relays.urls))
            raise

    async def _accept(self, incoming: iroh.Incoming) -> None:
        with suppress(*FAILURES):
            async with asyncio.timeout(DIAL_TIMEOUT_S):
                accepting = await incoming.accept()
                connection = await accepting.connect()
                key = connection.remote_id().to_bytes().hex()
                is_mirror_call = connection.alpn() == MIRROR_PROTOCOL
                if is_mirror_call and key in self._members:
                    await mirror.answer(connection)
                elif not is_mirror_call and self._make_room_for(key):
                    self._add(connection)
                    return
                else:
                    connection.close(0, b"")
                self._overhead.add(traffic_of(connection))

    def _make_room_for(self, key: str) -> bool:
        """Returns whether the peer may have another link, evicting the oldest stranger's if
        needed."""
        if len(self._links) >= LINKS_MAX or len(self._links_to(key)) >= LINKS_PER_PEER:
            return False
        strangers = [link for link in self._links if link.is_open and not link.is_member.is_set()]
        if key in self._members or len(strangers) < STRANGERS_MAX:
            return True
        if time.monotonic() < strangers[0].began_at + ADMISSION_S:
            return False
        strangers[0].close()
        return True

    def _add(self, connection: iroh.Connection) -> Link:
        link = Link(connection, self._session, self._target, self._take_change)
        if link.key in self._members:
            link.is_member.set()
        self._links.append(link)
        self._tasks.create_task(self._run(link), name="link")
        return link

    async def _run(self, link: Link) -> None:
        await link.run()
        self._links.remove(link)
        sent, received = link.traffic()
        self._closed_sent_bytes += sent
        self._closed_received_bytes += received

    def _take_change(self, changed: Link) -> None:
        """Closes the links to a peer's earlier process, and tells the host about new connections to
        p2pd.

        p2pd might otherwise prefer an old link to the new one.
        """
        for link in self._links_to(changed.key):
            if link.session and changed.session and link.session != changed.session:
                link.close()
        if changed.is_known_to_p2pd:
            self._on_change()

    def _links_to(self, key: str) -> list[Link]:
        return [link for link in self._links if link.key == key and link.is_open]


async def _send(local: socket.socket, stream: iroh.SendStream) -> None:
    loop = asyncio.get_running_loop()
    with suppress(*FAILURES):
        while chunk := await loop.sock_recv(local, CHUNK_BYTES):
            await stream.write_all(chunk)


def _multiaddr_of(bound: socket.socket) -> str:
    host, port = bound.getsockname()[:2]
    return f"/ip{6 if ':' in host else 4}/{host}/tcp/{port}"
