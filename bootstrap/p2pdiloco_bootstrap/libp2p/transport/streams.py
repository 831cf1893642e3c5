"""Runs aiohttp's client and server on the libp2p streams that p2pd has opened.

A stream reaches us as a unix socket, with asyncio's reader and writer on top. We replace that
socket's protocol with aiohttp's, so nothing is copied twice and asyncio's back-pressure still
works.
"""

import asyncio
import base64
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import ExitStack, asynccontextmanager
from typing import Any, NamedTuple

import aiohttp
from aiohttp import web
from aiohttp.client_proto import ResponseHandler
from aiohttp.connector import Connection
from aiohttp.typedefs import Handler, Middleware
from yarl import URL

from p2pdiloco_bootstrap.libp2p.p2pd.control import P2pdClient, Stream
from p2pdiloco_bootstrap.libp2p.traffic.packing import Packing
from p2pdiloco_bootstrap.libp2p.traffic.throttle import Throttle, ThrottledStream
from p2pdiloco_bootstrap.libp2p.transport.handshake import Handshakes
from p2pdiloco_bootstrap.libp2p.transport.serving import (
    MAX_REQUESTS,
    MAX_REQUESTS_PER_PEER,
    SHUTDOWN_TIMEOUT_S,
    counted,
    current_sender,
)
from p2pdiloco_bootstrap.membership.gate import PATHS_WITHOUT_RUN, REFUSED, VISIT_HEADER, forbidden
from p2pdiloco_bootstrap.membership.identity import base58_decode, base58_encode

HTTP_PROTOCOL = "/p2pdiloco/packed-http/1"
"""HTTP with compressed headers and control messages; see `packing`."""

OPEN_TIMEOUT_S = 10.0
"""The timeout for opening a stream, if the request sets no `sock_connect`.

A direct dial takes two round trips and a relayed one a few seconds, but a hung peer never answers.
"""

MAX_CONNECTIONS_PER_PEER = 16
"""The client's connections to one peer.

Eight are for chunks, six for concurrent rounds, and two so that messages need not wait for those.
"""

_CLIENT_KEEP_ALIVE_S = 15.0
"""How long the client keeps an idle connection. It is less than the server's, so we hang up
first."""

StreamHandler = Callable[..., Awaitable[None]]
"""Serves an incoming stream, given its description, its reader and its writer."""
RequireRun = Callable[[str], Awaitable[None]]
"""Raises OSError unless a connected peer holds the spec of our run."""

CONNECTIONS_PER_PEER = 2 * MAX_REQUESTS_PER_PEER
CONNECTIONS = 2 * MAX_REQUESTS
"""The most members' streams that are served at once, including idle ones. More are closed."""
STRANGERS_CONNECTIONS = 128
"""The most streams of peers that are not admitted yet.

They are counted separately, so that they cannot crowd out the members.
"""

_SERVER_KEEP_ALIVE_S = 30.0


class PackedStream(NamedTuple):
    """A stream with the compression of `traffic/packing.py`, as all between peers have."""

    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter


class InvalidPeerId(ValueError, ConnectionError):
    """A malformed peer id.

    Ids also come from other peers' messages, so this counts as an unreachable peer.
    """


async def open_http(control: P2pdClient, peer: str) -> PackedStream:
    """Opens a stream to the peer's HTTP server, without asking whether the peer is a member."""
    return PackedStream(*await control.open_stream(peer, HTTP_PROTOCOL))


def peer_url(peer: str, path: str) -> URL:
    """Returns the URL of `path` at a peer. Host names ignore case, so the id is in base32."""
    decoded = base58_decode(peer)
    if not decoded:
        raise InvalidPeerId(f"not a peer id: {peer!r}")
    host = base64.b32encode(decoded).decode().rstrip("=").lower()
    return URL.build(scheme="http", host=host, path=path)


def peer_of(url: URL) -> str:
    """Returns the peer id in a URL that `peer_url` has made."""
    host = (url.raw_host or "").upper()
    return base58_encode(base64.b32decode(host + "=" * (-len(host) % 8)))


class AttachedStream(asyncio.Protocol):
    """The protocol of a stream's socket, which passes everything on to `inner`.

    `ended` resolves when the connection is lost. The object holds on to the StreamWriter, which
    would close the transport if it were garbage-collected.
    """

    def __init__(self, inner: asyncio.Protocol, writer: asyncio.StreamWriter) -> None:
        self._inner = inner
        self._writer = writer
        self.ended: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.heard = False
        """Whether any byte has arrived."""

    def data_received(self, data: bytes) -> None:
        self.heard = True
        self._inner.data_received(data)

    def eof_received(self) -> bool | None:
        return self._inner.eof_received()

    def pause_writing(self) -> None:
        self._inner.pause_writing()

    def resume_writing(self) -> None:
        self._inner.resume_writing()

    def connection_lost(self, exc: Exception | None) -> None:
        if not self.ended.done():
            self.ended.set_result(None)
            self._inner.connection_lost(exc)


def attach(
    inner: asyncio.Protocol, stream: Stream, throttle: Throttle | None = None
) -> AttachedStream:
    """Hands an open stream over to `inner`, with what asyncio had already read from it."""
    reader, writer = stream
    transport: Any = writer.transport
    packing = Packing() if isinstance(stream, PackedStream) else None
    if throttle or packing:
        inner = ThrottledStream(inner, throttle or Throttle(), packing)
    attached = AttachedStream(inner, writer)
    transport.set_protocol(attached)
    transport.resume_reading()  # The reader pauses the transport when its buffer is full.
    inner.connection_made(transport)
    already_read = bytes(reader._buffer)  # type: ignore[attr-defined]
    if already_read:
        attached.data_received(already_read)
    if transport.is_closing() or reader.at_eof():
        transport.abort()
        attached.connection_lost(None)
    return attached


