"""Real hosts on loopback: a host serves no route and no DHT call to anybody else."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import pytest
from admission_builders import Owner
from aiohttp import web

from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.signed.orders import Revocation
from p2pdiloco_bootstrap.libp2p import host as host_module
from p2pdiloco_bootstrap.libp2p.connections.neighbours import PeerID
from p2pdiloco_bootstrap.libp2p.discovery import Discovery
from p2pdiloco_bootstrap.libp2p.host import Host, open_host
from p2pdiloco_bootstrap.libp2p.host_options import HostOptions
from p2pdiloco_bootstrap.libp2p.transport import handshake
from p2pdiloco_bootstrap.libp2p.transport.serving import new_application
from p2pdiloco_bootstrap.libp2p.transport.streams import new_session, open_http, peer_url
from p2pdiloco_bootstrap.membership.certificate import Certificate, Refusal
from p2pdiloco_bootstrap.membership.gate import Gate
from p2pdiloco_bootstrap.membership.identity import Identity

pytestmark = pytest.mark.loopback

REQUESTS = [
    *(("GET", f"/v1/{path}") for path in ("spec", "file/0", "records/0", "state/0/0/0")),
    *(("GET", f"/v1/{path}") for path in ("merge/0/1/0", "mix/outer/0/1", "rollouts/turns")),
    *(("POST", f"/v1/{path}") for path in ("message", "probe", "completions", "not-invented-yet")),
]


class Hosts:
    def __init__(self, root: Path, stack: AsyncExitStack) -> None:
        self.owner, self._root, self._stack = Owner(), root, stack
        self.addresses: tuple[str, ...] = ()

    def key(self, name: str) -> Identity:
        return Identity.load_or_create(self._root / f"{name}.key")

    @asynccontextmanager
    async def running(self, name: str, gate: Gate, port: int = 0) -> AsyncIterator[Host]:
        async def secret(request: web.Request) -> web.Response:
            return web.Response(text="secret")

        app = new_application(1024)
        app.router.add_route("*", "/{path:.*}", secret)
        options = HostOptions(
            identity_path=self._root / f"{name}.key",
            listen=("127.0.0.1", port),
            bootstraps=() if name == "first" else self.addresses,
            gate=gate,
        )
        async with open_host(options) as host, host.serving(app):
            self.addresses = self.addresses or tuple(await host.addresses())
            yield host

    async def start(self, name: str, gate: Gate) -> Host:
        return await self._stack.enter_async_context(self.running(name, gate))

    async def first(self) -> Host:
        return await self.start("first", self.owner.bootstrap_peer(self.key("first")))

    async def member(self, name: str) -> Host:
        return await self.start(name, self.owner.gate(self.key(name)))


async def answers(caller: Host, server: Host) -> set[tuple[int, str]]:
    """Skips the caller's own check of the server, as a modified program would."""
    found = set()
    async with new_session(lambda peer: open_http(caller._control, peer)) as http:
        for method, path in REQUESTS:
            async with http.request(method, peer_url(server.peer_id, path)) as response:
                found.add((response.status, await response.text()))
    return found


async def get(caller: Host, server: Host) -> int:
    async with caller.session().get(peer_url(server.peer_id, "/v1/spec")) as response:
        await response.read()
        return response.status


async def eventually(condition: Callable[[], object]) -> None:
    while not condition():  # noqa: ASYNC110 (the test's timeout bounds it)
        await asyncio.sleep(0.05)


def certificate_for(refusal: Refusal, hosts: Hosts, member: Host) -> Certificate:
    owner, peer, invite = hosts.owner, hosts.key("outsider").peer_id, Identity.generate()
    match refusal:
        case Refusal.OTHER_MEMBERSHIP:
            return Owner("cd" * 16, owner.key).certificate(peer)
        case Refusal.COPIED:
            return member.gate.certificate
        case Refusal.FORGED:
            return Owner().certificate(peer)
        case Refusal.REVOKED_INVITE:
            owner.revoke(Revocation(invites=(invite.public_key,)))
        case Refusal.REVOKED:
            owner.revoke(Revocation(members=(PeerId(peer),)))
    return owner.certificate(peer, invite, -1 if refusal is Refusal.EXPIRED else 3600)


