"""Lets the tunnels of a run meet on its own machines, without a third party.

They meet at a dedicated relay, or else at the bootstrap peer. Such a meeting point serves an iroh
relay on libp2p streams, so it needs no second TCP port, and the gate keeps strangers out. Each
member forwards a port on loopback to it, and gives that port to its tunnel as the relay's URL.
"""

import asyncio
import logging
import socket
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Any

from aiohttp import web

from p2pdiloco_bootstrap.libp2p.p2pd.control import CONTROL_TIMEOUT_S, P2pdClient
from p2pdiloco_bootstrap.libp2p.transport.serving import counted
from p2pdiloco_bootstrap.libp2p.transport.streams import StreamHandler, attach
from p2pdiloco_bootstrap.membership import addresses as multiaddrs
from p2pdiloco_bootstrap.tunnel.relay_server import CLIENTS_MAX, RelayServer
from p2pdiloco_bootstrap.tunnel.supervisor import Mirror, OwnRelays, Tunnel

logger = logging.getLogger(__name__)

MEETING_PROTOCOL = "/p2pdiloco/meeting-point/1"

STREAMS_PER_PEER = 8
"""The most streams of one peer. A tunnel keeps one open, and times the relay with three more."""

POLL_S = 0.5
"""How often a member looks for new meeting points among its host's known connections."""

CHUNK_BYTES = 1 << 16


@asynccontextmanager
async def meeting_point(
    admits: Callable[[str], bool], require_member: Callable[[str], Awaitable[None]]
) -> AsyncIterator[StreamHandler]:
    """Runs a meeting point, and yields the handler for streams of `MEETING_PROTOCOL`.

    `require_member` must raise ConnectionError for a peer that is not a member.
    """
    app = RelayServer(admits).application()
    runner = web.AppRunner(app, shutdown_timeout=0.1, keepalive_timeout=5, access_log=None)
    await runner.setup()
    server = runner.server
    assert server is not None
    open_streams = Counter[str]()

    async def on_stream(info: Any, reader: Any, writer: Any) -> None:
        peer = info.peer_id.to_base58()
        if open_streams[peer] < STREAMS_PER_PEER and open_streams.total() < 2 * CLIENTS_MAX:
            with counted(open_streams, peer), suppress(ConnectionError):
                await require_member(peer)
                await attach(server(), (reader, writer), None).ended
        writer.transport.abort()

    try:
        yield on_stream
    finally:
        await runner.cleanup()


class MeetingPoints:
    """Keeps a member's tunnel connected to the run's meeting points."""

    def __init__(
        self,
        control: P2pdClient,
        tunnel: Tunnel,
        connected: Callable[[], Mapping[str, str]],
        addresses_of: Callable[[str], Sequence[str]],
    ) -> None:
        """Takes `connected`, which returns the TCP address in use of each meeting point, by
        peer."""
        self._control = control
        self._tunnel = tunnel
        self._connected = connected
        self._addresses_of = addresses_of
        self._servers: dict[str, asyncio.Server] = {}
        self._num_streams = Counter[str]()

    async def maintain(self) -> None:
        try:
            async with asyncio.TaskGroup() as tasks:
                while True:
                    try:
                        await self._update(tasks)
                    except OSError as error:
                        logger.warning("cannot open a local port for a meeting point: %s", error)
                    await asyncio.sleep(POLL_S)
        finally:
            for server in self._servers.values():
                server.close()

    async def _update(self, tasks: asyncio.TaskGroup) -> None:
        """Keeps a loopback port open for each connected meeting point, and tells the tunnel."""
        connected = self._connected()
        for peer in self._servers.keys() - connected.keys():
            self._servers.pop(peer).close()
        for peer in connected.keys() - self._servers.keys():
            on_connection = partial(self._start_forwarding, tasks, peer)
            self._servers[peer] = await asyncio.start_server(on_connection, sock=_local_port())
        urls = {
            peer: f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/"
            for peer, server in self._servers.items()
        }
        mirrors = []
        outer_hosts = []
        for peer, address in connected.items():
            _, _, host, _, port = address.split("/")[:5]
            if multiaddrs.is_public(address):
                mirrors.append(Mirror(peer, host, int(port)))
            else:  # The meeting point is behind our router, and so sees only our inner address.
                outer_hosts += _outer_hosts(self._addresses_of(peer))[:1]
        self._tunnel.set_own_relays(OwnRelays(urls=urls, mirrors=mirrors, outer_hosts=outer_hosts))

    def _start_forwarding(
        self,
        tasks: asyncio.TaskGroup,
        peer: str,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
    ) -> None:
        forwarding = self._forward(peer, reader, writer)
        try:
            task = tasks.create_task(forwarding, name="to a meeting point")
        except RuntimeError:  # The host is closing.
            forwarding.close()
            writer.transport.abort()
        else:
            task.add_done_callback(lambda _: writer.transport.abort())

    async def _forward(
        self, peer: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        """Carries one connection from the tunnel to the meeting point, over a libp2p stream."""
        if self._num_streams[peer] >= STREAMS_PER_PEER:
            return
        with counted(self._num_streams, peer), suppress(OSError):
            async with asyncio.timeout(CONTROL_TIMEOUT_S):
                far_reader, far_writer = await self._control.open_stream(peer, MEETING_PROTOCOL)
            try:
                async with asyncio.TaskGroup() as tasks:
                    tasks.create_task(_copy(reader, far_writer), name="outward")
                    tasks.create_task(_copy(far_reader, writer), name="inward")
            finally:
                far_writer.transport.abort()


def _local_port() -> socket.socket:
    return socket.create_server(("127.0.0.1", 0))


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Copies to the end, and then closes `writer`, which also ends the opposite copy."""
    with suppress(OSError):
        while chunk := await reader.read(CHUNK_BYTES):
            writer.write(chunk)
            await writer.drain()
    writer.close()


def _outer_hosts(addresses: Sequence[str]) -> list[str]:
    """Returns the public IPv4 addresses and the names at which a peer says it can be dialed."""
    direct = (address for address in addresses if not multiaddrs.is_relayed(address))
    outer = (a for a in direct if a.startswith("/dns/") or multiaddrs.is_public(a))
    return [address.split("/")[2] for address in outer if not address.startswith("/ip6")]
