"""Runs hivemind's DHT node and client on our own p2pd, and translates their errors.

Every record is signed by its member. This module also patches the places where hivemind would log
tracebacks or lose the DHT.
"""

import asyncio
import logging
import struct
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from functools import wraps
from typing import Any, cast
from uuid import UUID

from hivemind.dht.crypto import DHTRecord, RecordValidatorBase
from hivemind.dht.node import DHTNode
from hivemind.dht.protocol import DHTProtocol
from hivemind.dht.routing import DHTID
from hivemind.p2p import P2P, P2PDaemonError, P2PHandlerError
from hivemind.p2p.p2p_daemon_bindings.control import ControlClient, DispatchFailure
from hivemind.proto import dht_pb2
from hivemind.utils.logging import use_hivemind_log_handler
from hivemind.utils.multiaddr import Multiaddr

from p2pdiloco.patching import original, patch
from p2pdiloco_bootstrap.libp2p.p2pd.control import CONTROL_TIMEOUT_S
from p2pdiloco_bootstrap.libp2p.round_trips import TRIPS
from p2pdiloco_bootstrap.libp2p.traffic.throttle import Throttle
from p2pdiloco_bootstrap.libp2p.transport.handshake import Handshakes
from p2pdiloco_bootstrap.membership.identity import Identity, verify
from p2pdiloco_bootstrap.membership.invite import unpack_or_none

logger = logging.getLogger(__name__)


DHT_WAIT_S = 0.5
"""The timeout of a DHT call on fast links. A hung peer delays a store by twice this."""

CALLS_IN_A_ROW = 4
"""The number of consecutive DHT calls that the timeout of a look-up or a store allows for."""

CALL_BYTES = 400
"""The overhead of a DHT call, which opens a stream, names its protocol and closes it again."""

RECORD_LIFETIME_S_MAX = 7200.0
"""Records that expire later are refused, so that strangers cannot hold memory for ever."""

RECORD_BYTES_MAX = 4096
"""The largest record, with its signature. Sixteen addresses and some roles take 1,500 bytes."""

SUBKEY_BYTES_MAX = 64
"""The largest subkey. A subkey is a peer id in msgpack, which takes 54 bytes."""

_RECORD_DOMAIN = b"p2pdiloco member\0"
_SIGNATURE_BYTES = 64

_take_stream = original(ControlClient, "_handler")
_answer_ping = original(DHTProtocol, "rpc_ping")


@wraps(_take_stream)
async def take_stream(self: Any, reader: asyncio.StreamReader, writer: Any) -> None:
    """Wraps hivemind's stream handler, whose task nobody awaits.

    The original logs a traceback for a stream that arrives while its handler is being removed, or
    while p2pd is killed.
    """
    try:
        await _take_stream(self, reader, writer)
    except (DispatchFailure, EOFError, OSError) as error:
        logger.debug("a stream came to nothing: %r", error)
        writer.close()


@wraps(_answer_ping)
async def answer_ping(self: Any, request: Any, context: Any) -> Any:
    """Answers a ping, treating a peer with a malformed node id as a client.

    hivemind also calls this for each store and find, in tasks that nobody awaits, so such ids could
    fill the log with tracebacks.
    """
    if len(request.peer.node_id) != DHTID.HASH_NBYTES:
        request = dht_pb2.PingRequest(validate=request.validate)
    return await _answer_ping(self, request, context)


patch(ControlClient, "_handler", take_stream)
patch(DHTProtocol, "rpc_ping", answer_ping)

DHTProtocol.node_info = dht_pb2.NodeInfo()
"""A starting node presents itself as a client. hivemind accepts requests before it has set this,
and peers that knew the node before its restart ask at once."""

use_hivemind_log_handler("nowhere")


class MemberRecords(RecordValidatorBase):  # type: ignore[misc]  # hivemind has no types
    """Signs our records, and rejects malformed or forged ones before a node stores or uses them.

    A record is msgpack, followed by the member's signature. The signature covers a domain prefix,
    the DHT key, the peer id, the expiry and the content.
    """

    def __init__(self, identity: Identity) -> None:
        self._identity = identity

    def sign_value(self, record: DHTRecord) -> bytes:
        content = bytes(record.value)
        return content + self._identity.sign(_signed_bytes(record, content))

    def strip_value(self, record: DHTRecord) -> bytes:
        return bytes(record.value[:-_SIGNATURE_BYTES])

    def validate(self, record: DHTRecord) -> bool:
        peer = unpack_or_none(record.subkey)
        content = record.value[:-_SIGNATURE_BYTES]
        signature = record.value[-_SIGNATURE_BYTES:]
        return (
            isinstance(peer, str)
            and len(record.subkey) <= SUBKEY_BYTES_MAX
            and len(record.value) <= RECORD_BYTES_MAX
            and record.expiration_time <= time.time() + RECORD_LIFETIME_S_MAX
            and len(signature) == _SIGNATURE_BYTES
            and isinstance(unpack_or_none(content), bytes)  # garbage would break every look-up
            and verify(peer, _signed_bytes(record, content), signature)
        )


