"""The peer API without HTTP, over uplinks of limited speed.

Nodes of one process call each other's content directly. Every request and response crosses its
sender's uplink, with the bytes that HTTP, libp2p and TCP add, and then takes the network's latency.
Transfers that overlap share the link in turns. Downlinks are not limited.
"""

import asyncio
import math
import zlib
from collections import Counter, defaultdict
from collections.abc import Callable, Sized
from dataclasses import dataclass, field
from pathlib import Path
from typing import Protocol, cast

from p2pdiloco.errors import PeerError
from p2pdiloco.protocol.ids import MixId, MixPart, PeerId
from p2pdiloco_bootstrap.http.peer_api import Contribution, GossipSource, MixVector, RecordsPage
from p2pdiloco_bootstrap.libp2p.traffic.throttle import Throttle
from p2pdiloco_bootstrap.libp2p.transport.serving import Body, FilePart, GrowingBody
from p2pdiloco_daemon.network.client import (
    CHUNKS_IN_FLIGHT_MAX,
    MESSAGE_TIMEOUT_S,
    STREAM_IDLE_TIMEOUT_S,
    Busy,
    Chunk,
    Exchange,
    Refused,
    Unreachable,
)

HTTP_BYTES = 90
"""The deflated head of a request or a response, in its frames of libp2p."""
SEGMENT_BYTES, PACKET_HEADER_BYTES = 1448, 66
GOODPUT = SEGMENT_BYTES / (SEGMENT_BYTES + PACKET_HEADER_BYTES)
TURN_S = 0.05
PIECE_SHARE = 0.9
"""A piece of a stream fills this share of a turn. The rest is for headers and acknowledgements."""
FRAMING_BYTES = 29
"""The header of a payload, and the length and zstd header of its first piece."""


class Content(Protocol):
    """The part of a `p2pdiloco_bootstrap.http.peer_api.ContentSource` that is asked for here."""

    async def records(self, fragment: int, since: int) -> RecordsPage | None: ...
    async def merge(self, fragment: int, version: int, digest: str) -> Body | None: ...
    def arriving_merge(self, digest: str) -> GrowingBody | None: ...
    async def state(self, fragment: int, version: int, digest: str) -> Body | None: ...
    async def audit_input(self, fragment: int, version: int, digest: str) -> Body | None: ...
    async def contribution(
        self, peer: str, fragment: int, version: int, term: int, attempt: int
    ) -> Contribution | None: ...


@dataclass
class Link:
    """One peer's uplink, in bytes per second on the wire."""

    rate: float = math.inf
    sent_bytes: int = 0
    _turn: asyncio.Lock = field(default_factory=asyncio.Lock)
    _owed_bytes: int = 0
    """Acknowledgements, which leave with the next packet."""

    async def carry(self, num_bytes: int, receiver: Link) -> None:
        num_packets = math.ceil((num_bytes + HTTP_BYTES) / SEGMENT_BYTES)
        left = num_bytes + HTTP_BYTES + num_packets * PACKET_HEADER_BYTES + self._owed_bytes
        self.sent_bytes, self._owed_bytes = self.sent_bytes + left, 0
        while left > 0 and self.rate < math.inf:
            part = min(left, max(SEGMENT_BYTES, int(self.rate * TURN_S)))
            async with self._turn:
                await asyncio.sleep(part / self.rate)
            left -= part
        receiver._owed_bytes += math.ceil(num_packets / 2) * PACKET_HEADER_BYTES