@pytest.mark.slow
@pytest.mark.parametrize(
    "refusal",
    [
        Refusal.MISSING,
        Refusal.COPIED,
        Refusal.REVOKED_INVITE,
        *(
            pytest.param(each, marks=pytest.mark.exhaustive)
            for each in (Refusal.OTHER_MEMBERSHIP, Refusal.FORGED, Refusal.EXPIRED, Refusal.REVOKED)
        ),
    ],
)
def test_every_route_and_the_dht_refuse_an_outsider_and_count_it(
    tmp_path: Path, refusal: Refusal, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        async with AsyncExitStack() as stack:
            hosts = Hosts(tmp_path, stack)
            first, identity = await hosts.first(), hosts.key("member")
            owner, own = hosts.owner, hosts.owner.certificate(identity.peer_id)
            # A member that had not heard of a revocation would admit the outsider if they met.
            member = await hosts.start(
                "member", Gate(identity, owner.key.public_key, own, owner.log)
            )
            membership_id, certificate = (
                hosts.owner.membership_id,
                certificate_for(refusal, hosts, member),
            )
            await Discovery(member, membership_id).announce(["learner"])
            gate = hosts.owner.gate(hosts.key("outsider"), certificate)
            # A modified program accepts every peer and every record.
            gate.admits = gate.accepts_record = lambda *_: True
            if refusal is Refusal.MISSING:  # This one answers no handshake.
                monkeypatch.setattr(host_module, "ADMISSION_PROTOCOL", "/none")
            outsider = await hosts.start("outsider", gate)

            before = first.gate.refusals.total()
            assert await answers(outsider, first) == {
                (403, f"members only; refused: {refusal.value}")
            }
            assert first.gate.refusals.total() >= before + len(REQUESTS)
            assert set(first.gate.refusals) == {refusal.value}
            assert await answers(member, first) == {(200, "secret")}

            protocol, at = outsider.dht.protocol, PeerID.from_base58(first.peer_id)
            key, before = outsider.dht.node_id, first.gate.refusals.total()
            assert await protocol.call_ping(at) is None
            assert await protocol.call_find(at, [key]) is None
            assert await protocol.call_store(at, [key], [b"value"], 2e9) is None
            assert first.gate.refusals.total() >= before + 3
            assert await Discovery(outsider, membership_id).members() == ()
            assert [m.peer for m in await Discovery(first, membership_id).members()] == [
                member.peer_id
            ]
            with pytest.raises(ConnectionError, match=refusal.value):
                await first.open_stream(outsider.peer_id)

    monkeypatch.setattr(handshake, "GRACE_S", 600.0)
    asyncio.run(main())


def test_revocation_ends_an_open_connection_and_the_member_learns_why(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        async with AsyncExitStack() as stack:
            hosts = Hosts(tmp_path, stack)
            first, member = await hosts.first(), await hosts.member("member")
            assert member.gate and await get(member, first) == 200
            reader, writer = await member.open_stream(first.peer_id)
            hosts.owner.revoke(Revocation(members=(PeerId(member.peer_id),)))
            assert await get(member, first) == 403
            await eventually(lambda: member.gate.refusal_of(member.gate.certificate))
            monkeypatch.setattr(handshake, "GRACE_S", 0.0)
            assert await reader.read() == b""
            writer.transport.abort()

    monkeypatch.setattr(handshake, "SWEEP_S", 0.1)
    asyncio.run(main())


def test_a_peer_that_has_restarted_asks_its_callers_again(tmp_path: Path) -> None:
    async def main() -> None:
        async with AsyncExitStack() as stack:
            hosts = Hosts(tmp_path, stack)
            async with hosts.running(
                "first", hosts.owner.bootstrap_peer(hosts.key("first"))
            ) as first:
                member = await hosts.member("member")
                assert await get(member, first) == 200
            gate, port = (
                hosts.owner.bootstrap_peer(hosts.key("first")),
                hosts.addresses[0].split("/")[4],
            )
            async with hosts.running("first", gate, int(port)) as first:
                await first.connect(member.peer_id, await member.addresses())
                assert await answers(member, first) == {(200, "secret")}
                assert not gate.refusals

    asyncio.run(main())


def test_a_hello_that_is_too_large_is_refused_unread(tmp_path: Path) -> None:
    async def main() -> None:
        async with AsyncExitStack() as stack:
            hosts = Hosts(tmp_path, stack)
            first = await hosts.first()
            gate = Owner().gate(hosts.key("stranger"))
            gate.admits = lambda _peer: True  # It thus begins no handshake of its own.
            stranger = await hosts.start("stranger", gate)
            protocol = handshake.ADMISSION_PROTOCOL
            async with stranger._control.calling(first.peer_id, protocol, b"\xff" * 4, 60) as reply:
                await reply.read()
            assert {status for status, _ in await answers(stranger, first)} == {403}

    asyncio.run(main())
