"""The peer API without HTTP: nodes of one process call each other's content directly."""

import asyncio
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Protocol, cast

from p2pdiloco.errors import PeerError
from p2pdiloco.protocol.ids import MixId, MixPart, PeerId
from p2pdiloco_bootstrap.http.peer_api import Contribution, GossipSource, MixVector, RecordsPage
from p2pdiloco_bootstrap.libp2p.serving import Body, FilePart
from p2pdiloco_daemon.peers.client import (
    CHUNKS_IN_FLIGHT_MAX,
    MESSAGE_TIMEOUT_S,
    Busy,
    Chunk,
    Exchange,
    Refused,
    Unreachable,
)


class Donates(Protocol):
    """Of a `p2pdiloco_bootstrap.http.peer_api.ContentSource`, what is asked for here."""

    async def records(self, fragment: int, since: int) -> RecordsPage | None: ...
    async def merge(self, fragment: int, version: int, digest: str) -> Body | None: ...
    async def state(self, fragment: int, version: int, digest: str) -> Body | None: ...
    async def audit_input(self, fragment: int, version: int, digest: str) -> Body | None: ...
    async def contribution(
        self, peer: str, fragment: int, version: int, term: int, attempt: int
    ) -> Contribution | None: ...


TakeMessage = Callable[[str, bytes], bool]


@dataclass(repr=False)
class MemoryNetwork:
    """Who serves what, and what is wrong with whom. To and from a `hung` peer nothing arrives."""

    shelves: dict[str, Donates] = field(default_factory=dict)
    inboxes: dict[str, TakeMessage] = field(default_factory=dict)
    gossip: dict[str, GossipSource] = field(default_factory=dict)
    mixed: Counter[str] = field(default_factory=Counter)
    """Vectors that each peer has received of partners."""
    hung: set[str] = field(default_factory=set)
    latency_s: float = 0.02
    state_chunk_s: dict[str, float] = field(default_factory=dict)
    """What a chunk of a state takes to a peer with a slow link."""
    state_chunks: Counter[str] = field(default_factory=Counter)
    """Chunks of states that each peer has received."""

    async def reach(self, me: str, peer: str) -> None:
        await asyncio.sleep(self.latency_s)
        if self.hung & {me, peer}:
            await asyncio.sleep(MESSAGE_TIMEOUT_S)
            raise Unreachable(f"{peer} is silent")
        if peer not in self.shelves:
            raise Unreachable(f"{peer}: connection refused")


class MemoryExchange(Exchange):
    """The calls of an `Exchange`, without HTTP; `fetch` is the real one."""

    def __init__(self, me: str, network: MemoryNetwork) -> None:
        self._me = me
        self._network = network
        self._slots = asyncio.Semaphore(CHUNKS_IN_FLIGHT_MAX)
        self.arriving = {}

    async def send(self, peer: str, message: bytes) -> None:
        await self._network.reach(self._me, peer)
        if peer not in self._network.inboxes:
            raise Refused(peer, 404, "takes no messages")
        try:
            taken = self._network.inboxes[peer](self._me, message)
        except PeerError as error:
            raise Refused(peer, 400, str(error)) from error
        if not taken:
            raise Busy(peer, 503, "inbox full")

    async def records(self, peer: str, fragment: int, since: int) -> RecordsPage:
        await self._network.reach(self._me, peer)
        page = await self._network.shelves[peer].records(fragment, since)
        if page is None:
            raise Refused(peer, 404, "not kept here")
        return RecordsPage.unpack(page.pack())

    async def pull_contribution(
        self, peer: str, fragment: int, version: int, term: int, attempt: int, max_bytes: int
    ) -> Contribution:
        await self._network.reach(self._me, peer)
        content = self._network.shelves[peer]
        found = await content.contribution(self._me, fragment, version, term, attempt)
        if found is None:
            raise Refused(peer, 404, "not kept here")
        if len(found.payload) > max_bytes:
            raise PeerError(f"{peer} announces {len(found.payload)} bytes")
        return found

    async def pull_vector(
        self, peer: str, part: str, fragment: int, round_: int, held: int | None, max_bytes: int
    ) -> MixVector:
        await self._network.reach(self._me, peer)
        found = await self._network.gossip[peer].vector_for(
            PeerId(self._me), MixId(fragment, round_, cast(MixPart, part)), held
        )
        if found is None:
            raise Refused(peer, 404, "not kept here")
        if len(found.payload) > max_bytes:
            raise PeerError(f"{peer} announces {len(found.payload)} bytes")
        self._network.mixed[self._me] += 1
        return found

    async def fetch_chunk(self, donor: str, chunk: Chunk) -> None:
        await self._network.reach(self._me, donor)
        _, _, kind, fragment, version, digest = chunk.path.split("/")
        content = self._network.shelves[donor]
        read = getattr(content, "audit_input" if kind == "audit" else kind)
        body = await read(int(fragment), int(version), digest)
        if isinstance(body, Path):
            body = body.read_bytes()
        if isinstance(body, FilePart):
            body = body.path.read_bytes()[body.offset :][: body.num_bytes]
        if not isinstance(body, bytes | bytearray) or len(body) != chunk.total_bytes:
            raise PeerError(f"{donor} has not got {chunk.path}")
        if kind == "state":
            await asyncio.sleep(self._network.state_chunk_s.get(self._me, 0.0))
        chunk.place[:] = body[chunk.start : chunk.start + len(chunk.place)]
        self._network.state_chunks[self._me] += kind == "state"
        chunk.progress(len(chunk.place))
