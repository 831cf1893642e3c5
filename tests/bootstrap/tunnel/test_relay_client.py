"""A check says why a relay fails. No endpoint is bound here: it would ask the router."""

import asyncio
import socket
import ssl
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer
from aiohttp.typedefs import Handler
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_bootstrap.tunnel import relay_protocol as protocol
from p2pdiloco_bootstrap.tunnel.overhead import ATTEMPT_BYTES, Overhead
from p2pdiloco_bootstrap.tunnel.relay_server import RelayServer

iroh: Any = pytest.importorskip("iroh")
client: Any = pytest.importorskip("p2pdiloco_bootstrap.tunnel.relay_client")


def check(app: web.Application, tls: ssl.SSLContext | None = None) -> None:
    async def main() -> None:
        server = TestServer(app)
        await server.start_server(ssl=tls)
        try:
            url = str(server.make_url("/"))
            await client.check_relay(url, (), iroh.SecretKey.generate(), Overhead())
        finally:
            await server.close()

    asyncio.run(main())


def serving(handler: Handler) -> web.Application:
    app = web.Application()
    app.router.add_get("/relay", handler)
    return app


def test_a_working_relay_passes_and_one_that_hangs_up_fails() -> None:
    check(RelayServer(lambda _peer: True).application())
    with pytest.raises(client.RelayError, match="closed early"):
        check(RelayServer(lambda _peer: False).application())


@pytest.mark.parametrize(
    ("status", "words"), [(503, "HTTP 503$"), (400, "may be too old"), (302, "HTTP 302$")]
)
def test_a_refusal_is_explained_and_a_redirect_is_not_followed(status: int, words: str) -> None:
    async def refuse(_request: web.Request) -> web.Response:
        return web.Response(status=status, headers={"Location": "/elsewhere"})

    with pytest.raises(client.RelayError, match=words):
        check(serving(refuse))


def test_a_relay_for_listed_keys_is_told_from_a_broken_one() -> None:
    async def deny(request: web.Request) -> web.StreamResponse:
        stream = web.WebSocketResponse(protocols=[protocol.PROTOCOL])
        await stream.prepare(request)
        await stream.send_bytes(protocol.CHALLENGE + bytes(16))
        await stream.receive()
        await stream.send_bytes(protocol.DENIAL)
        return stream

    with pytest.raises(client.KeyDeniedError):
        check(serving(deny))


def test_a_certificate_of_an_unknown_authority_is_named(tmp_path: Path) -> None:
    key = Identity.from_secret(bytes(32)).private_key
    name = x509.Name.from_rfc4514_string("CN=inspection")
    validity = datetime(2020, 1, 1), datetime(2120, 1, 1)
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, *validity)
    certificate = builder.sign(key, None).public_bytes(Encoding.PEM)
    secret = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    (tmp_path / "relay.pem").write_bytes(certificate + secret)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(tmp_path / "relay.pem")
    with pytest.raises(client.RelayError, match=r"certificate is not trusted.*inspect TLS"):
        check(RelayServer(lambda _peer: True).application(), tls)


def test_a_search_that_cannot_connect_says_so_and_counts_no_login() -> None:
    overhead = Overhead()

    async def main(url: str) -> None:
        failures = asyncio.Queue[str]()
        search = client.PeerSearch(url, overhead, failures.put_nowait)
        async with asyncio.TaskGroup() as tasks:
            running = tasks.create_task(search.run())
            search.probe(bytes(32).hex())
            assert await failures.get() == url
            running.cancel()

    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        asyncio.run(main(f"https://127.0.0.1:{closed.getsockname()[1]}/"))
    assert overhead == Overhead(*ATTEMPT_BYTES)