class PendingCalls(dict[UUID, "asyncio.Future[bytes]"]):
    """Hides cancelled calls from hivemind's reader task.

    Setting the result of a call that was just cancelled would end that task, and with it the DHT.
    """

    def __contains__(self, call: object) -> bool:
        return super().__contains__(call) and not self[cast(UUID, call)].done()


@asynccontextmanager
async def p2p_client(
    sockets: str, handshakes: Handshakes, throttle: Throttle | None = None
) -> AsyncIterator[Any]:
    """Yields hivemind's client of our p2pd, which has its own socket beside p2pd's.

    Calls go only to and from members, so nobody else enters the DHT's routing table either.
    `throttle` paces and counts the calls' bytes.
    """
    meter = throttle or Throttle()

    async def sent(message: Any) -> Any:
        await meter.send(CALL_BYTES + message.ByteSize())
        return message

    def received(message: Any) -> Any:
        meter.count_read(CALL_BYTES + message.ByteSize())
        return message

    class LocalP2P(P2P):  # type: ignore[misc]  # hivemind has no types
        _UNIX_SOCKET_PREFIX = f"/unix{sockets}"

        async def add_protobuf_handler(
            self, name: str, handler: Any, *args: Any, **kw: Any
        ) -> None:
            async def for_members(request: Any, context: Any) -> Any:
                peer = context.remote_id.to_base58()
                if refusal := await handshakes.check(peer):
                    raise PermissionError(f"members only; refused: {refusal.value}")
                return await sent(await handler(received(request), context))

            await super().add_protobuf_handler(name, for_members, *args, **kw)

        async def call_protobuf_handler(
            self, peer_id: Any, name: str, request: Any, *args: Any
        ) -> Any:
            await handshakes.require(peer_id.to_base58())
            await sent(request)
            return received(await super().call_protobuf_handler(peer_id, name, request, *args))

    async with asyncio.timeout(CONTROL_TIMEOUT_S):
        p2p = await translated(LocalP2P.replicate(Multiaddr(f"/unix{sockets}p2pd.sock")))
    patch(p2p._client.control, "_pending_calls", PendingCalls())
    for task in (p2p._client.control._read_task, p2p._client.control._write_task):
        task.add_done_callback(note_lost_connection)
    with _closing_connections(p2p._client.control.daemon_connector):
        try:
            yield p2p
        finally:
            await p2p.shutdown()


@asynccontextmanager
async def dht_node(p2p: Any, identity: Identity) -> AsyncIterator[Any]:
    """Yields a DHT node without neighbours. A `call_ping` to a peer introduces the two."""
    async with asyncio.timeout(CONTROL_TIMEOUT_S):
        creating = DHTNode.create(
            p2p,
            node_id=DHTID.generate(source=identity.peer_id),  # the same after a restart
            wait_timeout=DHT_WAIT_S,
            record_validator=MemberRecords(identity),
            cache_size=1024,
        )
        node = await translated(creating)
    try:
        yield node
    finally:
        # `node.shutdown()` would only tell p2pd to forget us, and p2pd is ending anyway.
        node.is_alive = False
        if node.cache_refresh_task is not None:
            node.cache_refresh_task.cancel()


def allow_for(node: Any, round_trip_s: float) -> None:
    """Extends the timeout of DHT calls to suit the slowest peer, since all peers share it."""
    node.protocol.wait_timeout = DHT_WAIT_S + TRIPS * round_trip_s


def search_timeout_s(node: Any, base_s: float) -> float:
    """Returns the timeout of a look-up or a store, which makes several calls in a row."""
    return base_s + CALLS_IN_A_ROW * float(node.protocol.wait_timeout)


def note_lost_connection(task: asyncio.Task[None]) -> None:
    """Retrieves the connection reset that a killed p2pd causes in hivemind's unawaited tasks.

    It is only logged for debugging, since `Host.watch` reports that p2pd is gone.
    """
    error = None if task.cancelled() else task.exception()
    if isinstance(error, OSError):
        logger.debug("the connection to p2pd broke: %s", error)


async def translated(call: Any) -> Any:
    """Awaits a hivemind call and raises its p2pd and peer errors as ConnectionError."""
    try:
        return await call
    except (P2PDaemonError, P2PHandlerError, EOFError) as error:
        raise ConnectionError(str(error) or "the network process p2pd is gone") from error


def _signed_bytes(record: DHTRecord, content: bytes) -> bytes:
    expiry = struct.pack(">d", record.expiration_time)
    key: bytes = record.key + bytes((len(record.subkey) % 256,)) + record.subkey
    return _RECORD_DOMAIN + key + expiry + content


@contextmanager
def _closing_connections(connector: Any) -> Iterator[None]:
    """Closes the connections that hivemind leaves open if p2pd dies before it has answered."""
    connect = connector.open_connection
    writers = list[asyncio.StreamWriter]()

    async def open_connection() -> Any:
        reader, writer = await connect()
        writers[:] = [*(each for each in writers if not each.is_closing()), writer]
        return reader, writer

    patch(connector, "open_connection", open_connection)
    try:
        yield
    finally:
        for writer in writers:
            writer.transport.abort()
