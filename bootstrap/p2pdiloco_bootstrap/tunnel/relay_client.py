"""Finds out whether a relay works, and whether a peer is there.

iroh tells neither, so we ask over a connection of our own. A datagram to ourselves shows that the
relay works. To probe for a peer, we send a QUIC packet of a reserved version, which any endpoint
answers with the versions that it speaks (RFC 9000, section 6).

If such a *check* fails, the fault may be our client's. A *trial* by iroh itself then decides.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Collection, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress
from functools import partial
from http import HTTPStatus

import aiohttp
import iroh

from p2pdiloco_bootstrap.tunnel import relay_protocol as protocol
from p2pdiloco_bootstrap.tunnel.binding import FAILURES, TUNNEL_PROTOCOL, bind_endpoint
from p2pdiloco_bootstrap.tunnel.messages import DIAL_TIMEOUT_S
from p2pdiloco_bootstrap.tunnel.overhead import (
    ATTEMPT_BYTES,
    FRAME_BYTES,
    LOGIN_BYTES,
    TLS_BYTES,
    TRIAL_ENDPOINT_BYTES,
    Overhead,
)

CLOSE_TIMEOUT_S = 1.0

_LONG_HEADER = b"\xc0"
_RESERVED_VERSION = b"\x0a\x0a\x0a\x0a"
_CONNECTION_ID = b"\x08" + bytes(8)
_PROBE = (_LONG_HEADER + _RESERVED_VERSION + 2 * _CONNECTION_ID).ljust(1200, b"\0")
"""An endpoint need not answer a shorter packet."""
_NO_CONGESTION_MARK = b"\0"

SEARCH_IDLE_S = 55.0
"""A search disconnects after this long without a probe. It outlasts the pause between dials."""

CHECK_TIMEOUT_S = 7.0
"""The time limit of a check, and of each half of a trial. These take up to ten round trips."""


class RelayError(Exception):
    """A relay does not work. The message is for the user, and holds no text of the relay."""


class KeyDeniedError(RelayError):
    """A relay denies our key, as one does that serves only listed keys."""


class RelayClient:
    """An open connection to a relay, as `relay_client` yields it."""

    def __init__(
        self, socket: aiohttp.ClientWebSocketResponse, secret: iroh.SecretKey, overhead: Overhead
    ) -> None:
        self.key = secret.public().to_bytes().hex()
        self._socket = socket
        self._secret = secret
        self._overhead = overhead

    async def log_in(self) -> None:
        challenge = (await self._receive())[1:]
        signature = self._secret.sign(protocol.message_to_sign(challenge)).to_bytes()
        proof = bytes.fromhex(self.key) + bytes([len(signature)]) + signature
        await self._send(protocol.AUTHENTICATION + proof)
        if (await self._receive())[:1] == protocol.DENIAL:
            raise KeyDeniedError("our key is denied")

    async def send_echo(self) -> None:
        await self._send_datagram(self.key, b"echo")

    async def send_probe(self, key: str) -> None:
        await self._send_datagram(key, _PROBE)

    async def next_sender(self) -> str:
        """Waits for a datagram, and returns its sender's key. For an echo, that is our own."""
        while True:
            frame = await self._receive()
            if frame[:1] == protocol.PING:
                await self._send(protocol.PONG + frame[1:9])
            elif frame[:1] in (protocol.DELIVERED_DATAGRAM, protocol.DELIVERED_BATCH):
                return frame[1 : 1 + protocol.KEY_BYTES].hex()

    async def _send_datagram(self, key: str, content: bytes) -> None:
        header = protocol.SENT_DATAGRAM + bytes.fromhex(key) + _NO_CONGESTION_MARK
        await self._send(header + content)

    async def _send(self, frame: bytes) -> None:
        self._overhead.add((FRAME_BYTES + len(frame), FRAME_BYTES))
        await self._socket.send_bytes(frame)

    async def _receive(self) -> bytes:
        message = await self._socket.receive()
        if message.type is not aiohttp.WSMsgType.BINARY:
            raise RelayError("connections are closed early")
        self._overhead.add((FRAME_BYTES, FRAME_BYTES + len(message.data)))
        return bytes(message.data)