@dataclass(repr=False)
class VirtualNetwork:
    """The peers' servers, links and faults, by peer id."""

    contents: dict[str, Content] = field(default_factory=dict)
    inboxes: dict[str, Callable[[str, bytes], bool]] = field(default_factory=dict)
    gossip: dict[str, GossipSource] = field(default_factory=dict)
    links: dict[str, Link] = field(default_factory=dict)
    latency_s: float = 0.02
    """One way."""
    payload_scale: float = 1.0
    """Each byte of a contribution, merge or state weighs this many, and the nodes plan for that. A
    toy thus stands for a large model."""
    relay: str | None = None
    """All traffic between other peers leaves through this one's uplink too."""
    hung: set[str] = field(default_factory=set)
    """Nothing arrives from or at these peers."""
    state_chunk_s: dict[str, float] = field(default_factory=dict)
    """The time that a chunk of a state takes to a peer with a slow downlink."""
    state_chunks: Counter[str] = field(default_factory=Counter)
    """Chunks of states that each peer has received."""
    mixed: Counter[str] = field(default_factory=Counter)
    """Gossip vectors that each peer has received."""

    async def request(self, me: str, peer: str, num_bytes: int = 0) -> None:
        """Carries a request to `peer`, or raises Unreachable."""
        await self._carry(me, peer, num_bytes)
        await asyncio.sleep(self.latency_s)
        if self.hung & {me, peer}:
            await asyncio.sleep(MESSAGE_TIMEOUT_S)
            raise Unreachable(f"{peer} is silent")
        if peer not in self.contents:
            raise Unreachable(f"{peer}: connection refused")

    async def respond(self, me: str, peer: str, num_bytes: int = 0) -> None:
        """Carries the response of `peer` back."""
        await self._carry(peer, me, num_bytes)
        await asyncio.sleep(self.latency_s)

    async def stream(self, me: str, peer: str, source: GrowingBody, target: GrowingBody) -> None:
        """Carries a response of `peer` in pieces of one turn, each as soon as `peer` has it."""
        byte_weight = self.weight_of(source.data) / source.num_bytes
        turn_bytes = max(SEGMENT_BYTES, PIECE_SHARE * self._link(peer).rate * TURN_S)
        piece_bytes = max(1, int(min(source.num_bytes, turn_bytes / byte_weight)))
        start = 0
        while start < source.num_bytes:
            piece = await source.read(start, start + piece_bytes)
            await self._carry(peer, me, round(len(piece) * byte_weight))
            if self.hung & {me, peer} or peer not in self.contents:
                await asyncio.sleep(STREAM_IDLE_TIMEOUT_S)
                raise Unreachable(f"{peer} is silent")
            target.data[start : start + len(piece)] = piece
            start += len(piece)
            asyncio.get_running_loop().call_later(self.latency_s, target.grow_to, start)
        await target.read(start - 1, start)

    def weight_of(self, payload: Sized) -> int:
        """A payload's framing does not grow with the model."""
        return len(payload) + round(max(0, len(payload) - FRAMING_BYTES) * (self.payload_scale - 1))

    async def _carry(self, sender: str, receiver: str, num_bytes: int) -> None:
        if self.relay is None or self.relay in (sender, receiver):
            await self._link(sender).carry(num_bytes, self._link(receiver))
            return
        async with asyncio.TaskGroup() as hops:  # a relay passes bytes on as they come
            for one, other in ((sender, self.relay), (self.relay, receiver)):
                hops.create_task(self._link(one).carry(num_bytes, self._link(other)))

    def _link(self, peer: str) -> Link:
        return self.links.get(peer) or Link()


