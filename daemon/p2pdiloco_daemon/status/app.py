"""The status page's HTTP application, which is served on loopback only.

It serves the page's static files, and the status as JSON (`/api/status`), as a stream
(`/api/events`) and as Prometheus metrics (`/metrics`). POST routes under `/api/` control the node,
and `api_routes.py` adds the routes of OpenAI's API. `Connections` limits the load on the port.

Every account of the machine can reach a loopback port. The controls and the `Private` fields of the
status therefore need the page's token, as `Authorization: Bearer TOKEN` or as `?token=TOKEN`. No
cookie carries it, because a browser would send that to every other port of 127.0.0.1 too.

A foreign web page in the user's browser can reach the port in two ways. Against DNS rebinding,
every request must name a loopback host. Against cross-site requests, a POST needs a header or
content type that a foreign page cannot send without asking first, and must not name another site as
its origin. The page itself loads nothing from elsewhere, and writes only text into its document.
"""

import asyncio
import errno
import hmac
import json
import socket
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import asdict, dataclass
from functools import partial
from importlib import resources
from pathlib import PurePath

from aiohttp import web
from aiohttp.typedefs import Handler

from p2pdiloco.errors import UserError
from p2pdiloco_daemon.status import figures, metrics
from p2pdiloco_daemon.status.api_routes import (
    API_PREFIX,
    NO_WORKER,
    add_api,
    api_error,
    api_error_response,
)
from p2pdiloco_daemon.status.control import ACTION_HEADER, Control
from p2pdiloco_daemon.status.findings import NodeState
from p2pdiloco_daemon.status.view import Status
from p2pdiloco_daemon.system.waiting import is_set_within

ReadStatus = Callable[[], Status]
"""Returns the current status. It must be cheap, because it is called on the event loop about once a
second and for every request."""
Settle = Callable[[], Awaitable[None]]
"""Asks the node to stop training, and to fetch the newest merges. It returns as soon as the node
has the request."""
TakeServed = Callable[[bytes], None]
"""Accepts the latency report of a local server; raises UserError if it is invalid."""
Act = Callable[[str, Mapping[str, object]], Awaitable[Control]]
"""Carries out one of `ACTIONS` with the fields of its request; raises UserError to refuse it."""

LOOPBACK = "127.0.0.1"
LOOPBACK_NAMES = frozenset({"127.0.0.1", "localhost", "[::1]"})

BODY_BYTES_MAX = 1_000_000
"""The largest request body. It holds a context of 128,000 tokens, as text or as token ids."""
EVENT_INTERVAL_S = 1.0
EVENT_CLIENTS_MAX = 16
"""The most open event streams. A person has a few tabs, and each stream costs one JSON document a
second."""
EVENT_WRITE_TIMEOUT_S = 10.0
"""A client that reads nothing for this long counts as gone, and its stream is closed."""
SHUTDOWN_TIMEOUT_S = 2.0

ACTIONS = ("pause", "resume", "leave", "limits")
_TOKEN = web.AppKey("token", str)
_NEEDS_TOKEN = (
    "this request needs the page's token, which `p2pdiloco status` prints with the page's address; "
    "send it as `Authorization: Bearer TOKEN`"
)
_RECONNECT_SOON = b"retry: 500\n\n"
"""The field of a server-sent event that makes the browser reconnect after 500 ms."""
_PAGE = "page.html"
_CONTENT_TYPES = {
    ".html": "text/html",
    ".css": "text/css",
    ".js": "text/javascript",
    ".svg": "image/svg+xml",
}
_SECURITY_HEADERS = {
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; "
        "connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    ),
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cache-Control": "no-store",
}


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
_ACCEPT_RETRY_S = 0.05
"""The interval at which a waiting connection is tried again."""


@dataclass(slots=True)
class _Use:
    """What a connection is doing."""

    last_at: float
    """When the connection was opened, or when its last request began or ended."""
    awaits_answer: bool = False
    """Whether the connection waits for an answer of the API."""


