"""The HTTP API that a peer serves to other peers.

    POST /v1/message                                  204, or 400 what is wrong, 413, 503 inbox full
    POST /v1/probe                                    a timed upload, which is discarded
    GET  /v1/spec                                     the signed run spec
    GET  /v1/file/{sha256}                            a file that the run's manifest lists
    GET  /v1/records/{p}?since=V                      merge records after V, and snapshots on offer
    GET  /v1/merge/{p}/{v}/{digest}                   a merge payload
    GET  /v1/merge/{p}/{v}/{digest}/stream            the same, unchecked, while it is arriving here
    GET  /v1/state/{p}/{v}/{digest}                   a packed fragment state
    GET  /v1/contribution/{p}/{v}/{term}/{attempt}    an outer gradient; counters in headers
    GET  /v1/audit/{p}/{v}/{digest}                   a payload that a robust run's record names
    GET  /v1/mix/{part}/{p}/{round}?held=R            a vector, for a partner in gossip; a header
                                                      says if it is the difference to round R's
    GET  /v1/predictions                              of the learner of a node that gossips

In these paths, {p} is the index of a fragment (one part of the model), and {v} is its version, the
number of merges behind it. {term} and {attempt} name the election of the round's synchronizer. A
merge record is the signed commit of a merge, and a snapshot is a fragment's full state.

The `*_path` functions build these paths for clients. A probe is an upload by which a member
measures its uplink. In gossip, "held" is the round whose vector the receiver already has.

Any answer may also be 404 (not kept here) or 503 (too many requests); bodies honour a Range.
Digests protect stored content, and the routes check no membership: `Host.serving` does that first.
"""

import asyncio
import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Protocol, cast

import msgpack
from aiohttp import web

from p2pdiloco.bandwidth.capacity import PROBES_MAX
from p2pdiloco.bandwidth.probe import UPLOAD_BYTES_MAX
from p2pdiloco.errors import PeerError
from p2pdiloco.protocol.ids import MixId, MixPart, PeerId
from p2pdiloco.protocol.signed.lineage import RECORD_BYTES_MAX, RECORDS_KEPT
from p2pdiloco.spec.signed import SignedSpec
from p2pdiloco_bootstrap.libp2p.transport.serving import (
    Body,
    GrowingBody,
    Traffic,
    new_application,
    send_body,
    sender,
)
from p2pdiloco_bootstrap.membership.gate import is_visit

MESSAGE_BYTES_MAX = 64 * 1024
"""The largest control message, as in `p2pdiloco.protocol.wire`."""

MESSAGE_TIMEOUT_S = 10.0
"""The time limit for receiving a whole message."""

RECORDS_BYTES_MAX = RECORDS_KEPT * (RECORD_BYTES_MAX + 1024)
"""The largest page of records, 12 MiB: a full chain of the largest records, with framing."""

HELD_HEADER = "X-Held"
STEPS_HEADER = "X-Steps"
TOKENS_HEADER = "X-Tokens"

VERSION_MAX = 10**16 - 1
"""The largest version that the routes' paths accept; no run comes near."""

_HEX_DIGEST = "[0-9a-f]{64}"
_DIGEST = f"{{digest:{_HEX_DIGEST}}}"
"""A variable part of a route, like the next two, in aiohttp's syntax `{name:regex}`."""
_FRAGMENT = r"{fragment:\d{1,4}}"
_VERSION = r"{version:\d{1,16}}"

OnMessage = Callable[[str, bytes], bool]
"""Takes an authenticated sender and its message, and returns False if the inbox is full.

It raises PeerError if the message is invalid.
"""

PROBE_PATH = "/v1/probe"

RECEIPT_HEADER = "X-Receipt"
"""The response repeats a probe's random last bytes in this header, so it cannot be sent
early."""
RECEIPT_BYTES = 16
"""The number of bytes that the receipt repeats, in hex."""

UPLOAD_TIMEOUT_S = 2.5
"""The time limit of a probe. It is below the 3 s after which a silent member is suspected."""

PROBE_WINDOW_S = 15.0
"""The length of the windows in which probes are rationed."""
PROBE_BYTES_PER_PEER = PROBES_MAX * 2 * UPLOAD_BYTES_MAX
"""The most bytes that one member may send in a window: a whole measurement of a fast link."""
PROBING_PEERS_MAX = 8
"""The most members that are served in one window. The others must ask another peer."""


