"""The client for the rollout workers of other nodes. `routes.py` is the server.

In an RL run, the elected dispatcher has the members' workers generate the episodes. A
`RemoteWorker` can play a turn, report its load, and return the last result that it holds of a
trajectory.

All turns sent to a peer share one websocket, opened on demand and closed when idle. A dead, slow or
busy peer raises `ExchangeError`, and a protocol violation PeerError. A refused turn raises the same
error as on a local worker.
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial

import aiohttp
from yarl import URL

from p2pdiloco.display import short_id
from p2pdiloco.errors import PeerError
from p2pdiloco.protocol.ids import sentence
from p2pdiloco.tasks.rl.dispatch.turns import TurnId
from p2pdiloco_bootstrap.libp2p.transport.serving import Traffic
from p2pdiloco_bootstrap.libp2p.transport.streams import peer_url
from p2pdiloco_daemon.network.client import (
    CONNECT_TIMEOUT_S,
    Busy,
    Exchange,
    ExchangeError,
    Refused,
    Unreachable,
    asking,
)
from p2pdiloco_daemon.training.rl.dispatch import turn_wire as wire
from p2pdiloco_daemon.training.rl.dispatch.turn_wire import (
    Ask,
    Request,
    Response,
    TurnRefusal,
    Withdraw,
)
from p2pdiloco_daemon.training.rl.worker.interface import (
    Played,
    RolloutsBusy,
    TurnRefused,
    Worker,
    WorkerLoad,
)
from p2pdiloco_daemon.training.rl.worker.trajectories import HISTORY_BYTES_MAX

PeerUrl = Callable[[str, str], URL]
"""Maps a peer and a path to a URL."""
IDLE_S = 60.0
"""A connection is closed after this long without a turn."""


class WorkerClient:
    """The connections to peers' workers; made by `worker_client`."""

    def __init__(
        self,
        session: aiohttp.ClientSession,
        traffic: Traffic,
        url: PeerUrl,
        tasks: asyncio.TaskGroup,
    ) -> None:
        self.exchange = Exchange(session, traffic, url)
        self._connect = partial(_Connection, session, traffic, url)
        self._tasks = tasks
        self._connections: dict[asyncio.Task[None], _Connection] = {}

    def connection(self, peer: str) -> _Connection:
        """Returns the open connection to a peer, and opens one if there is none."""
        for connection in self._connections.values():
            if connection.peer == peer and connection.is_open:
                return connection
        connection = self._connect(peer)
        task = self._tasks.create_task(connection.run(), name=f"turns at {short_id(peer)}")
        self._connections[task] = connection
        task.add_done_callback(self._connections.pop)
        return connection

    def close(self) -> None:
        for task in self._connections:
            task.cancel()


@dataclass(frozen=True, slots=True)
class RemoteWorker(Worker):
    """A peer's rollout worker, reached over the network."""

    client: WorkerClient
    peer: str

    async def load(self) -> WorkerLoad:
        now = asyncio.get_running_loop().time
        started = now()
        data = await self.client.exchange.get(self.peer, wire.LOAD_PATH, wire.LOAD_BYTES_MAX)
        report = wire.unpack(wire.LOAD_REPORT, data)
        return WorkerLoad(report.version, report.load, now() - started)

    async def held(self, step: int, trajectory: int) -> Played:
        path = wire.held_path(step, trajectory)
        data = await self.client.exchange.get(self.peer, path, wire.FRAME_BYTES_MAX)
        return wire.unpack(wire.TURN_RESPONSE, data).played

    async def play(self, turn: TurnId, history: bytes) -> Played:
        if len(history) > HISTORY_BYTES_MAX:
            raise TurnRefused(f"a history of {len(history)} bytes; {HISTORY_BYTES_MAX} may be sent")
        response = await self.client.connection(self.peer).ask(turn, history)
        if isinstance(response, TurnRefusal):
            error_class = RolloutsBusy if response.is_busy else TurnRefused
            raise error_class(response.reason)
        asked = (turn.step, turn.trajectory)
        held = response.held.turn
        # The worker now holds this turn if the trajectory has ended, and otherwise the next one.
        if (held.step, held.trajectory) != asked or not turn.turn <= held.turn <= turn.turn + 1:
            raise PeerError(f"{self.peer} was asked for {turn}, answered {held}")
        return response.played


@asynccontextmanager
async def worker_client(
    session: aiohttp.ClientSession, traffic: Traffic, url: PeerUrl = peer_url
) -> AsyncIterator[WorkerClient]:
    """Opens a client for the block. Leaving the block withdraws all turns."""
    async with asyncio.TaskGroup() as tasks:
        client = WorkerClient(session, traffic, url, tasks)
        try:
            yield client
        finally:
            client.close()


