"""The client of p2pd's control socket closes its connection, whatever the response."""

import asyncio
from contextlib import closing, nullcontext
from pathlib import Path

import pytest

from p2pdiloco_bootstrap.libp2p.p2pd.control import P2pdClient
from p2pdiloco_bootstrap.membership import protobuf
from p2pdiloco_bootstrap.membership.addresses import encode

OK = protobuf.delimited(protobuf.pack([(1, 0)]))
REFUSAL = protobuf.delimited(protobuf.pack([(1, 1), (2, protobuf.pack([(1, b"no route")]))]))


@pytest.mark.parametrize("opens_stream", [False, True])
@pytest.mark.parametrize(("response", "error"), [(OK, ""), (REFUSAL, "no route"), (b"", "is gone")])
def test_the_connection_is_closed(
    opens_stream: bool, response: bytes, error: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    control, rest = P2pdClient("p2pd.sock"), asyncio.Queue[bytes]()

    async def p2pd(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            await protobuf.read_delimited(reader)
            writer.write(response and response + b"pong")
            writer.write_eof()
            rest.put_nowait(await reader.read())

    async def main() -> bytes:
        async with await asyncio.start_unix_server(p2pd, "p2pd.sock"):
            with pytest.raises(ConnectionError, match=error) if error else nullcontext():
                if opens_stream:
                    async with control.calling("ann", "/ping", b"ping", 60) as reply:
                        assert await reply.read() == b"pong"
                else:
                    await control.connect("ann", [b"address"])
            return await rest.get()

    assert asyncio.run(main()) == (b"ping" if opens_stream and not error else b"")


def test_all_connections_of_a_peer_are_seen(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    addresses = ("/ip4/192.0.2.1/tcp/1", "/ip4/192.0.2.2/tcp/2")
    entries = [(6, protobuf.pack([(1, b"ann"), (2, encode(each))])) for each in addresses]

    async def p2pd(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            await protobuf.read_delimited(reader)
            writer.write(protobuf.delimited(protobuf.pack([(1, 0), *entries])))

    async def main() -> None:
        async with await asyncio.start_unix_server(p2pd, "p2pd.sock"):
            assert list((await P2pdClient("p2pd.sock").connections()).values()) == [addresses]

    asyncio.run(main())
