"""A relay for iroh endpoints: it passes encrypted datagrams from one key to another.

iroh's wheel has no relay server, so this speaks its protocol; see `relay_protocol`.
"""

import asyncio
import os
from collections import deque
from collections.abc import Callable
from contextlib import suppress

from aiohttp import WSMsgType, web

from p2pdiloco_bootstrap.membership.identity import peer_id_of, verify
from p2pdiloco_bootstrap.tunnel import relay_protocol as protocol
from p2pdiloco_bootstrap.tunnel.relay_protocol import FRAME_BYTES_MAX, KEY_BYTES

CLIENTS_MAX = 1024
"""The most endpoints at once, including those that have not signed the challenge yet."""

QUEUE_BYTES_MAX = 1 << 18
"""The most bytes that are queued for one endpoint, which is 0.1 s at 20 Mbit/s.

Further frames are dropped, as a router drops packets, and QUIC then slows down.
"""

FRAME_COST_BYTES = 64
"""The memory that a queued frame takes in addition to its content."""

CHALLENGE_TIMEOUT_S = 10.0

SILENCE_S = 60.0
"""An endpoint is dropped after this long without a frame. It pings its relay every 15 s."""

_DELIVERED_AS = {
    protocol.SENT_DATAGRAM: protocol.DELIVERED_DATAGRAM,
    protocol.SENT_BATCH: protocol.DELIVERED_BATCH,
}
"""Maps the frame types of an incoming datagram or batch to the types with which they go out."""


class RelayServer:
    """Serves the peers for which `admits` is true, once they have proved their key."""

    def __init__(self, admits: Callable[[str], bool]) -> None:
        self.carried_bytes = 0
        self.dropped_bytes = 0
        self._admits = admits
        self._outboxes: dict[bytes, Outbox] = {}
        self._num_clients = 0

    def application(self) -> web.Application:
        app = web.Application()
        app.router.add_get("/relay", self._serve)
        app.router.add_get("/ping", _answer_ping)
        return app

    async def _serve(self, request: web.Request) -> web.StreamResponse:
        if self._num_clients >= CLIENTS_MAX:
            raise web.HTTPServiceUnavailable(text="this relay is full")
        socket = web.WebSocketResponse(
            protocols=[protocol.PROTOCOL], compress=False, max_msg_size=FRAME_BYTES_MAX, timeout=1
        )
        self._num_clients += 1
        try:
            with suppress(OSError):
                await socket.prepare(request)
                key = await _authenticate(socket)
                if key and self._admits(peer_id_of(key)):
                    await socket.send_bytes(protocol.CONFIRMATION)
                    await self._relay_for(key, socket)
        finally:
            self._num_clients -= 1
            if request.transport:  # An orderly close would wait for a client that does not read.
                request.transport.abort()
        return socket

    async def _relay_for(self, key: bytes, socket: web.WebSocketResponse) -> None:
        """Serves one endpoint. A newer connection with the same key takes over its datagrams."""
        outbox = Outbox()
        self._outboxes[key] = outbox
        try:
            async with asyncio.TaskGroup() as tasks:
                sending = tasks.create_task(outbox.send_all(socket), name="relaying")
                while frame := await _receive(socket, SILENCE_S):
                    self._route(frame, key, outbox)
                sending.cancel()
        finally:
            if self._outboxes.get(key) is outbox:
                del self._outboxes[key]

    def _route(self, frame: bytes, sender: bytes, senders_outbox: Outbox) -> None:
        """Answers a ping, or queues a datagram for its recipient.

        A datagram's frame has its type, the recipient's key, and then the content. The recipient
        gets it with the sender's key in place of its own.
        """
        kind = frame[:1]
        if kind == protocol.PING:
            senders_outbox.put(protocol.PONG + frame[1:9], is_urgent=True)
        elif kind in _DELIVERED_AS and len(frame) > 1 + KEY_BYTES + 3:
            outbox = self._outboxes.get(frame[1 : 1 + KEY_BYTES])
            if outbox and outbox.put(_DELIVERED_AS[kind] + sender + frame[1 + KEY_BYTES :]):
                self.carried_bytes += len(frame)
            else:
                self.dropped_bytes += len(frame)


class Outbox:
    """The bounded queue of the frames for one endpoint."""

    def __init__(self) -> None:
        self._frames: deque[bytes] = deque()
        self._num_bytes = 0
        self._has_frames = asyncio.Event()

    def put(self, frame: bytes, is_urgent: bool = False) -> bool:
        """Queues a frame, and returns whether there was room.

        Urgent frames go first and get extra room, because an endpoint leaves a relay that does not
        answer its ping.
        """
        room_bytes = QUEUE_BYTES_MAX + (4 * FRAME_COST_BYTES if is_urgent else 0)
        if self._num_bytes + len(frame) + FRAME_COST_BYTES > room_bytes:
            return False
        if is_urgent:
            self._frames.appendleft(frame)
        else:
            self._frames.append(frame)
        self._num_bytes += len(frame) + FRAME_COST_BYTES
        self._has_frames.set()
        return True

    async def send_all(self, socket: web.WebSocketResponse) -> None:
        with suppress(OSError):
            while await self._has_frames.wait():
                frame = self._frames.popleft()
                self._num_bytes -= len(frame) + FRAME_COST_BYTES
                if not self._frames:
                    self._has_frames.clear()
                await socket.send_bytes(frame)


async def _authenticate(socket: web.WebSocketResponse) -> bytes | None:
    """Returns the public key with which the endpoint has signed our challenge, if it has."""
    challenge = os.urandom(16)
    await socket.send_bytes(protocol.CHALLENGE + challenge)
    answer = await _receive(socket, CHALLENGE_TIMEOUT_S)
    key = answer[1 : 1 + KEY_BYTES]
    signature = answer[2 + KEY_BYTES :]  # The byte that is skipped is the signature's length.
    signed = protocol.message_to_sign(challenge)
    is_valid = answer[:1] == protocol.AUTHENTICATION and verify(peer_id_of(key), signed, signature)
    return key if is_valid else None


async def _receive(socket: web.WebSocketResponse, timeout_s: float) -> bytes:
    """Returns the next frame, or empty bytes if the endpoint has left, is silent or sends text."""
    try:
        message = await socket.receive(timeout_s)
    except TimeoutError:
        return b""
    return bytes(message.data) if message.type is WSMsgType.BINARY else b""


async def _answer_ping(_request: web.Request) -> web.Response:
    """Answers at once. An endpoint chooses its home relay by the time that this request takes."""
    return web.Response()