class VirtualExchange(Exchange):
    """The requests of an `Exchange` on a `VirtualNetwork`; `fetch` is the real one."""

    def __init__(self, me: str, network: VirtualNetwork) -> None:
        self.me = me
        self.arriving = {}
        self.throttle = Throttle()
        self._network = network
        self._slots = asyncio.Semaphore(CHUNKS_IN_FLIGHT_MAX)
        self._deflaters: defaultdict[str, zlib._Compress] = defaultdict(zlib.compressobj)
        """Messages to a peer are compressed against earlier ones, as on its streams."""

    async def send(self, peer: str, message: bytes) -> None:
        deflater = self._deflaters[peer]
        num_bytes = len(deflater.compress(message) + deflater.flush(zlib.Z_SYNC_FLUSH))
        await self._network.request(self.me, peer, num_bytes)
        if peer not in self._network.inboxes:
            raise Refused(peer, 404, "takes no messages")
        try:
            taken = self._network.inboxes[peer](self.me, message)
        except PeerError as error:
            raise Refused(peer, 400, str(error)) from error
        if not taken:
            raise Busy(peer, 503, "inbox full")
        await self._network.respond(self.me, peer)

    async def records(self, peer: str, fragment: int, since: int) -> RecordsPage:
        await self._network.request(self.me, peer)
        page = await self._network.contents[peer].records(fragment, since)
        if page is None:
            raise Refused(peer, 404, "not kept here")
        packed = page.pack()
        await self._network.respond(self.me, peer, len(packed))
        return RecordsPage.unpack(packed)

    async def pull_contribution(
        self, peer: str, fragment: int, version: int, term: int, attempt: int, max_bytes: int
    ) -> Contribution:
        await self._network.request(self.me, peer)
        content = self._network.contents[peer]
        found = await content.contribution(self.me, fragment, version, term, attempt)
        return await self._pulled(peer, found, max_bytes)

    async def pull_vector(
        self,
        peer: str,
        part: str,
        fragment: int,
        round_: int,
        held: int | None,
        max_bytes: int,
        idle_timeout_s: float | None = None,
    ) -> MixVector:
        await self._network.request(self.me, peer)
        mix = MixId(fragment, round_, cast(MixPart, part))
        found = await self._network.gossip[peer].vector_for(PeerId(self.me), mix, held)
        vector = await self._pulled(peer, found, max_bytes)
        self._network.mixed[self.me] += 1
        return vector

    async def stream(
        self, peer: str, path: str, body: GrowingBody, idle_timeout_s: float = STREAM_IDLE_TIMEOUT_S
    ) -> None:
        await self._network.request(self.me, peer)
        _, _, _, fragment, version, digest, _ = path.split("/")
        content = self._network.contents[peer]
        source = content.arriving_merge(digest)
        if source is None:
            whole = _bytes_of(await content.merge(int(fragment), int(version), digest)) or b""
            source = GrowingBody(len(whole))
            source.data[:] = whole
            source.grow_to(len(whole))
        if source.num_bytes != body.num_bytes:
            raise Refused(peer, 404, "not kept here")
        await self._network.stream(self.me, peer, source, body)

    async def fetch_chunk(self, donor: str, chunk: Chunk) -> None:
        await self._network.request(self.me, donor)
        _, _, kind, fragment, version, digest = chunk.path.split("/")
        read = getattr(self._network.contents[donor], "audit_input" if kind == "audit" else kind)
        body = _bytes_of(await read(int(fragment), int(version), digest))
        if body is None or len(body) != chunk.total_bytes:
            raise PeerError(f"{donor} has not got {chunk.path}")
        if kind == "state":
            await asyncio.sleep(self._network.state_chunk_s.get(self.me, 0.0))
            self._network.state_chunks[self.me] += 1
        chunk.place[:] = body[chunk.start : chunk.start + len(chunk.place)]
        chunk.progress(len(chunk.place))
        await self._network.respond(self.me, donor, self._network.weight_of(chunk.place))

    async def _pulled[Payload: (Contribution, MixVector)](
        self, peer: str, found: Payload | None, max_bytes: int
    ) -> Payload:
        if found is None:
            raise Refused(peer, 404, "not kept here")
        if len(found.payload) > max_bytes:
            raise PeerError(f"{peer} announces {len(found.payload)} bytes")
        await self._network.respond(self.me, peer, self._network.weight_of(found.payload))
        return found


def _bytes_of(body: Body | None) -> bytes | bytearray | None:
    if isinstance(body, Path):
        return body.read_bytes()
    if isinstance(body, FilePart):
        return body.path.read_bytes()[body.offset :][: body.num_bytes]
    return bytes(body) if isinstance(body, memoryview) else body