class Connections:
    """Limits the connections to the port, and the API requests that run on them.

    No client loses an answer to make room for another. A request past the limit gets status 429. A
    connection past the limit waits in the kernel's queue until another one ends or has been idle
    for a while. The application must have `limit` as a middleware.
    """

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
        """Passes the socket's connections to the server during the block, and then closes it."""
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
                await asyncio.sleep(_ACCEPT_RETRY_S)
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
                await asyncio.sleep(_ACCEPT_RETRY_S)

    def _is_full(self) -> bool:
        """Forgets the closed connections, and returns whether the open ones reach the limit."""
        self._open = {each: use for each, use in self._open.items() if each.transport is not None}
        return len(self._open) >= CONNECTIONS_MAX


_CONNECTIONS = web.AppKey("connections", Connections)


def build_app(
    read_status: ReadStatus,
    token: str,
    *,
    settle: Settle | None = None,
    take_served: TakeServed | None = None,
    complete: Handler | None = None,
    act: Act | None = None,
    goes_on: Callable[[], bool] = lambda: False,
    event_interval_s: float = EVENT_INTERVAL_S,
) -> web.Application:
    """Builds the application. Without the optional handlers, it is read-only.

    `complete` handles the routes of OpenAI's API. `goes_on` is called at shutdown, and tells
    whether another application takes over the port, as when the node is paused. If so, open pages
    reconnect instead of showing that the node has left.
    """
    connections = Connections()
    app = web.Application(middlewares=[_guard, connections.limit], client_max_size=BODY_BYTES_MAX)
    app[_CONNECTIONS] = connections
    app[_TOKEN] = token
    streams = _EventStreams(read_status, event_interval_s, goes_on)
    app.on_response_prepare.append(_add_security_headers)
    app.on_shutdown.append(streams.close)
    _add_static_files(app.router)

    async def get_status(request: web.Request) -> web.Response:
        return web.json_response(read_status().to_json(redact=not _has_token(request)))

    async def get_metrics(_request: web.Request) -> web.Response:
        body = metrics.metrics_text(read_status()).encode()
        return web.Response(body=body, headers={"Content-Type": metrics.CONTENT_TYPE})

    app.router.add_get("/api/status", get_status)
    app.router.add_get("/api/events", streams.handle, allow_head=False)
    app.router.add_get("/metrics", get_metrics)
    if settle is not None:
        app.router.add_post("/api/settle", _requiring_token(lambda _request: settle()))
    if take_served is not None:
        app.router.add_post("/api/served", _requiring_header(partial(_post_served, take_served)))
    if act is not None:
        for action in ACTIONS:
            app.router.add_post(
                f"/api/{action}", _requiring_token(partial(_post_action, act, action))
            )
    add_api(app.router, complete or _no_worker)
    return app


@asynccontextmanager
async def serving_page(app: web.Application, port: int | socket.socket) -> AsyncIterator[str]:
    """Serves `app` and yields its URL. A socket from `listen_for_page` stays open afterwards."""
    runner = web.AppRunner(app, access_log=None, shutdown_timeout=SHUTDOWN_TIMEOUT_S)
    await runner.setup()
    try:
        listening = listen_for_page(port) if isinstance(port, int) else port.dup()
        assert runner.server
        async with app[_CONNECTIONS].accepting(listening, runner.server):
            yield f"http://{LOOPBACK}:{listening.getsockname()[1]}/"
    finally:
        await runner.cleanup()


def listen_for_page(port: int) -> socket.socket:
    """Returns a socket that listens on 127.0.0.1. Port 0 takes any free port."""
    try:
        return socket.create_server((LOOPBACK, port), backlog=BACKLOG)
    except OSError as error:
        if error.errno == errno.EADDRINUSE:
            raise UserError(
                f"port {port} on {LOOPBACK} is already in use, perhaps by another node: "
                "choose another with --port, or --port 0 for any free one"
            ) from error
        if error.errno == errno.EACCES:
            raise UserError(
                f"port {port} on {LOOPBACK} may not be opened by this user: "
                "choose one from 1024 to 65535 with --port"
            ) from error
        raise


