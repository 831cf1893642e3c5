"""A connection of our own to a relay, beside those of iroh's endpoint.

iroh tells neither why a relay fails nor whether a peer is there, so we ask. A datagram to ourselves
shows that the relay works. To probe for a peer, we send a QUIC packet of a reserved version, which
any endpoint answers with the versions that it speaks (RFC 9000, section 6).
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from http import HTTPStatus

import aiohttp
import iroh

from p2pdiloco_bootstrap.tunnel import relay_protocol as protocol
from p2pdiloco_bootstrap.tunnel.overhead import (
    ATTEMPT_BYTES,
    FRAME_BYTES,
    LOGIN_BYTES,
    TLS_BYTES,
    Overhead,
)

CLOSE_TIMEOUT_S = 1.0

_LONG_HEADER = b"\xc0"
_RESERVED_VERSION = b"\x0a\x0a\x0a\x0a"
_CONNECTION_ID = b"\x08" + bytes(8)
_PROBE = (_LONG_HEADER + _RESERVED_VERSION + 2 * _CONNECTION_ID).ljust(1200, b"\0")
"""An endpoint need not answer a shorter packet."""
_NO_CONGESTION_MARK = b"\0"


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