@asynccontextmanager
async def relay_client(
    url: str, secret: iroh.SecretKey, overhead: Overhead
) -> AsyncIterator[RelayClient]:
    """Logs in at a relay, or raises RelayError. The caller sets the timeout.

    The `secret` must not be the endpoint's, since a relay serves one connection for each key.
    """
    overhead.add(ATTEMPT_BYTES)
    count_login = partial(_count_login, overhead)
    try:
        async with (
            aiohttp.ClientSession(middlewares=[_require_upgrade, count_login]) as session,
            session.ws_connect(
                f"{url.removesuffix('/')}/relay",
                protocols=[protocol.PROTOCOL],
                max_msg_size=protocol.FRAME_BYTES_MAX,
                timeout=aiohttp.ClientWSTimeout(ws_close=CLOSE_TIMEOUT_S),
            ) as socket,
        ):
            client = RelayClient(socket, secret, overhead)
            await client.log_in()
            yield client
    except aiohttp.ClientConnectorCertificateError as error:
        raise RelayError(
            "the certificate is not trusted, so this network may inspect TLS"
        ) from error
    except (aiohttp.ClientConnectorDNSError, UnicodeError) as error:
        raise RelayError("the name is not found") from error
    except (aiohttp.ClientError, OSError) as error:
        raise RelayError("connections fail") from error


class PeerSearch:
    """Asks one relay whether peers are there, before iroh dials them, while `run` is running.

    iroh sends each packet of a handshake to every relay at which it has dialed that peer. A dial of
    an absent peer at four relays thus costs 160 kB, where four probes cost 6. And the packets for a
    dead relay fill a queue that stops the traffic to all others.

    The probes of all dials share one connection.
    """

    def __init__(self, url: str, overhead: Overhead, on_failure: Callable[[str], None]) -> None:
        """Takes `on_failure`, which is called with the `url` whenever a connection fails."""
        self._url = url
        self._overhead = overhead
        self._on_failure = on_failure
        self._secret = iroh.SecretKey.generate()
        self._answers: dict[str, asyncio.Event] = {}
        self._unsent: set[str] = set()
        self._has_unsent = asyncio.Event()
        self._has_echo = asyncio.Event()

    @contextmanager
    def listening_for(self, key: str) -> Iterator[asyncio.Event]:
        """Yields an event that an answer from `key` sets. A key has one listener at a time."""
        self._answers[key] = asyncio.Event()
        try:
            yield self._answers[key]
        finally:
            del self._answers[key]
            self._unsent.discard(key)

    def probe(self, key: str) -> None:
        self._unsent.add(key)
        self._has_unsent.set()

    async def run(self) -> None:
        """Connects whenever there is a new probe and no connection."""
        while await self._has_unsent.wait():
            self._has_unsent.clear()
            try:
                await self._use_connection()
            except* RelayError, OSError:
                self._on_failure(self._url)

    async def _use_connection(self) -> None:
        async with (
            asyncio.timeout(DIAL_TIMEOUT_S) as login_timeout,
            relay_client(self._url, self._secret, self._overhead) as client,
            asyncio.TaskGroup() as tasks,
        ):
            login_timeout.reschedule(None)
            reading = tasks.create_task(self._read_answers(client), name="answers")
            await self._send_probes(client)
            while await self._wait_for_probes():
                await self._send_probes(client)
            reading.cancel()

    async def _send_probes(self, client: RelayClient) -> None:
        """Raises TimeoutError if a lost echo shows that the connection is dead."""
        self._has_unsent.clear()
        self._has_echo.clear()
        async with asyncio.timeout(DIAL_TIMEOUT_S):
            while self._unsent:
                await client.send_probe(self._unsent.pop())
            await client.send_echo()
            await self._has_echo.wait()

    async def _wait_for_probes(self) -> bool:
        """Returns whether there is a new probe within `SEARCH_IDLE_S`."""
        with suppress(TimeoutError):
            async with asyncio.timeout(SEARCH_IDLE_S):
                await self._has_unsent.wait()
        return self._has_unsent.is_set()

    async def _read_answers(self, client: RelayClient) -> None:
        while True:
            sender = await client.next_sender()
            if sender == client.key:
                self._has_echo.set()
            elif sender in self._answers:
                self._answers[sender].set()


