"""A request whose stream breaks fails as unreachable, and leaves nothing for asyncio to log."""

import asyncio
import gc
import socket
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from p2pdiloco_bootstrap.libp2p.control import Stream
from p2pdiloco_bootstrap.libp2p.serving import Traffic
from p2pdiloco_bootstrap.libp2p.streams import new_session
from p2pdiloco_daemon.peers.client import Exchange, Unreachable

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
