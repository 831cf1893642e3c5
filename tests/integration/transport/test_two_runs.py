"""Real hosts on loopback that hold different runs of one membership."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path

import aiohttp
import pytest
from admission_builders import Owner
from aiohttp import web

from p2pdiloco.errors import OutdatedError, PeerError
from p2pdiloco.protocol.wire import PROTOCOL_VERSION
from p2pdiloco.spec import GenesisSpec, Manifest, RunSpec, SyncSpec, TensorLayout
from p2pdiloco.spec.signed import SignedSpec, bytes_to_sign, canonical_bytes
from p2pdiloco_bootstrap.libp2p.host import Host, open_host
from p2pdiloco_bootstrap.libp2p.host_options import HostOptions
from p2pdiloco_bootstrap.libp2p.transport.serving import Traffic, new_application
from p2pdiloco_bootstrap.libp2p.transport.streams import peer_url
from p2pdiloco_bootstrap.membership.certificate import Refusal
from p2pdiloco_bootstrap.membership.gate import Gate, HeldRun
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_bootstrap.membership.invite import make_invite
from p2pdiloco_daemon.member import current_spec
from p2pdiloco_daemon.member.current_spec import RunReplacedError, SpecSource
from p2pdiloco_daemon.network.client import Exchange
from p2pdiloco_daemon.network.network import running_network
from p2pdiloco_daemon.storage.admission import open_gate, require_member
from p2pdiloco_daemon.storage.node_directory import NodeDirectory, open_directory

pytestmark = pytest.mark.loopback

LOOPBACK = ("127.0.0.1", 0)
KEY = Identity.generate()


def signed_run(key: Identity = KEY, **genesis: object) -> SignedSpec:
    tensors = (TensorLayout(name="w", shape=(8,)),)
    described = GenesisSpec(
        num_parameters=8,
        tensors=tensors,
        state_digests=("0" * 64,),
        manifest=Manifest(task="text"),
        **genesis,
    )
    spec = canonical_bytes(
        RunSpec(name="a", sync=SyncSpec(num_fragments=1)).with_genesis(described)
    )
    return SignedSpec(spec, key.public_key, key.sign(bytes_to_sign(spec)))


FIRST = signed_run()
SECOND = signed_run(membership_id=FIRST.run_id, generation=1)
FOREIGN = signed_run(Identity.generate(), membership_id=FIRST.run_id, generation=2)
OWNER = Owner(FIRST.run_id, KEY)


@dataclass
class Peer:
    host: Host
    gate: Gate
    address: str
    served: list[str] = field(default_factory=list)


@asynccontextmanager
async def serving(key: Path, signed: SignedSpec, *bootstraps: str) -> AsyncIterator[Peer]:
    """Yields a member that holds this spec, and answers every request with it."""

    async def answer(request: web.Request) -> web.Response:
        peer.served.append(request.path)
        return web.Response(body=signed.pack())

    gate = OWNER.gate(Identity.load_or_create(key))
    gate.hold(HeldRun(signed.run_id, signed.generation))
    app = new_application(1024)
    app.router.add_route("*", "/{path:.*}", answer)
    options = HostOptions(identity_path=key, listen=LOOPBACK, bootstraps=bootstraps, gate=gate)
    async with open_host(options) as host, host.serving(app):
        [address] = await host.addresses()
        peer = Peer(host, gate, address)
        yield peer


def joined(directory: Path, *addresses: str) -> tuple[NodeDirectory, Gate]:
    """Returns a node that has joined the first run with an invite to it."""
    invite = make_invite(KEY, FIRST.run_id, addresses, 2**33, Identity.generate())
    node_dir = open_directory(directory, invite)
    identity = Identity.load_or_create(node_dir.identity_path)
    gate = open_gate(node_dir, identity, invite, OWNER.empty_log())
    node_dir.keep_spec(FIRST)
    gate.hold(HeldRun(FIRST.run_id, 0))
    return node_dir, gate


async def status_of(caller: Peer, server: Peer, path: str) -> int:
    async with caller.host.session().post(peer_url(server.host.peer_id, path)) as response:
        await response.read()
        return response.status


def test_only_the_owners_specs_of_this_membership_are_taken(tmp_path: Path) -> None:
    node_dir, _ = joined(tmp_path, f"/ip4/127.0.0.1/tcp/1/p2p/{KEY.peer_id}")
    assert SECOND.run_id != SECOND.membership_id == FIRST.membership_id == FIRST.run_id
    assert node_dir.checked(SECOND.pack()) == SECOND
    with pytest.raises(PeerError, match="the spec is signed by"):
        node_dir.checked(FOREIGN.pack())
    with pytest.raises(PeerError, match="spec of another run"):
        node_dir.checked(signed_run(membership_id="0" * 32, generation=1).pack())


def test_a_member_ends_once_its_owner_has_a_newer_protocol(tmp_path: Path) -> None:
    _, gate = joined(tmp_path, f"/ip4/127.0.0.1/tcp/1/p2p/{KEY.peer_id}")
    gate.owners_protocol = PROTOCOL_VERSION + 1
    with pytest.raises(OutdatedError, match="owner has a newer version"):
        require_member(gate)


def test_two_runs_exchange_nothing_but_the_spec(tmp_path: Path) -> None:
    paths = ["/v1/message", "/v1/file/0", "/v1/state/0/0/0", "/v1/not-invented-yet"]

    async def main() -> None:
        async with (
            serving(tmp_path / "old", FIRST) as old,
            serving(tmp_path / "new", SECOND, old.address) as new,
        ):
            for caller, server in ((old, new), (new, old)):
                assert await status_of(caller, server, "/v1/spec") == 200
                for path in paths:
                    with pytest.raises(aiohttp.ClientError, match=Refusal.OTHER_RUN.value):
                        await status_of(caller, server, path)
                assert not server.gate.refusals, "the caller has sent nothing"
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(old.gate, "shares_run", lambda _peer: True)
                assert {await status_of(old, new, path) for path in paths} == {403}
            assert old.served == new.served == ["/v1/spec"]

            old.gate.hold(HeldRun(SECOND.run_id, 1))
            assert await status_of(old, new, "/v1/message") == 200
            assert await status_of(new, old, "/v1/message") == 200

    asyncio.run(main())


def test_a_member_who_has_not_heard_of_the_signing_is_refused_without_blame(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        async with (
            serving(tmp_path / "owner", FIRST) as owner,
            serving(tmp_path / "early", SECOND, owner.address) as early,
        ):
            monkeypatch.setattr(early.gate, "run", None)
            monkeypatch.setattr(early.gate, "shares_run", lambda _peer: True)
            assert await status_of(early, owner, "/v1/file/0") == 403
            assert not owner.gate.refusals

    asyncio.run(main())


def test_the_latest_valid_spec_is_fetched_and_ends_a_running_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory = tmp_path / "node"

    async def main() -> None:
        async with AsyncExitStack() as stack:
            peers = [
                await stack.enter_async_context(serving(tmp_path / signed.run_id, signed))
                for signed in (FIRST, FOREIGN, SECOND)
            ]
            node_dir, gate = joined(directory, *(peer.address for peer in peers))
            host_options = HostOptions(
                identity_path=node_dir.identity_path,
                listen=LOOPBACK,
                bootstraps=node_dir.bootstraps,
                gate=gate,
            )
            stop = asyncio.Event()
            network = await stack.enter_async_context(
                running_network(lambda: host_options, stop.set)
            )
            source = SpecSource(node_dir, gate, network, Exchange(network.session, Traffic()))
            assert await source.ask_everybody() == SECOND
            with pytest.raises(RunReplacedError, match="replaced") as raised:
                async with source.watching(stop.set):
                    await stop.wait()
            assert raised.value.signed == SECOND and node_dir.spec() == FIRST

    monkeypatch.setattr(current_spec, "LATER_RUN_POLL_S", 0.05)
    asyncio.run(main())