class _Connection:
    """One websocket to a peer, and the requests pending on it."""

    def __init__(
        self, session: aiohttp.ClientSession, traffic: Traffic, url: PeerUrl, peer: str
    ) -> None:
        self.is_open = True
        self.peer = peer
        self._session = session
        self._url = url(peer, wire.TURNS_PATH)
        self._traffic = traffic
        self._last_id = 0
        self._outgoing: asyncio.Queue[Request] = asyncio.Queue()
        """The queue needs no bound, since a turn adds at most an `Ask` and a `Withdraw`."""
        self._waiting: dict[int, asyncio.Future[Response]] = {}

    async def ask(self, turn: TurnId, history: bytes) -> Response:
        """Requests a turn and returns the response. Raises ExchangeError or PeerError if the
        connection ends first."""
        self._last_id += 1
        number = self._last_id
        future: asyncio.Future[Response] = asyncio.get_running_loop().create_future()
        self._waiting[number] = future
        self._outgoing.put_nowait(Ask(number, turn, history))
        try:
            return await future
        finally:
            # A request that is still listed was cancelled, so the peer can stop generating.
            if self._waiting.pop(number, None):
                self._outgoing.put_nowait(Withdraw(number))

    async def run(self) -> None:
        """Runs until the connection is idle or broken, then fails the pending requests."""
        reason: ExchangeError | PeerError = Unreachable(f"{self.peer}: no turns are asked any more")
        try:
            socket = await self._connect()
            try:
                reason = await self._pump(socket)
            finally:
                # The callers are told first, because closing the socket may take a while.
                self._fail_pending(reason)
                with suppress(TimeoutError):
                    async with asyncio.timeout(wire.CLOSE_TIMEOUT_S):
                        await socket.close()
        except ExchangeError as error:
            reason = error
        finally:
            self._fail_pending(reason)

    async def _connect(self) -> aiohttp.ClientWebSocketResponse:
        async with asking(self.peer), asyncio.timeout(CONNECT_TIMEOUT_S):
            try:
                return await self._session.ws_connect(
                    self._url, heartbeat=wire.HEARTBEAT_S, max_msg_size=wire.FRAME_BYTES_MAX
                )
            except aiohttp.WSServerHandshakeError as error:
                kind = Busy if error.status == 503 else Refused
                raise kind(self.peer, error.status, "no turns are played") from error

    async def _pump(self, socket: aiohttp.ClientWebSocketResponse) -> ExchangeError | PeerError:
        """Sends and receives, and returns why the connection ended."""
        async with asyncio.TaskGroup() as tasks:
            sending = tasks.create_task(self._send(socket), name="turns asked")
            reason = await self._receive(socket)
            sending.cancel()
        return reason

    async def _send(self, socket: aiohttp.ClientWebSocketResponse) -> None:
        while True:
            data = wire.pack(await self._outgoing.get())
            try:
                async with asyncio.timeout(wire.WRITE_TIMEOUT_S):
                    await socket.send_bytes(data)
            except ConnectionError, TimeoutError:
                await socket.close()
                return
            self._traffic.up[wire.TRAFFIC_KIND] += len(data)

    async def _receive(self, socket: aiohttp.ClientWebSocketResponse) -> ExchangeError | PeerError:
        """Passes each response to its caller, and returns why the connection has ended."""
        while True:
            try:
                message = await socket.receive(timeout=IDLE_S)
            except TimeoutError:
                if self._waiting:
                    continue
                return Unreachable(f"{self.peer} was asked for no turn for {IDLE_S:.0f} s")
            if message.type is not aiohttp.WSMsgType.BINARY:
                detail = sentence(str(message.extra or message.data or "without a word"))
                return Unreachable(f"{self.peer} hung up: {detail}")
            self._traffic.down[wire.TRAFFIC_KIND] += len(message.data)
            try:
                response = wire.unpack(wire.RESPONSE, message.data)
            except PeerError as error:
                return error
            # Nobody waits for the response to a withdrawn turn, so it is dropped.
            future = self._waiting.pop(response.id, None)
            if future is not None and not future.done():
                future.set_result(response)

    def _fail_pending(self, reason: ExchangeError | PeerError) -> None:
        """Marks the connection as closed, and fails its requests. It may be called again."""
        self.is_open = False
        for future in self._waiting.values():
            if not future.done():
                future.set_exception(reason)
        self._waiting.clear()