class _EventStreams:
    """Serves the `/api/events` streams, which send the status and its figures once a second."""

    def __init__(
        self, read_status: ReadStatus, interval_s: float, goes_on: Callable[[], bool]
    ) -> None:
        self._read_status = read_status
        self._goes_on = goes_on
        self._interval_s = interval_s
        self._closing = asyncio.Event()
        self._num_clients = 0
        self._frames: dict[bool, tuple[float, bytes]] = {}
        """The time and the bytes of the last frame, by whether it is redacted."""

    async def close(self, _app: web.Application) -> None:
        self._closing.set()

    async def handle(self, request: web.Request) -> web.StreamResponse:
        if self._num_clients >= EVENT_CLIENTS_MAX:
            advice = "close a tab, or use /api/status"
            message = f"{EVENT_CLIENTS_MAX} streams are open already: {advice}"
            return _error(503, message, {"Retry-After": "5"})
        self._num_clients += 1
        try:
            return await self._stream(request)
        finally:
            self._num_clients -= 1

    async def _stream(self, request: web.Request) -> web.StreamResponse:
        """Sends frames until shutdown, and then tells the page to reconnect, or says goodbye."""
        response = web.StreamResponse(headers={"Content-Type": "text/event-stream"})
        await response.prepare(request)
        redact = not _has_token(request)
        with suppress(ConnectionError, TimeoutError):  # the client disconnected
            while not self._closing.is_set():
                async with asyncio.timeout(EVENT_WRITE_TIMEOUT_S):
                    await response.write(self._current_frame(redact))
                await is_set_within(self._closing, self._interval_s)
            if self._goes_on():
                await response.write(self._current_frame(redact) + _RECONNECT_SOON)
            else:
                await response.write(self._last_frame(redact) + b"event: bye\ndata: {}\n\n")
        return response

    def _last_frame(self, redact: bool) -> bytes:
        """Returns the status as of now if the run is finished, since the page keeps showing it."""
        status = self._read_status()
        return _frame(status, redact) if status.state is NodeState.FINISHED else b""

    def _current_frame(self, redact: bool) -> bytes:
        """Returns the encoded status, which is reused for half an interval."""
        now = asyncio.get_running_loop().time()
        made_at, frame = self._frames.get(redact, (now, b""))
        if not frame or now - made_at > self._interval_s / 2:
            frame = _frame(self._read_status(), redact)
            self._frames[redact] = now, frame
        return frame


def _frame(status: Status, redact: bool) -> bytes:
    """Encodes the status and its figures as a server-sent event."""
    document = status.to_json(redact=redact)
    document["figures"] = figures.render(type(status), document)
    data = json.dumps(document, separators=(",", ":"), allow_nan=False)
    return f"data: {data}\n\n".encode()


