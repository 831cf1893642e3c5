"""Shared parts of the HTTP servers: sender identity, limits, streaming.

The applications are plain aiohttp ones. `host.py` serves them over libp2p streams, where the sender
is authenticated; `serving_on_tcp` serves the same on a socket, for tests and benchmarks.

`send_body` writes a response in chunks, at the pace that the node's uplink allows. A bulk body, for
which no round of merging waits, lets more urgent bodies go first.
"""

import asyncio
import logging
import os
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from pathlib import Path

from aiohttp import web
from aiohttp.typedefs import Handler

from p2pdiloco.bandwidth.uplink import Uplink
from p2pdiloco_bootstrap.libp2p.round_trips import RoundTrips
from p2pdiloco_bootstrap.libp2p.traffic.throttle import Throttle, ThrottledStream

PLAIN_TCP = "plain-tcp"
"""`sender()` of a request that did not come over an authenticated stream."""

CHUNK_BYTES = 1 << 18
"""The size of one write. Larger writes stall the loop (66 ms for 40 MB), smaller ones gain
nothing."""

WRITE_TIMEOUT_S = 30.0
"""The timeout for sending one chunk. A slower receiver would block a slot that others need.

It allows for 70 kbit/s, which is 0.6 Mbit/s shared by the eight requests that a joiner makes at
once.
"""

MAX_REQUESTS_PER_PEER = 24
"""The most concurrent requests of one peer.

A client has up to 16 connections, and requests that it has abandoned may still be counted.
"""

MAX_REQUESTS = 256
"""The limit for all peers together; each request holds a stream and at most a few chunks."""

BULK_KINDS = frozenset({"state", "records", "file"})
"""The kinds of body that no round waits for. They get what the others leave of the uplink."""

SMALL_BYTES = 8 * 1024
"""A body up to this size is never bulk. It delays others no more than a message does."""

SHUTDOWN_TIMEOUT_S = 2.0
"""The time that running requests get when a server stops."""

current_sender: ContextVar[str] = ContextVar("current_sender", default=PLAIN_TCP)
"""The peer id of the current connection.

The transport sets it before it hands the connection to aiohttp, which handles all of its requests
in a task that copies this context.
"""


logger = logging.getLogger(__name__)


class GrowingBody:
    """A body that one download fills from the start, while any number of readers are served.

    The download must call `end` when it is over. It has a deadline, so readers never wait for ever.
    """

    def __init__(self, num_bytes: int) -> None:
        self.data = bytearray(num_bytes)
        self.num_bytes = num_bytes
        self._num_arrived = 0
        self._has_ended = False
        self._changed = asyncio.Event()

    def grow_to(self, num_bytes: int) -> None:
        """Releases the first `num_bytes` of `data` to the readers."""
        self._num_arrived = max(self._num_arrived, num_bytes)
        self._changed.set()

    def end(self) -> None:
        """Tells the readers that nothing more will arrive."""
        self._has_ended = True
        self._changed.set()

    async def read(self, start: int, stop: int) -> memoryview:
        """Returns at least one byte from `start` on, or raises ConnectionError."""
        while self._num_arrived <= start:
            if self._has_ended:
                raise ConnectionError("the download that it was passed on from has failed")
            self._changed.clear()
            await self._changed.wait()
        return memoryview(self.data)[start : min(stop, self._num_arrived)]


@dataclass(frozen=True, slots=True)
class FilePart:
    """A body that lies inside a file."""

    path: Path
    offset: int
    num_bytes: int


Body = bytes | bytearray | memoryview | Path | FilePart
"""A response body: a buffer that nobody changes meanwhile, a file, or a part of one."""


@dataclass(slots=True)
class Traffic:
    """A node's uplink, and the bytes of bodies that it has sent (`up`) and received (`down`).

    The bytes are counted by kind, such as "state", without headers and encryption.
    """

    uplink: Uplink = field(default_factory=Uplink)
    up: Counter[str] = field(default_factory=Counter)
    down: Counter[str] = field(default_factory=Counter)
    relay_limit: str | None = None
    """A sentence that names a relay which is slower than the uplink, if there is one."""
    turn: asyncio.Lock = field(default_factory=asyncio.Lock, compare=False, repr=False)
    """The lock at which bodies that yield to others line up for each write."""
    throttle: Throttle = field(default_factory=Throttle, compare=False, repr=False)
    """The user's upload cap, and the count of all bytes on the wire."""
    round_trips: RoundTrips = field(default_factory=RoundTrips, compare=False, repr=False)


def sender() -> str:
    """Returns the peer id of the current request's sender, authenticated by libp2p."""
    return current_sender.get()


def new_application(client_max_bytes: int) -> web.Application:
    """Returns an application that limits the size of requests, and their number per peer."""
    active: Counter[str] = Counter()

    @web.middleware
    async def limit(request: web.Request, handler: Handler) -> web.StreamResponse:
        peer = sender()
        if active[peer] >= MAX_REQUESTS_PER_PEER or active.total() >= MAX_REQUESTS:
            raise web.HTTPServiceUnavailable(
                text="too many requests at once; try again in a second",
                headers={"Retry-After": "1"},
            )
        with counted(active, peer):
            return await handler(request)

    return web.Application(middlewares=[limit], client_max_size=client_max_bytes)


@contextmanager
def counted(active: Counter[str], peer: str) -> Iterator[None]:
    """Counts the block as active for `peer`. Idle peers are removed, which bounds the counter."""
    active[peer] += 1
    try:
        yield
    finally:
        active[peer] -= 1
        if not active[peer]:
            del active[peer]