@dataclass(frozen=True, slots=True)
class RecordsPage:
    """A fragment's merge records in order, and the version and digest of each snapshot on offer."""

    records: tuple[bytes, ...]
    snapshots: tuple[tuple[int, str], ...]

    def pack(self) -> bytes:
        packed: bytes = msgpack.packb({"records": self.records, "snapshots": self.snapshots})
        return packed

    @classmethod
    def unpack(cls, buffer: bytes | bytearray) -> RecordsPage:
        """Raises PeerError for a malformed page. The records themselves are not checked."""
        with suppress(ValueError, msgpack.UnpackException):
            match msgpack.unpackb(buffer, use_list=False, max_array_len=RECORDS_KEPT):
                case {"records": tuple(records), "snapshots": tuple(snapshots)}:
                    if all(isinstance(record, bytes) for record in records):
                        return cls(records, tuple(map(_checked_snapshot, snapshots)))
        raise PeerError(
            f"expected a page of merge records, got {len(buffer)} bytes of something else"
        )


@dataclass(frozen=True, slots=True)
class Contribution:
    """An encoded outer gradient, with the counters of the training behind it."""

    steps: int
    tokens: int
    payload: bytes | bytearray | memoryview


@dataclass(frozen=True, slots=True)
class MixVector:
    """An encoded vector, or its difference from the receiver's copy of round `held`."""

    held: int | None
    payload: bytes


class GossipSource(Protocol):
    """The content that a gossiping node serves. A result of None becomes a 404."""

    predictions: bytes | None
    """The learner's predictions, packed by `p2pdiloco.learn.predictions`."""

    async def vector_for(self, peer: PeerId, mix: MixId, held: int | None) -> MixVector | None:
        """Returns the vector for a partner that says it already holds the one of round `held`."""


class ContentSource(Protocol):
    """The content that every peer serves. A result of None becomes a 404.

    The exception is `arriving_merge`, which returns a merge that this peer is still downloading. If
    it returns None, the stored merge is served.
    """

    async def spec(self) -> bytes: ...
    async def records(self, fragment: int, since: int) -> RecordsPage | None: ...
    async def merge(self, fragment: int, version: int, digest: str) -> Body | None: ...
    def arriving_merge(self, digest: str) -> GrowingBody | None: ...
    async def state(self, fragment: int, version: int, digest: str) -> Body | None: ...
    async def audit_input(self, fragment: int, version: int, digest: str) -> Body | None: ...
    async def contribution(
        self, peer: str, fragment: int, version: int, term: int, attempt: int
    ) -> Contribution | None: ...


class GenesisContent:
    """A `ContentSource` that serves only the spec and version 0 of each fragment."""

    def __init__(self, signed: SignedSpec, genesis: Mapping[int, Body]) -> None:
        self._packed = signed.pack()
        spec = signed.spec
        self._digests = spec.genesis.state_digests if spec.genesis else ()
        self._genesis = genesis

    async def spec(self) -> bytes:
        return self._packed

    async def records(self, fragment: int, since: int) -> RecordsPage | None:
        if fragment >= len(self._digests) or fragment not in self._genesis:
            return None
        return RecordsPage((), ((0, self._digests[fragment]),))

    async def state(self, fragment: int, version: int, digest: str) -> Body | None:
        page = await self.records(fragment, 0)
        known = page is not None and (version, digest) in page.snapshots
        return self._genesis[fragment] if known else None

    async def merge(self, fragment: int, version: int, digest: str) -> None:
        return None

    def arriving_merge(self, digest: str) -> None:
        return None

    async def audit_input(self, fragment: int, version: int, digest: str) -> None:
        return None

    async def contribution(
        self, peer: str, fragment: int, version: int, term: int, attempt: int
    ) -> Contribution | None:
        return None


