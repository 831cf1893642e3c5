"""A request whose stream breaks fails as unreachable, and leaves nothing for asyncio to log."""

import asyncio
import gc
import socket
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from benchmarks.harness.virtual_clock import run_virtual
from p2pdiloco_bootstrap.libp2p.p2pd.control import Stream
from p2pdiloco_bootstrap.libp2p.transport.serving import Traffic
from p2pdiloco_bootstrap.libp2p.transport.streams import new_session
from p2pdiloco_daemon.network.client import Exchange, Unreachable

PEER = "Ann"
Request = Callable[[Exchange, int], Awaitable[object]]
REQUESTS: dict[str, Request] = {
    "message": lambda exchange, size: exchange.send(PEER, bytes(size)),
    "body": lambda exchange, size: exchange.hand(PEER, "/v1/share", bytes(size)),
    "probe": lambda exchange, size: exchange.time_upload(PEER, size),
    "fetch": lambda exchange, size: exchange.get(PEER, "/v1/spec", size),
}


@pytest.mark.parametrize("size", [0, 1, 20_000])
@pytest.mark.parametrize("kind", REQUESTS)
def test_a_stream_may_break_at_any_turn_of_the_loop(kind: str, size: int) -> None:
    complaints: list[dict[str, Any]] = []

    async def ask(num_turns: int) -> None:
        loop = asyncio.get_running_loop()

        def abort_after(turns: int, writer: asyncio.StreamWriter) -> None:
            if turns:
                loop.call_soon(abort_after, turns - 1, writer)
            else:
                writer.transport.abort()

        async def open_stream(peer: str) -> Stream:
            ours, theirs = socket.socketpair()
            far_ends.append(theirs)
            reader, writer = await asyncio.open_connection(sock=ours)
            abort_after(num_turns, writer)
            return reader, writer

        async with new_session(open_stream) as session:
            with pytest.raises(Unreachable):
                await REQUESTS[kind](Exchange(session, Traffic()), size)

    async def run() -> None:
        asyncio.get_running_loop().set_exception_handler(lambda _, told: complaints.append(told))
        for num_turns in range(6):
            await ask(num_turns)
        gc.collect()  # a task tells of its exception when it is freed

    far_ends: list[socket.socket] = []
    asyncio.run(run())
    for far_end in far_ends:
        far_end.close()
    assert not complaints


ADAPTER_BYTES = 20_000_000
SECOND_BYTES = 625_000
"""What an uplink of 5 Mbit/s sends in a second."""


@pytest.mark.parametrize(
    ("dial_s", "sending_s", "outcome"),
    [(0, 32, ("arrived", 32)), (0, 5, ("lost", 7)), (0, 0, ("lost", 2)), (60, 32, ("lost", 2))],
)
def test_a_vector_is_lost_by_silence_and_not_by_a_slow_link(
    dial_s: int, sending_s: int, outcome: tuple[str, int]
) -> None:
    """A socket pair delivers at once, so unlike a network it works with the virtual clock."""
    ours, theirs = socket.socketpair()
    theirs.setblocking(False)

    async def serve() -> None:
        loop = asyncio.get_running_loop()
        await loop.sock_recv(theirs, 4096)
        head = b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % ADAPTER_BYTES
        for second in range(sending_s):
            await asyncio.sleep(1)
            await loop.sock_sendall(theirs, (b"" if second else head) + bytes(SECOND_BYTES))

    async def open_stream(peer: str) -> Stream:
        await asyncio.sleep(dial_s)
        return await asyncio.open_connection(sock=ours)

    async def pull() -> tuple[str, int]:
        server = asyncio.create_task(serve())
        result = "arrived"
        async with new_session(open_stream) as session:
            exchange = Exchange(session, Traffic())
            try:
                await exchange.pull_vector(PEER, "start", 0, 1, None, ADAPTER_BYTES, 2.0)
            except Unreachable:
                result = "lost"
        server.cancel()
        return result, round(asyncio.get_running_loop().time())

    with ours, theirs:
        assert run_virtual(pull()) == outcome
