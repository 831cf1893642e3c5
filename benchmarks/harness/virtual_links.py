"""Uplinks of limited speed for the virtual swarm. Downlinks are not limited.

Every request and response crosses its sender's uplink, with the bytes that HTTP, libp2p and TCP
add, and then takes the network's latency. Transfers that overlap share the link in turns.
"""

import asyncio
import math
import zlib
from collections import defaultdict
from collections.abc import Callable, Coroutine, Mapping
from dataclasses import dataclass, field
from typing import TypeVar

from p2pdiloco_bootstrap.http.peer_api import Contribution, MixVector, RecordsPage
from p2pdiloco_daemon.peers.client import Chunk
from tests.support.memory_network import MemoryExchange, MemoryNetwork

T = TypeVar("T")

HTTP_BYTES = 90
"""The deflated head of a request or a response, in its frames of libp2p."""
SEGMENT_BYTES, PACKET_HEADER_BYTES = 1448, 66
GOODPUT = SEGMENT_BYTES / (SEGMENT_BYTES + PACKET_HEADER_BYTES)
TURN_S = 0.05


@dataclass
class Link:
    """One peer's uplink, in bytes per second on the wire."""

    rate: float = math.inf
    sent_bytes: int = 0
    _turn: asyncio.Lock = field(default_factory=asyncio.Lock)
    _owed_bytes: int = 0
    """Acknowledgements, which leave with the next packet."""

    async def carry(self, num_bytes: int, receiver: "Link") -> None:
        num_packets = math.ceil((num_bytes + HTTP_BYTES) / SEGMENT_BYTES)
        left = num_bytes + HTTP_BYTES + num_packets * PACKET_HEADER_BYTES + self._owed_bytes
        self.sent_bytes, self._owed_bytes = self.sent_bytes + left, 0
        while left > 0 and self.rate < math.inf:
            part = min(left, max(SEGMENT_BYTES, int(self.rate * TURN_S)))
            async with self._turn:
                await asyncio.sleep(part / self.rate)
            left -= part
        receiver._owed_bytes += math.ceil(num_packets / 2) * PACKET_HEADER_BYTES


class ShapedExchange(MemoryExchange):
    def __init__(self, me: str, network: MemoryNetwork, links: Mapping[str, Link]) -> None:
        super().__init__(me, network)
        self._links = links
        self._deflaters: defaultdict[str, zlib._Compress] = defaultdict(zlib.compressobj)
        """Messages to a peer are compressed against earlier ones, as on its streams."""

    async def send(self, peer: str, message: bytes) -> None:
        deflater = self._deflaters[peer]
        num_bytes = len(deflater.compress(message) + deflater.flush(zlib.Z_SYNC_FLUSH))
        await self._call(peer, super().send(peer, message), lambda _: 0, num_bytes)

    async def records(self, peer: str, fragment: int, since: int) -> RecordsPage:
        call = super().records(peer, fragment, since)
        return await self._call(peer, call, lambda page: len(page.pack()))

    async def pull_contribution(
        self, peer: str, fragment: int, version: int, term: int, attempt: int, max_bytes: int
    ) -> Contribution:
        call = super().pull_contribution(peer, fragment, version, term, attempt, max_bytes)
        return await self._call(peer, call, lambda found: len(found.payload))

    async def pull_vector(
        self, peer: str, part: str, fragment: int, round_: int, held: int | None, max_bytes: int
    ) -> MixVector:
        call = super().pull_vector(peer, part, fragment, round_, held, max_bytes)
        return await self._call(peer, call, lambda found: len(found.payload))

    async def fetch_chunk(self, donor: str, chunk: Chunk) -> None:
        await self._call(donor, super().fetch_chunk(donor, chunk), lambda _: len(chunk.place))

    async def _call(
        self,
        peer: str,
        call: Coroutine[None, None, T],
        size_of: Callable[[T], int],
        num_bytes: int = 0,
    ) -> T:
        """`call` includes the latency of the way there."""
        ours, theirs = self._links[self._me], self._links.get(peer) or Link()
        try:
            await ours.carry(num_bytes, theirs)
            answer = await call
        finally:
            call.close()  # if it was cancelled before it began
        await theirs.carry(size_of(answer), ours)
        await asyncio.sleep(self._network.latency_s)
        return answer