def exchange_application(
    content: ContentSource,
    traffic: Traffic,
    on_message: OnMessage | None = None,
    gossip: GossipSource | None = None,
) -> web.Application:
    """Builds the API. Without `on_message` or `gossip`, their routes answer 404."""
    server = _Server(content, traffic, on_message, gossip)
    app = new_application(MESSAGE_BYTES_MAX)
    if on_message is not None:
        app.router.add_post("/v1/message", server.message)
    app.router.add_get("/v1/spec", server.spec)
    app.router.add_get(f"/v1/records/{_FRAGMENT}", server.records)
    app.router.add_get(f"/v1/merge/{_FRAGMENT}/{_VERSION}/{_DIGEST}", server.merge)
    app.router.add_get(f"/v1/merge/{_FRAGMENT}/{_VERSION}/{_DIGEST}/stream", server.merge_stream)
    app.router.add_get(f"/v1/state/{_FRAGMENT}/{_VERSION}/{_DIGEST}", server.state)
    app.router.add_get(f"/v1/audit/{_FRAGMENT}/{_VERSION}/{_DIGEST}", server.audit_input)
    app.router.add_get(
        rf"/v1/contribution/{_FRAGMENT}/{_VERSION}/{{term:\d{{1,16}}}}/{{attempt:\d{{1,16}}}}",
        server.contribution,
    )
    if gossip is not None:
        app.router.add_get("/v1/predictions", server.predictions)
        app.router.add_get(
            rf"/v1/mix/{{part:start|outer|local}}/{_FRAGMENT}/{_VERSION}", server.mix
        )
    return app


def add_files(app: web.Application, files: Mapping[str, Path], traffic: Traffic) -> None:
    """Adds the route that serves `files` by SHA-256. Files that are added later are served too."""

    async def file(request: web.Request) -> web.StreamResponse:
        path = _or_404(files.get(request.match_info["digest"]))
        return await send_body(request, path, "file", traffic)

    app.router.add_get(f"/v1/file/{_DIGEST}", file, allow_head=False)


def file_path(sha256: str) -> str:
    return f"/v1/file/{sha256}"


def mix_path(part: str, fragment: int, round_: int) -> str:
    return f"/v1/mix/{part}/{fragment}/{round_}"


def merge_path(fragment: int, version: int, digest: str) -> str:
    return f"/v1/merge/{fragment}/{version}/{digest}"


def merge_stream_path(fragment: int, version: int, digest: str) -> str:
    return f"{merge_path(fragment, version, digest)}/stream"


def state_path(fragment: int, version: int, digest: str) -> str:
    return f"/v1/state/{fragment}/{version}/{digest}"


def audit_path(fragment: int, version: int, digest: str) -> str:
    return f"/v1/audit/{fragment}/{version}/{digest}"


def contribution_path(fragment: int, version: int, term: int, attempt: int) -> str:
    return f"/v1/contribution/{fragment}/{version}/{term}/{attempt}"


def add_probe(app: web.Application, is_member: Callable[[str], bool], traffic: Traffic) -> None:
    """Adds the route for probes, which are uploads that let a member measure its uplink.

    It discards them, and answers 204, or 403, 408, 411, 413 or 429.
    """
    app.router.add_post(PROBE_PATH, _ProbeReceiver(is_member, traffic).handle)


@dataclass(frozen=True, slots=True, eq=False)
class _Server:
    """The request handlers, each named after its route."""

    content: ContentSource
    traffic: Traffic
    on_message: OnMessage | None
    gossip: GossipSource | None

    async def message(self, request: web.Request) -> web.StreamResponse:
        assert self.on_message is not None
        try:
            async with asyncio.timeout(MESSAGE_TIMEOUT_S):
                body = await request.read()
        except TimeoutError:
            raise web.HTTPRequestTimeout from None
        self.traffic.down["message"] += len(body)
        try:
            taken = self.on_message(sender(), body)
        except PeerError as error:
            raise web.HTTPBadRequest(text=str(error)) from error
        if not taken:
            raise web.HTTPServiceUnavailable(text="inbox full", headers={"Retry-After": "1"})
        return web.Response(status=204)

    async def spec(self, request: web.Request) -> web.StreamResponse:
        return await send_body(request, await self.content.spec(), "spec", self.traffic)

    async def records(self, request: web.Request) -> web.StreamResponse:
        since = _query_number(request.query.get("since", "0"), "since is a version")
        page = _or_404(await self.content.records(int(request.match_info["fragment"]), since))
        return await send_body(request, page.pack(), "records", self.traffic)

    async def merge(self, request: web.Request) -> web.StreamResponse:
        body = await self.content.merge(*_content_key(request))
        return await send_body(request, _or_404(body), "merge", self.traffic)

    async def merge_stream(self, request: web.Request) -> web.StreamResponse:
        body = self.content.arriving_merge(request.match_info["digest"])
        if body is None:
            return await self.merge(request)
        return await send_body(request, body, "merge", self.traffic)

    async def state(self, request: web.Request) -> web.StreamResponse:
        body = await self.content.state(*_content_key(request))
        return await send_body(request, _or_404(body), "state", self.traffic)

    async def audit_input(self, request: web.Request) -> web.StreamResponse:
        body = await self.content.audit_input(*_content_key(request))
        return await send_body(request, _or_404(body), "audit", self.traffic)

    async def contribution(self, request: web.Request) -> web.StreamResponse:
        path = request.match_info
        numbers = [int(path[name]) for name in ("fragment", "version", "term", "attempt")]
        found = _or_404(await self.content.contribution(sender(), *numbers))
        headers = {STEPS_HEADER: str(found.steps), TOKENS_HEADER: str(found.tokens)}
        return await send_body(request, found.payload, "contribution", self.traffic, headers)

    async def mix(self, request: web.Request) -> web.StreamResponse:
        assert self.gossip is not None
        path = request.match_info
        text = request.query.get("held")
        # The route reuses `_VERSION`, so "version" is the round of gossip here.
        mix = MixId(int(path["fragment"]), int(path["version"]), cast(MixPart, path["part"]))
        held = _query_number(text, "held is a round") if text else None
        found = _or_404(await self.gossip.vector_for(PeerId(sender()), mix, held))
        headers = {HELD_HEADER: "" if found.held is None else str(found.held)}
        return await send_body(request, found.payload, "mix", self.traffic, headers)

    async def predictions(self, request: web.Request) -> web.StreamResponse:
        assert self.gossip is not None
        body = _or_404(self.gossip.predictions)
        return await send_body(request, body, "predictions", self.traffic)