async def check_relay(
    url: str, keys: Collection[str], secret: iroh.SecretKey, overhead: Overhead
) -> set[str]:
    """Raises RelayError unless the relay takes a new connection, and returns a probe of ours to us.

    Returns those of `keys` that do not answer there.
    """
    client_key = secret.public().to_bytes().hex()
    silent = {client_key, *keys}
    fault = f"no answer within {CHECK_TIMEOUT_S:.0f} s"
    with suppress(TimeoutError):
        async with asyncio.timeout(CHECK_TIMEOUT_S), relay_client(url, secret, overhead) as client:
            fault = "nothing is passed on"
            for key in (client_key, *keys):
                await client.send_probe(key)
            while silent:
                silent.discard(await client.next_sender())
    if client_key in silent:
        raise RelayError(fault)
    return silent


async def works_for_iroh(url: str, overhead: Overhead) -> bool:
    """Returns whether two new endpoints can connect to each other through a relay.

    The tunnel's endpoint takes no part, since packets for a dead relay would block its links.
    """
    with suppress(*FAILURES):
        async with AsyncExitStack() as stack:
            listener = await stack.enter_async_context(_temporary_endpoint(overhead))
            async with asyncio.timeout(CHECK_TIMEOUT_S):
                await listener.insert_relay(iroh.RelayConfig(url=url, quic_port=None))
                await listener.online()
            caller = await stack.enter_async_context(_temporary_endpoint(overhead))
            address = iroh.EndpointAddr(listener.id(), url, [])
            async with asyncio.timeout(CHECK_TIMEOUT_S):
                connecting = await caller.connect_pending(address, TUNNEL_PROTOCOL)
                incoming = await listener.accept_next()
                assert incoming, "the endpoint is still open"
                accepting = await incoming.accept()
                await accepting.connect()
                del connecting  # Dropping it sooner would have ended the handshake.
            return True
    return False


async def _count_login(
    overhead: Overhead, request: aiohttp.ClientRequest, handler: aiohttp.ClientHandlerType
) -> aiohttp.ClientResponse:
    response = await handler(request)
    overhead.add(LOGIN_BYTES)
    if request.is_ssl():
        overhead.add(TLS_BYTES)
    return response


async def _require_upgrade(
    request: aiohttp.ClientRequest, handler: aiohttp.ClientHandlerType
) -> aiohttp.ClientResponse:
    """Rejects all but a WebSocket. A redirect would lead to a server that the run does not name."""
    response = await handler(request)
    if response.status == HTTPStatus.SWITCHING_PROTOCOLS:
        return response
    response.close()
    reason = f"connections are refused with HTTP {response.status}"
    if response.status in (HTTPStatus.BAD_REQUEST, HTTPStatus.UPGRADE_REQUIRED):
        reason += ", so this p2pdiloco may be too old"
    raise RelayError(reason)


@asynccontextmanager
async def _temporary_endpoint(overhead: Overhead) -> AsyncIterator[iroh.Endpoint]:
    endpoint = await bind_endpoint(iroh.SecretKey.generate().to_bytes(), "127.0.0.1", 0)
    overhead.add(TRIAL_ENDPOINT_BYTES)
    try:
        yield endpoint
    finally:
        with suppress(*FAILURES):
            async with asyncio.timeout(CLOSE_TIMEOUT_S):
                await endpoint.close()