async def send_body(
    request: web.Request,
    body: Body | GrowingBody,
    kind: str,
    traffic: Traffic,
    headers: dict[str, str] | None = None,
) -> web.StreamResponse:
    """Answers with `body`, or the part that a Range header asks for, in chunks.

    `kind`, such as "state", names the counter in `traffic` and decides whether the body is bulk. If
    the receiver leaves or stalls, the connection is aborted and nothing is raised.
    """
    source = body if isinstance(body, GrowingBody) else await _open(body)
    try:
        start, stop = _asked_range(request, source.num_bytes)
        response = _BodyResponse(status=206 if "Range" in request.headers else 200)
        response.headers.update(headers or {})
        response.content_type = "application/octet-stream"
        response.content_length = stop - start
        if response.status == 206:
            response.headers["Content-Range"] = f"bytes {start}-{stop - 1}/{source.num_bytes}"
        await response.prepare(request)
        is_bulk = kind in BULK_KINDS and source.num_bytes > SMALL_BYTES
        _mark_bulk(request, is_bulk)
        while start < stop:
            size = min(CHUNK_BYTES, stop - start)
            if isinstance(source, GrowingBody):  # The uplink is charged only for what is there.
                size = len(await source.read(start, start + size))
            size = await _wait_for_uplink(traffic, size, is_bulk)
            chunk = await source.read(start, start + size)
            async with asyncio.timeout(WRITE_TIMEOUT_S):
                await response.write(chunk)
            traffic.up[kind] += len(chunk)
            start += len(chunk)
        await response.write_eof()
    except (ConnectionError, TimeoutError) as error:  # the receiver went away, or takes no data
        logger.debug("%s does not take %s to the end: %s", sender(), request.path, error)
        if request.transport is not None:
            request.transport.abort()
    finally:
        _mark_bulk(request, False)
        if not isinstance(source, GrowingBody):
            source.close()
    return response


@asynccontextmanager
async def serving_on_tcp(app: web.Application) -> AsyncIterator[str]:
    """Serves `app` on a free port of loopback, and yields its URL without a trailing slash."""
    runner = web.AppRunner(app, shutdown_timeout=SHUTDOWN_TIMEOUT_S, access_log=None)
    await runner.setup()
    try:
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        yield f"http://127.0.0.1:{runner.addresses[0][1]}"
    finally:
        await runner.cleanup()


def _mark_bulk(request: web.Request, is_bulk: bool) -> None:
    """Tells a throttled stream whether the current response may wait for other traffic."""
    if isinstance(request.transport, ThrottledStream):
        request.transport.is_bulk = is_bulk


async def _wait_for_uplink(traffic: Traffic, most: int, is_bulk: bool) -> int:
    """Waits until up to `most` bytes may be written, and returns how many.

    A body that must let others go first, such as a bulk one, also waits for them, and writes less.
    """
    uplink = traffic.uplink
    if uplink.distances.bypasses_uplink(sender()):
        await asyncio.sleep(0)  # A long body must not starve the other tasks.
        return uplink.write_bytes(most)
    yields = uplink.must_yield(is_bulk)
    now = asyncio.get_running_loop().time
    if yields:
        async with traffic.turn:
            since = now()
            while wait_s := uplink.yield_s(since, now()):  # noqa: ASYNC110 (others may cut in)
                await asyncio.sleep(wait_s)
    size = uplink.yield_bytes(most) if yields else uplink.write_bytes(most)
    await asyncio.sleep(uplink.wait_s(size, now()))
    return size


def _asked_range(request: web.Request, num_bytes: int) -> tuple[int, int]:
    """Returns the (start, stop) to send, or raises 416 for a range outside the body."""
    try:
        asked = request.http_range
    except ValueError:
        asked = slice(num_bytes, None)  # A malformed header becomes an empty range, and so a 416.
    start, stop, _ = asked.indices(num_bytes)
    if "Range" in request.headers and start >= stop:
        raise web.HTTPRequestRangeNotSatisfiable(headers={"Content-Range": f"bytes */{num_bytes}"})
    return start, stop


class _BodyResponse(web.StreamResponse):
    """A response whose headers leave with the first chunk, to save a packet and an ACK."""

    _send_headers_immediately = False


class _Buffer:
    """A body in memory, with the same interface as `_File`."""

    def __init__(self, buffer: bytes | bytearray | memoryview) -> None:
        self._view = memoryview(buffer).cast("B")
        self.num_bytes = len(self._view)

    async def read(self, start: int, stop: int) -> memoryview:
        return self._view[start:stop]

    def close(self) -> None:
        self._view.release()


@dataclass(frozen=True, slots=True)
class _File:
    """A file that is read by chunks in threads, so that a slow disk does not block the loop."""

    descriptor: int
    offset: int
    num_bytes: int

    async def read(self, start: int, stop: int) -> bytes:
        """Returns at least one byte, or raises ConnectionError if the file was truncated."""
        position = self.offset + start
        chunk = await asyncio.to_thread(os.pread, self.descriptor, stop - start, position)
        if not chunk:
            raise ConnectionError("the file that it was sent from has been cut short")
        return chunk

    def close(self) -> None:
        os.close(self.descriptor)


async def _open(body: Body) -> _Buffer | _File:
    if not isinstance(body, Path | FilePart):
        return _Buffer(body)
    path = body if isinstance(body, Path) else body.path
    try:
        descriptor = await asyncio.to_thread(os.open, path, os.O_RDONLY)
    except FileNotFoundError:  # The store has pruned the file since it named it.
        raise web.HTTPNotFound(text="no longer kept here") from None
    if isinstance(body, Path):
        return _File(descriptor, 0, os.fstat(descriptor).st_size)
    return _File(descriptor, body.offset, body.num_bytes)
