"""Connects the bootstrap peer with its sibling, the owner's node on the same machine.

The node listens on a socket in its directory, to which only its user can connect. Each side sends
its peer id as the first line, and the traffic with that peer is free from then on. No weaker proof
would do: a member can claim any machine, and a forwarded port makes it look local.

If the two share their limits, each further line lends the unused part of the upload cap, in
seconds. Neither ever waits for the other, and each has the whole cap while it is alone.

Any other node on this machine counts as remote, so `--upload` can emulate a slow link to it.
"""

import asyncio
import logging
import socket
from contextlib import AbstractAsyncContextManager, suppress
from dataclasses import dataclass
from pathlib import Path

from p2pdiloco_bootstrap.libp2p.p2pd.control_sockets import sockets_of
from p2pdiloco_bootstrap.libp2p.traffic.throttle import Throttle
from p2pdiloco_daemon.storage.node_directory import SIBLING_SOCKET
from p2pdiloco_daemon.training.learner.supervision.listener import listening

LEND_S = 0.1
"""The interval between loans. A bucket holds four of them, so a late one is not wasted."""
SILENT_S = 2.0
"""A sibling that is silent for this long is suspended or hangs, and so sends no data either."""
RETRY_S = 0.25
"""How often the bootstrap peer looks for the node, which takes longer to get onto the network."""

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class SiblingLink:
    """One end of the connection. `peer_id` and `throttle` are those of this process."""

    node_directory: Path
    peer_id: str
    throttle: Throttle
    shares_cap: bool

    def listening(self) -> AbstractAsyncContextManager[None]:
        """Runs the node's end during the block."""
        return listening(self.node_directory / SIBLING_SOCKET, self._accept)

    async def keep_connected(self) -> None:
        """Runs the bootstrap peer's end until cancelled."""
        loop = asyncio.get_running_loop()
        while True:
            for path in await asyncio.to_thread(sockets_of, self.node_directory / SIBLING_SOCKET):
                # A node that was killed leaves a socket that refuses connections.
                with suppress(OSError), socket.socket(socket.AF_UNIX) as connection:
                    connection.setblocking(False)
                    await loop.sock_connect(connection, str(path))
                    await self._talk(connection)
            await asyncio.sleep(RETRY_S)

    async def _accept(self, listener: socket.socket) -> None:
        while True:
            connection, _ = await asyncio.get_running_loop().sock_accept(listener)
            await self._talk(connection)

    async def _talk(self, connection: socket.socket) -> None:
        """Returns when the sibling has ended."""
        reader, writer = await asyncio.open_unix_connection(sock=connection)
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._send(writer), name="to the sibling")
                tasks.create_task(self._receive(reader), name="from the sibling")
        except* (OSError, EOFError, ValueError) as errors:
            logger.debug("the sibling is gone: %r", errors.exceptions[0])
        finally:
            self.throttle.sibling = None
            self.throttle.set_shared(False)
            writer.transport.abort()

    async def _send(self, writer: asyncio.StreamWriter) -> None:
        writer.write(f"{self.peer_id}\n".encode())
        while self.shares_cap:
            writer.write(f"{self.throttle.lend()}\n".encode())
            await writer.drain()
            await asyncio.sleep(LEND_S)

    async def _receive(self, reader: asyncio.StreamReader) -> None:
        self.throttle.sibling = (await reader.readuntil()).decode().strip()
        while True:
            try:
                async with asyncio.timeout(SILENT_S):
                    seconds = float(await reader.readuntil())
            except TimeoutError:
                self.throttle.set_shared(False)
            else:
                self.throttle.set_shared(True)
                self.throttle.borrow(seconds)