def _or_404[T](found: T | None) -> T:
    if found is None:
        raise web.HTTPNotFound(text="not kept here")
    return found


def _query_number(text: str, expected: str) -> int:
    """Parses a number in a query. `expected` begins the message of the 400 response otherwise."""
    if text.isascii() and text.isdigit() and len(text) <= 16:
        return int(text)
    raise web.HTTPBadRequest(text=f"{expected}, got {text[:40]!r}")


def _content_key(request: web.Request) -> tuple[int, int, str]:
    path = request.match_info
    return int(path["fragment"]), int(path["version"]), path["digest"]


def _checked_snapshot(snapshot: object) -> tuple[int, str]:
    match snapshot:
        case (int(version), str(digest)):
            if 0 <= version <= VERSION_MAX and re.fullmatch(_HEX_DIGEST, digest):
                return version, digest
    raise ValueError("a snapshot is a version and a digest")


@dataclass(slots=True, eq=False)
class _ProbeReceiver:
    """Receives probes, and counts each peer's bytes in the current window."""

    is_member: Callable[[str], bool]
    traffic: Traffic
    window_ends_at: float = 0.0
    bytes_by_peer: dict[str, int] = field(default_factory=dict)

    async def handle(self, request: web.Request) -> web.StreamResponse:
        size = request.content_length
        if not (self.is_member(sender()) or is_visit(request)):
            raise web.HTTPForbidden(text="only members of the run may probe")
        if size is None or "Content-Encoding" in request.headers:
            raise web.HTTPLengthRequired(text="expected an uncompressed body of a known length")
        if size > UPLOAD_BYTES_MAX:
            raise web.HTTPRequestEntityTooLarge(UPLOAD_BYTES_MAX, size)
        self._admit(sender(), size, asyncio.get_running_loop().time())
        tail = b""
        try:
            async with asyncio.timeout(UPLOAD_TIMEOUT_S):
                async for piece in request.content.iter_any():
                    self.traffic.down["probe"] += len(piece)
                    tail = (tail + piece[-RECEIPT_BYTES:])[-RECEIPT_BYTES:]
        except TimeoutError, ConnectionError:
            raise web.HTTPRequestTimeout from None
        return web.Response(status=204, headers={RECEIPT_HEADER: tail.hex()})

    def _admit(self, peer: str, size: int, now: float) -> None:
        """Charges a probe to the peer's allowance, or raises HTTP 429 if it does not fit."""
        if now >= self.window_ends_at:
            self.window_ends_at = now + PROBE_WINDOW_S
            self.bytes_by_peer = {}
        total = self.bytes_by_peer.get(peer, 0) + size
        if (
            total > PROBE_BYTES_PER_PEER
            or len(self.bytes_by_peer.keys() | {peer}) > PROBING_PEERS_MAX
        ):
            raise web.HTTPTooManyRequests(text="too many probes; ask another member")
        self.bytes_by_peer[peer] = total
