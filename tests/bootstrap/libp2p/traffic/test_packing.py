"""Packed streams give back every byte, shrink what repeats, and withstand malformed frames."""

import random
import zlib

import pytest
from protocol_builders import make_heartbeat

from p2pdiloco.errors import PeerError
from p2pdiloco.protocol import wire
from p2pdiloco_bootstrap.libp2p.traffic.packing import INFLATED_BYTES_MAX, WINDOW_BITS, Packing

ANSWER = b"HTTP/1.1 204 No Content\r\n\r\n"


def message(body: bytes) -> bytes:
    return b"POST /v1/message HTTP/1.1\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body)


def frame(deflated: bytes) -> bytes:
    return (2 * len(deflated) + 1).to_bytes(3) + deflated


def deflate(data: bytes, flush: int = zlib.Z_SYNC_FLUSH) -> bytes:
    deflater = zlib.compressobj(wbits=-WINDOW_BITS)
    return (deflater.compress(data) + deflater.flush(flush)).removesuffix(b"\0\0\xff\xff")


@pytest.mark.parametrize("read_bytes_max", [2, 100, 1 << 18])
def test_every_byte_arrives_wherever_the_reads_cut(read_bytes_max: int) -> None:
    rng, client, server = random.Random(0), Packing(), Packing()
    for size in (0, 1, 300, 64 << 10, 70 << 10):
        writes = [message(rng.randbytes(size)), b"", rng.randbytes(size // 7)]
        packed, arrived, at = b"".join(map(client.pack, writes)), bytearray(), 0
        while at < len(packed):
            arrived += server.unpack(packed[at : (at := at + rng.randint(1, read_bytes_max))])
        assert arrived == b"".join(writes)
        assert client.unpack(server.pack(ANSWER)) == ANSWER


def test_a_write_may_be_larger_than_a_frame() -> None:
    body = random.Random(0).randbytes(9 << 20)
    assert Packing().unpack(Packing().pack(body)) == body


def test_a_second_heartbeat_costs_little_more_than_what_has_changed() -> None:
    client = Packing()
    client.pack(message(wire.pack(make_heartbeat(1))))
    client.unpack(Packing().pack(ANSWER))
    assert len(client.pack(message(wire.pack(make_heartbeat(2, local_steps=(3, 4)))))) < 40


def test_the_filler_of_a_probe_keeps_its_size() -> None:
    assert len(Packing().pack(b"POST /v1/probe HTTP/1.1\r\n\r\n" + bytes(4000))) > 4000


@pytest.mark.parametrize(
    "data",
    [
        bytes(3),
        frame(b"\xff\xff\xff"),
        frame(deflate(b"the end", zlib.Z_FINISH)),
        frame(deflate(bytes(INFLATED_BYTES_MAX + 1))),
        3 * frame(deflate(bytes(INFLATED_BYTES_MAX // 2))),
    ],
    ids=["empty", "invalid", "ended", "one too large", "too large together"],
)
def test_malformed_frames_are_refused(data: bytes) -> None:
    with pytest.raises(PeerError):
        Packing().unpack(data)
