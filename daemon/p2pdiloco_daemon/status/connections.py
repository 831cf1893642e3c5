"""Limits the connections to the status page's port, and the API requests that run on them.

No client loses an answer to make room for another. A request past the limit gets status 429. A
connection past the limit waits in the kernel's queue until another one ends or has been idle for a
while.
"""

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass

from aiohttp import web
from aiohttp.typedefs import Handler

from p2pdiloco_daemon.status.api_routes import API_PREFIX, api_error_response

REQUESTS_MAX = 64
"""The most API requests in progress, which is twice as many as the rollout worker runs at once."""
CONNECTIONS_MAX = 96
"""The most open connections. It exceeds `REQUESTS_MAX` to leave room for browsers and refusals. It
cannot be much higher: the page of `train` opens a second connection for each request in progress,
and macOS gives a process only 256 descriptors."""
BACKLOG = 1024
"""The length of the kernel's queue of connections, which use none of this process's descriptors."""
IDLE_S = 2.0
"""How long a connection may be idle before it can be closed to make room for a new one."""
_RETRY_S = 0.05
"""The interval at which a waiting connection is tried again."""


@dataclass(slots=True)
class _Use:
    """What a connection is doing."""

    last_at: float
    """When the connection was opened, or when its last request began or ended."""
    awaits_answer: bool = False
    """Whether the connection waits for an answer of the API."""


class Connections:
    """Tracks the connections of one application, which must have `limit` as a middleware."""

    def __init__(self) -> None:
        self._open: dict[web.RequestHandler, _Use] = {}

    @web.middleware
    async def limit(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Refuses an API request past the limit, and keeps an admitted one's connection open."""
        now = asyncio.get_running_loop().time
        use = self._open.setdefault(request.protocol, _Use(now()))
        generates = request.method == "POST" and request.path.startswith(API_PREFIX)
        num_in_progress = sum(each.awaits_answer for each in self._open.values())
        is_refused = generates and num_in_progress >= REQUESTS_MAX
        use.last_at = now()
        use.awaits_answer = generates and not is_refused
        try:
            response = _too_many() if is_refused else await handler(request)
        finally:
            use.last_at = now()
            use.awaits_answer = False
        if self._is_full() and not response.prepared:
            response.force_close()  # A header announces this, so the client sends nothing more.
        return response

    @asynccontextmanager
    async def accepting(self, listening: socket.socket, server: web.Server) -> AsyncIterator[None]:
        """Passes the socket's connections to the server during the block, then closes the
        socket."""
        with listening:
            listening.setblocking(False)
            task = asyncio.create_task(self._accept(listening, server))
            try:
                yield
            finally:
                task.cancel()
                await asyncio.wait([task])

    async def _accept(self, listening: socket.socket, server: web.Server) -> None:
        loop = asyncio.get_running_loop()
        while True:
            await _until_readable(listening)
            await self._make_room()
            try:
                accepted, _address = listening.accept()
                _transport, connection = await loop.connect_accepted_socket(server, accepted)
            except OSError:  # The client has gone, or the process is out of descriptors.
                await asyncio.sleep(_RETRY_S)
            else:
                self._open.setdefault(connection, _Use(loop.time()))

    async def _make_room(self) -> None:
        """Waits until a connection ends, or closes the one that has been idle for longest."""
        now = asyncio.get_running_loop().time
        while self._is_full():
            idle = {each: use.last_at for each, use in self._open.items() if not use.awaits_answer}
            oldest = min(idle, key=idle.__getitem__)
            if now() - idle[oldest] >= IDLE_S:
                oldest.force_close()
            else:
                await asyncio.sleep(_RETRY_S)

    def _is_full(self) -> bool:
        """Forgets the closed connections, and returns whether the open ones reach the limit."""
        self._open = {each: use for each, use in self._open.items() if each.transport is not None}
        return len(self._open) >= CONNECTIONS_MAX


def _too_many() -> web.Response:
    return api_error_response(429, f"{REQUESTS_MAX} requests are in work; ask again later")


async def _until_readable(listening: socket.socket) -> None:
    loop = asyncio.get_running_loop()
    is_readable = asyncio.Event()
    loop.add_reader(listening, is_readable.set)
    try:
        await is_readable.wait()
    finally:
        loop.remove_reader(listening)
