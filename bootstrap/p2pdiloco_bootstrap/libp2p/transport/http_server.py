"""Serves an HTTP application to members, on the streams that they open."""

from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from aiohttp import web
from aiohttp.typedefs import Handler, Middleware

from p2pdiloco_bootstrap.libp2p.traffic.throttle import Throttle
from p2pdiloco_bootstrap.libp2p.transport.handshake import Handshakes
from p2pdiloco_bootstrap.libp2p.transport.serving import (
    MAX_REQUESTS,
    MAX_REQUESTS_PER_PEER,
    counted,
    current_sender,
)
from p2pdiloco_bootstrap.libp2p.transport.streams import PackedStream, StreamHandler, attach
from p2pdiloco_bootstrap.membership.visits import PATHS_WITHOUT_RUN, REFUSED, VISIT_HEADER

SHUTDOWN_TIMEOUT_S = 2.0
"""The time that running requests get when the server stops."""

CONNECTIONS_PER_PEER = 2 * MAX_REQUESTS_PER_PEER
CONNECTIONS = 2 * MAX_REQUESTS
"""The most members' streams that are served at once, including idle ones. More are closed."""
STRANGERS_CONNECTIONS = 128
"""The most streams of peers that are not admitted yet.

They are counted separately, so that they cannot crowd out the members.
"""

_SERVER_KEEP_ALIVE_S = 30.0


@asynccontextmanager
async def http_server(
    app: web.Application, handshakes: Handshakes, throttle: Throttle | None
) -> AsyncIterator[StreamHandler]:
    """Runs a server, and yields its handler of streams."""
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
            await attach(server(), PackedStream(*stream), throttle, peer).ended

    try:
        yield on_stream
    finally:
        await runner.cleanup()


def _members_only(handshakes: Handshakes) -> Middleware:
    """Returns a middleware that checks each request, since a connection outlasts a revocation."""

    @web.middleware
    async def check(request: web.Request, handler: Handler) -> web.StreamResponse:
        if VISIT_HEADER in request.headers:
            return await handshakes.gate.visits.serve(current_sender.get(), request, handler)
        in_run = request.path not in PATHS_WITHOUT_RUN
        refusal = await handshakes.check(current_sender.get(), in_run=in_run)
        if refusal:
            response = web.Response(status=403, text=f"{REFUSED}{refusal.value}")
            response.force_close()
            return response
        return await handler(request)

    return check
