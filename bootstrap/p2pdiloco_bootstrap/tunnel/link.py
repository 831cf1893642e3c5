"""One QUIC connection to a peer, which carries each of p2pd's TCP connections as a stream.

This runs in the tunnel's process, on the QUIC library iroh. Each stream is spliced to a local TCP
connection with p2pd. To reach the peer, p2pd dials the link's listener on loopback. When the peer
opens a stream, the link dials p2pd.

The first byte of a stream says what it is for, since a peer sees no stream before its first byte. A
stream either carries a connection of p2pd, or is a ping, which shows whether the peer has
restarted.

Anybody can open a link, so a peer that the host has not admitted yet gets only a few streams and
bytes.
"""

import asyncio
import socket
import time
from collections.abc import Callable, Sequence
from contextlib import suppress

import iroh

from p2pdiloco_bootstrap.tunnel.binding import FAILURES, traffic_of
from p2pdiloco_bootstrap.tunnel.messages import LinkReport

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


class Link:
    """A QUIC connection to one peer. It carries streams only while `run` is running."""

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
                if PACKET_BYTES <= len(chunk) < CHUNK_BYTES:
                    await asyncio.sleep(pause_s)
                    pause_s = min(2 * pause_s, longest_s)
                reading_since = loop.time()


def path_in_use(paths: Sequence[iroh.PathSnapshot]) -> iroh.PathSnapshot | None:
    """Returns the path that iroh has selected, or else the one that has sent the most.

    After a peer's restart, iroh may use a connection's direct path without ever selecting it.
    """
    return max(paths, key=lambda each: (each.is_selected, each.stats.udp_tx_bytes), default=None)


async def _send(local: socket.socket, stream: iroh.SendStream) -> None:
    loop = asyncio.get_running_loop()
    with suppress(*FAILURES):
        while chunk := await loop.sock_recv(local, CHUNK_BYTES):
            await stream.write_all(chunk)


def _multiaddr_of(bound: socket.socket) -> str:
    host, port = bound.getsockname()[:2]
    return f"/ip{6 if ':' in host else 4}/{host}/tcp/{port}"
