"""Dials and accepts the links of one endpoint, and limits the links of strangers.

Anybody who knows a node's id and relay can open a link. It leads only to p2pd's port, where the
gate asks for a certificate. The limits here keep such a peer from exhausting the node.
"""

import asyncio
import os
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
from p2pdiloco_bootstrap.tunnel.link import SESSION_BYTES, Link
from p2pdiloco_bootstrap.tunnel.messages import DIAL_TIMEOUT_S, PUNCH_S
from p2pdiloco_bootstrap.tunnel.overhead import FAILED_HANDSHAKE_BYTES, Overhead
from p2pdiloco_bootstrap.tunnel.relays import Relays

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

POLL_S = 0.05
"""The interval at which a dial looks for the direct path."""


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
        """Returns a link that has just answered, after giving it time to become direct."""
        link = await self._working_link(key)
        if link is None:
            link = self._add(await self._connect(key, was_absent))
            await link.ping()
        while link.is_open and link.report().relay is not None:
            if time.monotonic() > link.began_at + PUNCH_S:
                break
            await asyncio.sleep(POLL_S)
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
