"""Asks the owner's rendezvous for this member's invites; see `membership/rendezvous.py`.

It needs neither a host nor the DHT. A p2pd is started only for a question, once the owner's machine
has accepted a connection, so that waiting for an owner who is off costs little.
"""

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext, suppress

from p2pdiloco.errors import UserError
from p2pdiloco_bootstrap.libp2p.p2pd.control import P2pdClient
from p2pdiloco_bootstrap.libp2p.p2pd.control_sockets import socket_prefix
from p2pdiloco_bootstrap.libp2p.p2pd.p2pd import running_p2pd
from p2pdiloco_bootstrap.membership import addresses as multiaddrs
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_bootstrap.membership.relay_urls import allowed_relays, is_url, why_no_tunnel
from p2pdiloco_bootstrap.membership.rendezvous import (
    EXCHANGE_TIMEOUT_S,
    RENDEZVOUS_PROTOCOL,
    Answer,
    Question,
)
from p2pdiloco_bootstrap.tunnel.supervisor import Tunnel, running_tunnel
from p2pdiloco_daemon.member.options import JoinOptions
from p2pdiloco_daemon.storage.layout import CERTIFICATE_FILE
from p2pdiloco_daemon.storage.node_directory import NodeDirectory

PROBE_TIMEOUT_S = 2.0
"""The time limit of a TCP connection to the owner's machine, after which the tunnel is tried."""
QUESTION_BYTES = 8000
"""About the traffic of one question over TCP, most of which is the handshake."""

logger = logging.getLogger(__name__)


class RendezvousClient:
    """Asks with the key and the certificate of the node in `node_dir`."""

    def __init__(self, node_dir: NodeDirectory, tunnel: Tunnel | None) -> None:
        assert node_dir.rendezvous
        self._num_bytes = 0
        self._node_dir = node_dir
        self._rendezvous = node_dir.rendezvous
        self._tunnel = tunnel

    async def ask(self, *, is_disk_full: bool = False) -> Answer | None:
        """Returns the rendezvous's answer, or None if it gives none at any address."""
        try:
            for address in await self._open_addresses():
                self._num_bytes += QUESTION_BYTES
                if answer := await self._ask_at(address, is_disk_full):
                    return answer
            if self._tunnel:
                with suppress(ConnectionError):
                    address = await self._tunnel.dial(self._rendezvous.peer)
                    return await self._ask_at(address, is_disk_full)
            return None
        finally:
            if self._tunnel:
                self._num_bytes += sum(await self._tunnel.take_traffic())

    def take_traffic(self) -> int:
        """Returns the bytes sent and received since the last call."""
        num_bytes = self._num_bytes
        self._num_bytes = 0
        return num_bytes

    async def _open_addresses(self) -> list[str]:
        """Returns the owner's addresses at which some program accepts a connection."""
        addresses = self._rendezvous.addresses(self._node_dir.bootstraps)
        async with asyncio.TaskGroup() as tasks:
            probes = {host: tasks.create_task(self._accepts(host)) for host in addresses}
        return [addresses[host] for host, probe in probes.items() if probe.result()]

    async def _accepts(self, host: str) -> bool:
        with suppress(OSError, ValueError):
            async with asyncio.timeout(PROBE_TIMEOUT_S):
                _, writer = await asyncio.open_connection(host, self._rendezvous.port)
            writer.transport.abort()
            return True
        return False

    async def _ask_at(self, address: str, is_disk_full: bool) -> Answer | None:
        peer = self._rendezvous.peer
        try:
            path = self._node_dir.directory / CERTIFICATE_FILE
            certificate = await asyncio.to_thread(path.read_bytes)
            question = Question(certificate=certificate.hex(), is_disk_full=is_disk_full)
            line = f"{question.model_dump_json()}\n".encode()
            async with self._p2pd() as control:
                async with asyncio.timeout(EXCHANGE_TIMEOUT_S):
                    await control.connect(peer, [multiaddrs.encode(address)])
                asked = control.calling(peer, RENDEZVOUS_PROTOCOL, line, EXCHANGE_TIMEOUT_S)
                async with asked as reply:
                    return Answer.model_validate_json(await reply.readline())
        except (OSError, ValueError, UserError) as error:
            logger.debug("the owner's rendezvous gives no answer at %s: %r", address, error)
            return None

    @asynccontextmanager
    async def _p2pd(self) -> AsyncIterator[P2pdClient]:
        with socket_prefix(self._node_dir.directory / "follow") as sockets:
            path = f"{sockets}p2pd.sock"
            identity_path = self._node_dir.identity_path
            flags = [f"-listen=/unix{path}", f"-id={identity_path}", "-noListenAddrs=1"]
            async with running_p2pd(flags, one_thread=True):
                yield P2pdClient(path)


@asynccontextmanager
async def rendezvous_client(
    node_dir: NodeDirectory, options: JoinOptions
) -> AsyncIterator[RendezvousClient]:
    """Yields a client, which has a tunnel if the node would have one."""
    host, _ = options.listen
    urls = tuple(filter(is_url, allowed_relays(node_dir.relays)))
    tunnel = None
    if not why_no_tunnel(urls, options.tunnel, host, not options.no_upnp):
        # The node's own tunnel may be running, and a relay takes each key only once.
        tunnel = Tunnel(Identity.generate(), urls, (host, 0), None)
    async with running_tunnel(tunnel) if tunnel else nullcontext():
        yield RendezvousClient(node_dir, tunnel)
