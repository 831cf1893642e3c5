"""A stream under a cap loses and reorders nothing, whenever the cap or the stream ends."""

import asyncio
import random
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from p2pdiloco.bandwidth.upload_cap import UPLOAD_CAP_MIN, TrafficClass
from p2pdiloco_bootstrap.libp2p.p2pd.control import Stream
from p2pdiloco_bootstrap.libp2p.traffic.throttle import Throttle
from p2pdiloco_bootstrap.libp2p.transport.streams import attach

BODY = random.Random(0).randbytes(20 << 20)
"""This takes six minutes under the lowest cap, and its acknowledgements take 20 s."""
PATIENCE_S = 120.0


class Recorder(asyncio.Protocol):
    def __init__(self) -> None:
        self.received = bytearray()
        self.is_paused = False
        self.has_received = asyncio.Event()
        self.ended = asyncio.Event()

    def connection_made(self, transport: asyncio.Transport) -> None:
        self.transport = transport

    def data_received(self, data: bytes) -> None:
        self.received += data
        self.has_received.set()

    def pause_writing(self) -> None:
        self.is_paused = True

    def resume_writing(self) -> None:
        self.is_paused = False

    def connection_lost(self, exc: Exception | None) -> None:
        self.ended.set()


@asynccontextmanager
async def capped_pair() -> AsyncIterator[tuple[Throttle, Recorder, Stream]]:
    throttle, ours = Throttle(), Recorder()
    throttle.set_cap(UPLOAD_CAP_MIN)
    near, far = [await asyncio.open_connection(sock=each) for each in socket.socketpair()]
    attach(ours, near, throttle)
    async with asyncio.timeout(PATIENCE_S):
        yield throttle, ours, far
        far[1].close()
        await ours.ended.wait()
    assert not throttle.on_change


def test_a_body_that_waits_arrives_whole_when_the_cap_is_raised_and_lifted() -> None:
    async def main() -> None:
        async with capped_pair() as (throttle, ours, (reader, _)):
            ours.transport.write(BODY)
            ours.transport.close()
            arrived = await reader.readexactly(4000)
            assert ours.is_paused and throttle.sent_bytes < len(BODY) / 4
            throttle.set_cap(100 * UPLOAD_CAP_MIN)
            arrived += await reader.readexactly(400_000)
            throttle.set_cap(None)
            assert arrived + await reader.read() == BODY
            assert throttle.sent_bytes > len(BODY)

    asyncio.run(main())


def test_reading_is_held_back_until_the_cap_is_lifted() -> None:
    async def main() -> None:
        async with capped_pair() as (throttle, ours, (_, writer)):
            writer.write(BODY)
            writer.close()
            await ours.has_received.wait()
            await throttle.download(200_000)
            assert 0 < len(ours.received) < len(BODY) / 4
            throttle.set_cap(None)
            await ours.ended.wait()
            assert ours.received == BODY

    asyncio.run(main())


def test_a_stream_that_is_aborted_gives_up_its_turn() -> None:
    async def main() -> None:
        async with capped_pair() as (throttle, ours, _):
            throttle.spend(UPLOAD_CAP_MIN)
            ours.transport.write(BODY)
            assert throttle.bucket._waiting[TrafficClass.ROUND]
            ours.transport.abort()
            assert throttle.bucket.deadline is None

    asyncio.run(main())
