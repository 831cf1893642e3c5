"""Serves this node's rollout worker to its peers.

    GET /v1/rollouts/load                          -> LoadReport; 503 while there is no policy
    GET /v1/rollouts/held/{step}/{trajectory}      -> TurnResponse, the last result; 404
    GET /v1/rollouts/turns                         a websocket: see `turn_wire`; 503 as above

The routes are part of the node's peer API, and share its request limits.
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial

import aiohttp
from aiohttp import web

from p2pdiloco.errors import PeerError
from p2pdiloco.protocol.ids import sentence
from p2pdiloco_bootstrap.libp2p.transport.serving import Traffic, send_body, sender
from p2pdiloco_daemon.training.rl.dispatch import turn_wire as wire
from p2pdiloco_daemon.training.rl.dispatch.turn_wire import (
    Ask,
    LoadReport,
    Response,
    TurnRefusal,
    TurnResponse,
    Withdraw,
)
from p2pdiloco_daemon.training.rl.worker.interface import (
    Played,
    RolloutsBusy,
    TurnRefused,
)
from p2pdiloco_daemon.training.rl.worker.trajectories import (
    TURNS_MAX,
    UNSENT_BYTES_MAX,
    LocalWorker,
)

REASON_BYTES_MAX = 123
"""The limit of a websocket's close frame (RFC 6455, 5.5)."""
OTHERS_MAX = TURNS_MAX // 4
"""The most concurrent turns for all peers other than the dispatcher.

Nodes may briefly disagree about who dispatches, but no peer may crowd out the dispatcher.
"""
UNSENT_OTHERS_MAX = UNSENT_BYTES_MAX // 4
"""Those peers are refused while the worker has this many bytes of unread commands. A command stays
unread even after its turn is withdrawn."""


class RolloutRoutes:
    """The HTTP handlers that serve the local worker.

    `worker` returns the local worker, and `dispatcher` the elected dispatcher. Both may return
    None.
    """

    def __init__(
        self,
        worker: Callable[[], LocalWorker | None],
        traffic: Traffic,
        dispatcher: Callable[[], str | None],
    ) -> None:
        self._worker = worker
        self._traffic = traffic
        self._dispatcher = dispatcher
        self._num_others = 0
        """Turns in progress for peers other than the dispatcher."""
        self._open: set[_Connection] = set()

    def add_to(self, app: web.Application) -> None:
        app.router.add_get(wire.LOAD_PATH, self.load)
        app.router.add_get(r"/v1/rollouts/held/{step:\d{1,16}}/{trajectory:\d{1,16}}", self.held)
        app.router.add_get(wire.TURNS_PATH, self.turns)
        app.on_shutdown.append(self._close)

    async def load(self, request: web.Request) -> web.StreamResponse:
        status = await self._serving().load()
        body = wire.pack(LoadReport(status.version, status.load))
        return await send_body(request, body, wire.TRAFFIC_KIND, self._traffic)

    async def held(self, request: web.Request) -> web.StreamResponse:
        path = request.match_info
        try:
            played = await self._serving().held(int(path["step"]), int(path["trajectory"]))
        except RolloutsBusy:
            raise web.HTTPNotFound(text="nothing is held of this trajectory") from None
        body = wire.pack(_response(0, played))
        return await send_body(request, body, wire.TRAFFIC_KIND, self._traffic)

    async def turns(self, request: web.Request) -> web.StreamResponse:
        worker = self._serving()
        socket = web.WebSocketResponse(
            heartbeat=wire.HEARTBEAT_S, max_msg_size=wire.FRAME_BYTES_MAX, compress=False
        )
        await socket.prepare(request)
        async with asyncio.TaskGroup() as tasks:
            serve = partial(self._serve, worker, sender())
            connection = _Connection(request, socket, self._traffic, tasks, serve)
            self._open.add(connection)
            try:
                await connection.listen()
            finally:
                self._open.remove(connection)
                connection.withdraw_all()
        return socket

    async def _serve(self, worker: LocalWorker, peer: str, ask: Ask) -> Played:
        """Plays a turn. Peers other than the dispatcher share a quota."""
        if peer == self._dispatcher():
            return await worker.play(ask.turn, ask.history, dispatched=True)
        if self._num_others >= OTHERS_MAX or worker.num_unsent > UNSENT_OTHERS_MAX:
            raise RolloutsBusy("too many ask for turns who do not dispatch them; ask again later")
        self._num_others += 1
        try:
            return await worker.play(ask.turn, ask.history, dispatched=False)
        finally:
            self._num_others -= 1

    def _serving(self) -> LocalWorker:
        worker = self._worker()
        if worker is None or not worker.is_ready:
            raise web.HTTPServiceUnavailable(text="no rollout worker has a policy here")
        return worker

    async def _close(self, _app: web.Application) -> None:
        async with asyncio.TaskGroup() as closing:
            for connection in self._open:
                closing.create_task(connection.close(aiohttp.WSCloseCode.GOING_AWAY))


@dataclass(eq=False)
class _Connection:
    """Serves one peer's turns while its websocket is open."""

    _request: web.Request
    _socket: web.WebSocketResponse
    _traffic: Traffic
    _tasks: asyncio.TaskGroup
    _serve: Callable[[Ask], Awaitable[Played]]
    _pending: dict[int, asyncio.Task[None]] = field(default_factory=dict)

    async def listen(self) -> None:
        """Runs until the peer disconnects or violates the protocol."""
        async for message in self._socket:
            if message.type is not aiohttp.WSMsgType.BINARY:
                break
            self._traffic.down[wire.TRAFFIC_KIND] += len(message.data)
            try:
                self._handle(wire.unpack(wire.REQUEST, message.data))
            except PeerError as error:
                reason = str(error).encode()[:REASON_BYTES_MAX].decode(errors="ignore").encode()
                await self.close(aiohttp.WSCloseCode.POLICY_VIOLATION, reason)

    async def close(self, code: int, reason: bytes = b"") -> None:
        try:
            async with asyncio.timeout(wire.CLOSE_TIMEOUT_S):
                await self._socket.close(code=code, message=reason)
        except TimeoutError:
            if self._request.transport is not None:
                self._request.transport.abort()

    def withdraw_all(self) -> None:
        for task in self._pending.values():
            task.cancel()

    def _handle(self, ask: Ask | Withdraw) -> None:
        if isinstance(ask, Withdraw):
            if task := self._pending.get(ask.id):
                task.cancel()
            return
        if ask.id in self._pending:
            raise PeerError(f"two turns with the id {ask.id}")
        if len(self._pending) >= TURNS_MAX:
            raise PeerError(f"{len(self._pending)} turns at once; at most {TURNS_MAX} may be asked")
        task = self._tasks.create_task(self._respond(ask), name=str(ask.turn))
        self._pending[ask.id] = task
        task.add_done_callback(lambda _task: self._pending.pop(ask.id))

    async def _respond(self, ask: Ask) -> None:
        response: Response
        try:
            response = _response(ask.id, await self._serve(ask))
        except (RolloutsBusy, TurnRefused) as error:
            is_busy = isinstance(error, RolloutsBusy)
            response = TurnRefusal(ask.id, sentence(str(error)), is_busy)
        data = wire.pack(response)
        try:
            async with asyncio.timeout(wire.WRITE_TIMEOUT_S):
                await self._socket.send_bytes(data)
        except ConnectionError, TimeoutError:  # `listen` notices the disconnect.
            return
        self._traffic.up[wire.TRAFFIC_KIND] += len(data)


def _response(number: int, played: Played) -> TurnResponse:
    return TurnResponse(number, played.held, played.num_reused, played.episode)
