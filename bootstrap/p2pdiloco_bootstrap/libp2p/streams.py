"""aiohttp's client and server on libp2p streams that p2pd has opened.

A stream reaches us as a unix socket, with asyncio's reader and writer on top. Here the protocol of
that socket is exchanged for aiohttp's; nothing is copied twice and back-pressure stays asyncio's.
"""

import asyncio
import base64
from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple

import aiohttp
from aiohttp.client_proto import ResponseHandler
from yarl import URL

from p2pdiloco_bootstrap.libp2p.control import Stream
from p2pdiloco_bootstrap.libp2p.packing import Packing
from p2pdiloco_bootstrap.libp2p.throttle import Throttle
from p2pdiloco_bootstrap.libp2p.throttled_stream import ThrottledStream
from p2pdiloco_bootstrap.membership.identity import base58_decode, base58_encode

OPEN_TIMEOUT_S = 10.0
"""The timeout for opening a stream if the request sets no `sock_connect`. A direct dial takes two
round trips, a relayed one up to some seconds; a hung peer never answers."""

MAX_CONNECTIONS_PER_PEER = 16
"""The client's connections to one peer: eight for chunks, six for concurrent rounds, and two so
that messages need not wait for those. Earlier releases accept no more."""

_KEEP_ALIVE_S = 15.0
"""Shorter than the server keeps idle connections, so that it is not the one to hang up."""


class PackedStream(NamedTuple):
    """A stream whose two ends have agreed on `packing.py`."""

    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter


class InvalidPeerId(ValueError, ConnectionError):
    """A malformed peer id. Ids also come from other peers' messages, so it counts as an unreachable
    peer."""


def peer_url(peer: str, path: str) -> URL:
    """The URL of `path` at a peer. Host names know no upper case, so the id goes in base32."""
    decoded = base58_decode(peer)
    if not decoded:
        raise InvalidPeerId(f"not a peer id: {peer!r}")
    host = base64.b32encode(decoded).decode().rstrip("=").lower()
    return URL.build(scheme="http", host=host, path=path)


def peer_of(url: URL) -> str:
    """The peer id in a URL that `peer_url` made."""
    host = (url.raw_host or "").upper()
    return base58_encode(base64.b32decode(host + "=" * (-len(host) % 8)))


class AttachedStream(asyncio.Protocol):
    """The protocol of a stream's socket: passes everything on to `inner`, tells when it has ended.

    It keeps the StreamWriter, whose end would close the transport under us.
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
    transport.resume_reading()  # the reader pauses it when it is full
    inner.connection_made(transport)
    if already_read := bytes(reader._buffer):  # type: ignore[attr-defined]
        attached.data_received(already_read)
    if transport.is_closing() or reader.at_eof():
        transport.abort()
        attached.connection_lost(None)
    return attached


class StreamConnector(aiohttp.BaseConnector):
    """Opens libp2p streams where aiohttp would open sockets; one pool of connections per peer.

    p2pd opens a stream at once if it believes that it is connected, so a dead connection shows
    only as a stream that ends without a byte. `on_silence` is then called with the peer.
    """

    def __init__(
        self,
        open_stream: Callable[[str], Awaitable[Stream]],
        on_silence: Callable[[str], object],
        throttle: Throttle | None = None,
    ) -> None:
        super().__init__(
            keepalive_timeout=_KEEP_ALIVE_S, limit=0, limit_per_host=MAX_CONNECTIONS_PER_PEER
        )
        self._open_stream = open_stream
        self._on_silence = on_silence
        self._throttle = throttle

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
        attached.ended.add_done_callback(lambda _: attached.heard or self._on_silence(peer))
        return handler


async def _drop_empty_body(
    request: aiohttp.ClientRequest, handler: aiohttp.ClientHandlerType
) -> aiohttp.ClientResponse:
    """With an empty body aiohttp writes the headers in a task whose failure nobody retrieves, so a
    stream that broke just then would log a traceback. Without one it writes the same at once."""
    if request.headers.get("Content-Length") == "0":
        await request.update_body(None)
    return await handler(request)


def new_session(
    open_stream: Callable[[str], Awaitable[Stream]],
    on_silence: Callable[[str], object] = lambda peer: None,
    throttle: Throttle | None = None,
) -> aiohttp.ClientSession:
    """A client of peers, reached at `peer_url(peer, path)`; whoever made it closes it."""
    return aiohttp.ClientSession(
        connector=StreamConnector(open_stream, on_silence, throttle),
        cookie_jar=aiohttp.DummyCookieJar(),  # peers leave nothing with us
        auto_decompress=False,  # nor do they choose how big an answer grows
        skip_auto_headers=("Accept", "Accept-Encoding", "User-Agent"),
        middlewares=(_drop_empty_body,),
    )
