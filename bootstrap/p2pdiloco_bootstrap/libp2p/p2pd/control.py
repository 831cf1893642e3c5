"""A client of p2pd's control socket, and the errors that it raises.

Each connection carries one protobuf request and its response. Unlike hivemind's client, it closes
the connection on an error or a timeout instead of leaving that to the garbage collector.
"""

import asyncio
import re
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import Any

from hivemind.p2p.p2p_daemon_bindings.utils import read_pbmsg_safe, write_pbmsg
from hivemind.proto import p2pd_pb2

from p2pdiloco_bootstrap.membership import addresses as multiaddrs
from p2pdiloco_bootstrap.membership.identity import base58_decode, base58_encode

_FAILED_ADDRESS = re.compile(r"\* \[([^\]]+)\] (.+)")

Stream = tuple[asyncio.StreamReader, asyncio.StreamWriter]

CONTROL_TIMEOUT_S = 5.0
"""The time limit for a local query to p2pd, which takes a millisecond."""


class DialError(ConnectionError):
    """No address of a peer has led to a connection."""

    def __init__(self, message: str, reasons: Mapping[str, str | None]) -> None:
        super().__init__(message)
        self.reasons = reasons
        """Why each address has failed.

        The reason is None if p2pd has skipped the address, because it had failed shortly before.
        """


class WrongPeerError(DialError):
    """A peer other than the dialed one answers at an address."""


class UnsupportedProtocolError(ConnectionError):
    """The peer is connected, but speaks none of the protocols that were asked for."""


def error_of(message: str) -> ConnectionError:
    """Returns the typed exception for one of p2pd's error messages."""
    reasons = {
        address: None if reason == "dial backoff" else reason
        for address, reason in _FAILED_ADDRESS.findall(message)
    }
    if "peer id mismatch" in message:
        return WrongPeerError(message, reasons)
    if reasons or "failed to dial" in message:
        return DialError(message, reasons)
    if "not supported" in message:
        return UnsupportedProtocolError(message)
    return ConnectionError(message)


def combined(*errors: OSError) -> ConnectionError:
    """Returns one error for several dials of a peer. A later reason for an address prevails."""
    message = "\n".join(map(str, errors)).rstrip()
    dial_errors = [error for error in errors if isinstance(error, DialError)]
    if not dial_errors:
        return ConnectionError(message)
    reasons: dict[str, str | None] = {}
    for error in dial_errors:
        reasons.update(error.reasons)
    return DialError(message, reasons)


def reasons_of(error: BaseException) -> Mapping[str, str | None]:
    """Returns `DialError.reasons`, which are empty for any other error."""
    return error.reasons if isinstance(error, DialError) else {}


def is_failed_dial(error: BaseException | None) -> bool:
    """Whether the error, or one that has caused it, is a DialError."""
    return error is not None and (isinstance(error, DialError) or is_failed_dial(error.__cause__))


class P2pdClient:
    """Talks to the p2pd whose control socket is at `path`. Failures raise ConnectionError."""

    def __init__(self, path: str) -> None:
        self._path = path

    async def addresses(self) -> list[str]:
        """Returns our current multiaddrs, without our peer id."""
        return _texts((await self._query("IDENTIFY")).identify.addrs)

    async def connections(self) -> dict[str, tuple[str, ...]]:
        """Returns the addresses of the open connections, by peer."""
        response = await self._query("LIST_PEERS")
        found: dict[str, tuple[str, ...]] = {}
        for connection in response.peers:  # p2pd lists a peer once for each connection
            peer = base58_encode(connection.id)
            found[peer] = (*found.get(peer, ()), *_texts(connection.addrs))
        return found

    async def connect(self, peer: str, addresses: Sequence[bytes]) -> None:
        """Dials the peer at `addresses`, which are encoded multiaddrs.

        If the list is empty, p2pd dials the addresses that it knows. The caller sets the timeout.
        """
        request = p2pd_pb2.ConnectRequest(peer=base58_decode(peer), addrs=addresses)
        await self._query("CONNECT", timeout_s=None, connect=request)

    async def disconnect(self, peer: str) -> None:
        request = p2pd_pb2.DisconnectRequest(peer=base58_decode(peer))
        await self._query("DISCONNECT", disconnect=request)

    async def open_stream(self, peer: str, protocol: str) -> Stream:
        """Opens a stream to the peer's handler of `protocol`. The caller sets the timeout."""
        request = p2pd_pb2.StreamOpenRequest(peer=base58_decode(peer), proto=[protocol])
        _, stream = await self._send("STREAM_OPEN", streamOpen=request)
        return stream

    @asynccontextmanager
    async def calling(
        self, peer: str, protocol: str, message: bytes, timeout_s: float
    ) -> AsyncIterator[asyncio.StreamReader]:
        """Sends `message` on a new stream, and yields the reader for the reply.

        `timeout_s` also covers the body of the caller's `async with`.
        """
        async with asyncio.timeout(timeout_s):
            reader, writer = await self.open_stream(peer, protocol)
            try:
                writer.write(message)
                yield reader
            finally:
                writer.transport.abort()

    async def _query(
        self, kind: str, timeout_s: float | None = CONTROL_TIMEOUT_S, **fields: Any
    ) -> Any:
        """Sends a request, closes the connection, and returns the response."""
        async with asyncio.timeout(timeout_s):
            response, (_, writer) = await self._send(kind, **fields)
            writer.transport.abort()
        return response

    async def _send(self, kind: str, **fields: Any) -> tuple[Any, Stream]:
        """Sends a request on a new connection, and returns the response and the open connection."""
        request = p2pd_pb2.Request(type=p2pd_pb2.Request.Type.Value(kind), **fields)
        try:
            stream = await asyncio.open_unix_connection(self._path)
        except OSError as error:
            raise ConnectionError(f"the network process p2pd is gone ({error.strerror})") from error
        try:
            return await _round_trip(stream, request), stream
        except BaseException:
            stream[1].transport.abort()
            raise


async def _round_trip(stream: Stream, request: Any) -> Any:
    reader, writer = stream
    response = p2pd_pb2.Response()
    try:
        await write_pbmsg(writer, request)
        await read_pbmsg_safe(reader, response)
    except EOFError as error:
        raise ConnectionError("the network process p2pd is gone") from error
    if response.type == p2pd_pb2.Response.ERROR:
        raise error_of(response.error.msg)
    return response


def _texts(encoded: Sequence[bytes]) -> list[str]:
    """Decodes multiaddrs, leaving out those that cannot be decoded."""
    return list(filter(None, map(multiaddrs.decode, encoded)))