@web.middleware
async def _guard(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Refuses other hosts and other sites, and turns the router's errors into JSON."""
    # Clients of OpenAI's API expect errors in that API's format.
    refuse = _api_error if request.path.startswith(API_PREFIX) else _error
    if not _is_loopback(request.headers.get("Host", "")):
        return refuse(403, "this page answers only to 127.0.0.1, localhost and [::1]")
    if request.method == "POST" and _is_from_other_site(request):
        return refuse(403, "this page takes no requests from other sites")
    if request.transport is None:
        raise ConnectionResetError("the client disconnected")
    try:
        return await handler(request)
    except web.RequestPayloadError:
        return refuse(400, "the body is not encoded as its headers say")
    except web.HTTPNotFound:
        return refuse(404, f"there is nothing at {request.path}")
    except web.HTTPRequestEntityTooLarge as error:
        return refuse(413, error.text or "the body is too large")
    except web.HTTPMethodNotAllowed as error:
        allowed = ", ".join(sorted(error.allowed_methods))
        message = f"{request.path} takes {allowed}, not {request.method}"
        return refuse(405, message, {"Allow": allowed})


def _has_token(request: web.Request) -> bool:
    scheme, _, credentials = request.headers.get("Authorization", "").partition(" ")
    given = credentials.strip() if scheme.lower() == "bearer" else request.query.get("token", "")
    return given.isascii() and hmac.compare_digest(given, request.app[_TOKEN])


def _is_loopback(host: str) -> bool:
    """Returns whether a Host header names this machine, with any port."""
    name, colon, port = host.lower().rpartition(":")
    if not colon or not port.isdecimal():  # There is no port. The colons of "[::1]" are its own.
        name = host.lower()
    return name in LOOPBACK_NAMES


def _is_from_other_site(request: web.Request) -> bool:
    """Returns whether the request comes from a web page of another origin.

    Behind a proxy that rewrites Host, only the browser knows the page's own origin. Its
    Sec-Fetch-Site header is therefore trusted too.
    """
    scheme, _, host = request.headers.get("Origin", "").lower().partition("://")
    is_own = host == request.host.lower() or request.headers.get("Sec-Fetch-Site") == "same-origin"
    # A request without a web origin, such as curl's, does not count as another site's.
    return scheme in ("http", "https") and not is_own


async def _add_security_headers(_request: web.Request, response: web.StreamResponse) -> None:
    response.headers.update(_SECURITY_HEADERS)


def _add_static_files(router: web.UrlDispatcher) -> None:
    for file in resources.files(__package__).joinpath("static").iterdir():
        content_type = _CONTENT_TYPES.get(PurePath(file.name).suffix)
        if content_type:
            path = "/" if file.name == _PAGE else f"/{file.name}"
            router.add_get(path, _static_handler(file.read_bytes(), content_type))


def _static_handler(body: bytes, content_type: str) -> Handler:
    async def get_static(_request: web.Request) -> web.Response:
        return web.Response(body=body, content_type=content_type, charset="utf-8")

    return get_static


def _requiring_token(handle: Callable[[web.Request], Awaitable[Control | None]]) -> Handler:
    """Wraps the handler of a route that controls the node, so that it also requires the token."""
    act = _requiring_header(handle)

    async def post(request: web.Request) -> web.StreamResponse:
        return await act(request) if _has_token(request) else _error(403, _NEEDS_TOKEN)

    return post


def _requiring_header(handle: Callable[[web.Request], Awaitable[Control | None]]) -> Handler:
    """Wraps the handler of a route that changes something, so that it requires `ACTION_HEADER`.

    The route answers with the `Control` that `handle` returns, or with status 202 if there is none.
    """

    async def post(request: web.Request) -> web.Response:
        if request.headers.get(ACTION_HEADER) != "1":
            return _error(403, f"send the header {ACTION_HEADER}: 1 with this request")
        try:
            control = await handle(request)
        except UserError as error:
            return _error(400, str(error))
        if control is None:
            return web.json_response({"accepted": True}, status=202)
        return web.json_response(asdict(control))

    return post


async def _post_served(take_served: TakeServed, request: web.Request) -> None:
    take_served(await request.read())


async def _post_action(act: Act, action: str, request: web.Request) -> Control:
    return await act(action, _fields(await request.read()))


def _fields(body: bytes) -> Mapping[str, object]:
    """Parses a request body as a JSON object, which may be empty. Raises UserError."""
    with suppress(ValueError, RecursionError):
        fields = json.loads(body.strip() or b"{}")
        if isinstance(fields, dict):
            return fields
    raise UserError('the body must be a JSON object, such as {"until": "2h"}, or empty')


async def _no_worker(_request: web.Request) -> web.Response:
    return _api_error(404, NO_WORKER)


def _api_error(status: int, message: str, headers: dict[str, str] | None = None) -> web.Response:
    return web.json_response(api_error(status, message), status=status, headers=headers)


def _error(status: int, message: str, headers: dict[str, str] | None = None) -> web.Response:
    return web.json_response({"error": message}, status=status, headers=headers)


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