class StreamConnector(aiohttp.BaseConnector):
    """Opens libp2p streams where aiohttp would open sockets, with a connection pool per peer.

    p2pd opens a stream at once if it believes that it is connected, so a dead connection shows only
    as a stream that ends without a byte. `on_silence` is then called with the peer.
    """

    def __init__(
        self,
        open_stream: Callable[[str], Awaitable[Stream]],
        on_silence: Callable[[str], object],
        throttle: Throttle | None = None,
        require_run: RequireRun | None = None,
    ) -> None:
        super().__init__(
            keepalive_timeout=_CLIENT_KEEP_ALIVE_S, limit=0, limit_per_host=MAX_CONNECTIONS_PER_PEER
        )
        self._open_stream = open_stream
        self._on_silence = on_silence
        self._throttle = throttle
        self._require_run = require_run

    async def connect(
        self,
        req: aiohttp.ClientRequest,
        traces: list[Any],
        timeout: aiohttp.ClientTimeout,  # noqa: ASYNC109  # aiohttp's name
    ) -> Connection:
        """Returns a new or pooled connection, unless the request is not for that peer's run."""
        connection = await super().connect(req, traces, timeout)
        if self._require_run is None or req.url.path in PATHS_WITHOUT_RUN:
            return connection
        with ExitStack() as stack:
            stack.callback(connection.release)
            try:
                await self._require_run(peer_of(req.url))
            except OSError as error:
                raise aiohttp.ClientConnectionError(str(error)) from error
            stack.pop_all()
        return connection

    async def _create_connection(
        self,
        req: aiohttp.ClientRequest,
        traces: list[Any],
        timeout: aiohttp.ClientTimeout,  # noqa: ASYNC109  # aiohttp's name
    ) -> ResponseHandler:
        peer = peer_of(req.url)
        try:
            async with asyncio.timeout(timeout.sock_connect or OPEN_TIMEOUT_S):
                stream = await self._open_stream(peer)
        except TimeoutError as error:
            raise aiohttp.ConnectionTimeoutError(f"{peer} does not answer") from error
        except OSError as error:
            raise aiohttp.ClientConnectionError(str(error)) from error
        handler = ResponseHandler(self._loop)
        attached = attach(handler, stream, self._throttle)

        def report_silence(_ended: object) -> None:
            if not attached.heard:
                self._on_silence(peer)

        attached.ended.add_done_callback(report_silence)
        return handler


def new_session(
    open_stream: Callable[[str], Awaitable[Stream]],
    on_silence: Callable[[str], object] = lambda peer: None,
    throttle: Throttle | None = None,
    require_run: RequireRun | None = None,
) -> aiohttp.ClientSession:
    """Returns a client session for requests to `peer_url(peer, path)`. The caller closes it."""
    return aiohttp.ClientSession(
        connector=StreamConnector(open_stream, on_silence, throttle, require_run),
        cookie_jar=aiohttp.DummyCookieJar(),  # Peers must not store anything with us.
        auto_decompress=False,  # A compressed answer could expand to any size.
        skip_auto_headers=("Accept", "Accept-Encoding", "User-Agent"),
        middlewares=(_drop_empty_body,),
    )


@asynccontextmanager
async def http_server(
    app: web.Application, handshakes: Handshakes, throttle: Throttle | None
) -> AsyncIterator[StreamHandler]:
    """Runs a server that answers only members, and yields its handler of streams."""
    app.middlewares.insert(0, _members_only(handshakes))
    runner = web.AppRunner(
        app,
        shutdown_timeout=SHUTDOWN_TIMEOUT_S,
        keepalive_timeout=_SERVER_KEEP_ALIVE_S,
        access_log=None,
    )
    await runner.setup()
    assert runner.server is not None
    server = runner.server
    of_members = Counter[str]()
    of_strangers = Counter[str]()

    async def on_stream(info: Any, *stream: Any) -> None:
        peer = info.peer_id.to_base58()
        open_streams = of_members
        streams_max = CONNECTIONS
        if not handshakes.gate.admits(peer):
            open_streams = of_strangers
            streams_max = STRANGERS_CONNECTIONS
        if open_streams[peer] >= CONNECTIONS_PER_PEER or open_streams.total() >= streams_max:
            stream[1].transport.abort()  # `stream` is a reader and a writer.
            return
        current_sender.set(peer)
        with counted(open_streams, peer):
            await attach(server(), PackedStream(*stream), throttle).ended

    try:
        yield on_stream
    finally:
        await runner.cleanup()


async def _drop_empty_body(
    request: aiohttp.ClientRequest, handler: aiohttp.ClientHandlerType
) -> aiohttp.ClientResponse:
    """Removes a request's empty body, which changes nothing on the wire.

    With an empty body, aiohttp writes the headers in a task whose failure nobody retrieves, so a
    stream that broke just then would log a traceback.
    """
    if request.headers.get("Content-Length") == "0":
        await request.update_body(None)
    return await handler(request)


def _members_only(handshakes: Handshakes) -> Middleware:
    """Returns a middleware that checks each request, since a connection outlasts a revocation."""

    @web.middleware
    async def check(request: web.Request, handler: Handler) -> web.StreamResponse:
        if VISIT_HEADER in request.headers:
            return await handshakes.gate.visits.serve(current_sender.get(), request, handler)
        in_run = request.path not in PATHS_WITHOUT_RUN
        refusal = await handshakes.check(current_sender.get(), in_run=in_run)
        if refusal:
            return forbidden(f"{REFUSED}{refusal.value}")
        return await handler(request)

    return check
