"""The bootstrap peer says what it does, stays up although its p2pd ends, and leaves when asked."""

import argparse
import asyncio
import re
import signal
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from pathlib import Path

import numpy as np
import psutil
import pytest
from admission_builders import Owner

from p2pdiloco.errors import NetworkError
from p2pdiloco.protocol import wire
from p2pdiloco.protocol.events import Event, InvitesListed
from p2pdiloco.protocol.signed.orders import Finish
from p2pdiloco.spec import (
    EndSpec,
    Footprint,
    GenesisSpec,
    Manifest,
    RunSpec,
    SyncSpec,
    TensorLayout,
)
from p2pdiloco.spec.signed import SignedSpec, bytes_to_sign, canonical_bytes
from p2pdiloco_bootstrap.http.peer_api import GenesisContent, exchange_application, state_path
from p2pdiloco_bootstrap.libp2p.discovery import Discovery
from p2pdiloco_bootstrap.libp2p.host import Host, open_host
from p2pdiloco_bootstrap.libp2p.host_options import HostOptions
from p2pdiloco_bootstrap.libp2p.ports import probe_port
from p2pdiloco_bootstrap.libp2p.transport.serving import Traffic
from p2pdiloco_bootstrap.membership.gate import Gate, HeldRun
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_bootstrap.membership.invite import read_invite
from p2pdiloco_bootstrap.membership.relay_ticket import RelayTicket, secret_of
from p2pdiloco_daemon.network import network
from p2pdiloco_daemon.network.client import Exchange, Refused
from p2pdiloco_daemon.network.ports import announced_address
from p2pdiloco_daemon.owner.bootstrap_peer import order_delivery
from p2pdiloco_daemon.owner.bootstrap_peer.app import run_bootstrap_peer
from p2pdiloco_daemon.owner.bootstrap_peer.context import BootstrapPeerOptions
from p2pdiloco_daemon.owner.bootstrap_peer.files.members_file import read_members
from p2pdiloco_daemon.owner.bootstrap_peer.options import BootstrapOptions
from p2pdiloco_daemon.storage.genesis_states import genesis_path, write_genesis
from p2pdiloco_daemon.storage.layout import SPEC_FILE
from p2pdiloco_daemon.training.memory import resources
from p2pdiloco_daemon.training.shell.node_shell import NodeShell

pytestmark = pytest.mark.loopback

OWNER = Identity.generate()
DRAFT = RunSpec(name="a", sync=SyncSpec(num_fragments=1))
FOLLOWED = DRAFT.model_copy(update={"end": EndSpec(tokens=100)})


def options_of(
    draft: RunSpec, directory: Path, manifest: Manifest | None = None
) -> BootstrapPeerOptions:
    digests = (write_genesis(directory, 0, np.ones(8, np.float32), draft),)
    tensors = (TensorLayout(name="w", shape=(8,)),)
    genesis = GenesisSpec(
        num_parameters=8,
        tensors=tensors,
        state_digests=digests,
        manifest=manifest or Manifest(task="text"),
    )
    spec = canonical_bytes(draft.with_genesis(genesis))
    signed = SignedSpec(spec, OWNER.public_key, OWNER.sign(bytes_to_sign(spec)))
    flags = BootstrapOptions(dir=directory, listen="127.0.0.1", port=0, no_upnp=True)
    return BootstrapPeerOptions(flags=flags, run=signed, owner=OWNER, say=print)


def with_flags(options: BootstrapPeerOptions, **flags: object) -> BootstrapPeerOptions:
    return replace(options, flags=replace(options.flags, **flags))


async def serve(options: BootstrapPeerOptions) -> None:
    """Runs the peer of a run that is signed already."""

    async def prepare(prepared: BootstrapPeerOptions, on_base: object) -> BootstrapPeerOptions:
        return prepared

    await run_bootstrap_peer(options, prepare)


@asynccontextmanager
async def running(options: BootstrapPeerOptions) -> AsyncIterator[str]:
    """Yields the page's address and the welcome, and presses Ctrl-C afterwards."""
    said = asyncio.Queue[str]()
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(serve(replace(options, say=said.put_nowait)))
        yield f"{await said.get()}\n{await said.get()}"
        signal.raise_signal(signal.SIGINT)


@asynccontextmanager
async def visiting(peer: BootstrapPeerOptions) -> AsyncIterator[tuple[Host, Exchange, str]]:
    """Yields a member's host, its client, and the id of the bootstrap peer."""
    run = read_members(peer.directory)
    assert run
    key = peer.directory / "guest.key"
    gate = Owner(peer.signed.membership_id, OWNER).gate(Identity.load_or_create(key))
    gate.hold(HeldRun(peer.signed.run_id, 0))
    options = HostOptions(
        identity_path=key, listen=("127.0.0.1", 0), bootstraps=run.addresses, gate=gate
    )
    async with open_host(options) as host:
        yield host, Exchange(host.session(), Traffic()), run.peer


def welcome_of(options: BootstrapPeerOptions) -> str:
    async def main() -> str:
        async with running(options) as welcome:
            return welcome

    return asyncio.run(main())


def test_a_peer_that_does_not_follow_serves_the_spec_and_version_0(tmp_path: Path) -> None:
    options = with_flags(options_of(DRAFT, tmp_path), no_follow=True)

    async def main() -> None:
        async with running(options) as welcome, visiting(options) as (host, exchange, first):
            assert "does not follow the merges" in welcome and "\n\np2pdiloco:" in welcome
            assert await exchange.spec(first) == options.signed.pack()
            [(version, digest)] = (await exchange.records(first, 0, 0)).snapshots
            state = await exchange.get(first, state_path(0, version, digest), 1000)
            assert state == genesis_path(tmp_path, 0).read_bytes()
            with pytest.raises(Refused, match="404"):
                await exchange.send(first, b"hello")
            members = await Discovery(host, options.signed.run_id).members()
            assert [(m.peer, m.roles) for m in members] == [(first, ("bootstrap",))]

    asyncio.run(main())


def test_the_first_list_of_unused_invites_has_those_that_are_printed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sync = SyncSpec(num_fragments=1, wait_for=2)
    options = options_of(DRAFT.model_copy(update={"sync": sync}), tmp_path)
    posted: list[Event] = []
    post = NodeShell.post

    def record(shell: NodeShell, event: Event) -> None:
        posted.append(event)
        post(shell, event)

    monkeypatch.setattr(NodeShell, "post", record)
    welcome_of(replace(options, invitees=("Anna", "Bert")))
    lists = [event for event in posted if isinstance(event, InvitesListed)]
    assert lists[0].unused == ("Anna", "Bert")


@pytest.mark.slow
@pytest.mark.parametrize("invitees", [(), ("anna",)])
def test_a_finished_run_waits_for_no_relay_and_asks_for_no_invite_to_be_sent(
    invitees: tuple[str, ...], tmp_path: Path
) -> None:
    """A wait would be announced before the welcome, and so be taken for it."""
    relay = Identity.generate()
    address = f"/ip4/127.0.0.1/tcp/{probe_port('127.0.0.1', 0)}"
    options = replace(
        options_of(DRAFT, tmp_path),
        relays=(RelayTicket(relay.peer_id, (address,), secret_of(relay)),),
        exports=True,
        only_shows_result=True,
        invitees=invitees,
    )
    welcome = welcome_of(options)
    assert "the run has ended" in welcome
    assert "next:" not in welcome and "does not answer" not in welcome
    assert ("\n\np2pdiloco:" in welcome) == ("--stay" in welcome) == bool(invitees)


def test_a_small_machine_is_a_bootstrap_peer_and_says_what_it_lacks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(resources, "free_host_bytes", lambda: 2)
    assert "of memory, and 2 bytes are free" in welcome_of(options_of(FOLLOWED, tmp_path))
    assert not (tmp_path / "fragments").exists()


@pytest.mark.exhaustive
def test_a_bootstrap_peer_that_cannot_hold_the_model_says_who_can_score(
    tmp_path: Path,
) -> None:
    footprint = Footprint(
        num_frozen_parameters=10**14,
        num_quantizable_parameters=0,
        activation_bytes_per_token=1,
        checkpointed_bytes_per_token=1,
        example_tokens_max=1,
    )
    manifest = Manifest(task="text", files=(), footprint=footprint, versions={})
    options = options_of(FOLLOWED, tmp_path, manifest)
    (tmp_path / SPEC_FILE).write_bytes(options.signed.pack())
    said = "only while a `p2pdiloco join` on this machine evaluates for it: to do so itself, the mo"
    assert said in welcome_of(options)


def test_the_page_is_named_once_and_before_the_run_is_prepared(tmp_path: Path) -> None:
    said = list[str]()

    async def prepare(prepared: BootstrapPeerOptions, on_base: object) -> BootstrapPeerOptions:
        signal.raise_signal(signal.SIGINT)
        return await asyncio.Future[BootstrapPeerOptions]()

    options = options_of(FOLLOWED, tmp_path)
    asyncio.run(run_bootstrap_peer(replace(options, say=said.append), prepare))
    [line] = said
    assert re.fullmatch(r"the status page is at http://127\.0\.0\.1:\d+/\?token=\w+", line)
    assert welcome_of(options).count("the status page is at") == 1


def test_the_page_gives_way_to_that_of_another_bootstrap_peer(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as other:
        taken = other.getsockname()[1]
        welcome = welcome_of(replace(options_of(FOLLOWED, tmp_path), status_ports=(taken, 0)))
    assert "the status page is at http://127.0.0.1:" in welcome and f":{taken}/" not in welcome


@pytest.mark.slow
def test_a_bootstrap_peer_whose_p2pd_dies_comes_back_at_its_address(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    hosts = asyncio.Queue[Host]()

    @asynccontextmanager
    async def opening(options: HostOptions) -> AsyncIterator[Host]:
        async with open_host(options) as host:
            hosts.put_nowait(host)
            yield host

    async def main() -> None:
        async with running(options_of(FOLLOWED, tmp_path)) as welcome:
            psutil.Process((await hosts.get()).daemon_pid).kill()
            [address] = await (await hosts.get()).addresses()
            assert f"reached at {address}\n" in welcome

    monkeypatch.setattr(network, "open_host", opening)
    asyncio.run(main())


def test_a_bootstrap_peer_whose_p2pd_does_not_stay_ends_with_the_reason(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def kill_p2pd(welcome: str) -> None:
        key = f"-id={tmp_path / 'peer.key'}"
        for child in psutil.Process().children(True):
            with suppress(psutil.NoSuchProcess):  # earlier tests may have left zombies
                if key in child.cmdline():
                    child.kill()

    monkeypatch.setattr(network, "DEATHS_MAX", 1)
    with pytest.raises(NetworkError, match="times in a row"):
        asyncio.run(serve(replace(options_of(FOLLOWED, tmp_path), say=kill_p2pd)))


def test_a_bootstrap_peer_that_does_not_come_up_says_so(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(options: HostOptions) -> None:
        raise ConnectionError("p2pd is gone")

    monkeypatch.setattr(network, "open_host", refuse)
    with pytest.raises(NetworkError, match=r"did not come up \(p2pd is gone\)"):
        asyncio.run(serve(options_of(FOLLOWED, tmp_path)))


def test_ctrl_c_is_heard_while_the_bootstrap_peer_opens(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    @asynccontextmanager
    async def hanging(options: HostOptions) -> AsyncIterator[bool]:
        signal.raise_signal(signal.SIGINT)
        yield await asyncio.Event().wait()

    monkeypatch.setattr(network, "open_host", hanging)
    asyncio.run(serve(options_of(FOLLOWED, tmp_path)))


def test_output_that_nobody_reads_is_not_taken_for_the_network(tmp_path: Path) -> None:
    def closed(text: str) -> None:
        raise BrokenPipeError

    with pytest.raises(BrokenPipeError):
        asyncio.run(serve(replace(options_of(FOLLOWED, tmp_path), say=closed)))


def test_a_bootstrap_peer_that_does_not_follow_is_reached_by_name_and_passes_orders_on(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    port = probe_port("127.0.0.1", 0)
    options = replace(
        with_flags(options_of(DRAFT, tmp_path), port=port, no_follow=True),
        announced=(announced_address(f"localhost:{port}"),),
    )
    files, messages = options.owner_files, asyncio.Queue[bytes]()

    async def main() -> None:
        async with running(options) as welcome:
            invite = read_invite(welcome.split("\n\n")[1])
            [address] = invite.bootstraps
            assert address.startswith(f"/dns/localhost/tcp/{port}/p2p/")
            me = Identity.load_or_create(key := tmp_path / "member.key")
            gate = Gate(me, invite.owner, invite.certificate_for(me.peer_id), files.orders())
            gate.hold(HeldRun(options.signed.run_id, 0))
            member = HostOptions(
                identity_path=key, listen=("127.0.0.1", 0), bootstraps=(address,), gate=gate
            )
            content = GenesisContent(options.signed, {})
            app = exchange_application(content, Traffic(), lambda _, m: not messages.put_nowait(m))
            async with open_host(member) as host, host.serving(app):
                assert await Discovery(host, invite.membership_id).announce(["learner"])
                order = files.issue(files.orders(), OWNER, Finish())
                assert wire.unpack(await messages.get()) == wire.Ordered((order,))
        assert [(m.peer, m.invite_name) for m in read_members(tmp_path).members] == [
            (me.peer_id, "default")
        ]

    monkeypatch.setattr(order_delivery, "ROUND_S", 0.2)
    asyncio.run(main())


def test_addresses_and_names_can_be_announced() -> None:
    assert announced_address("203.0.113.7:80") == "/ip4/203.0.113.7/tcp/80"
    assert announced_address("[2001:DB8::7]:80") == "/ip6/2001:db8::7/tcp/80"
    assert announced_address("Run.example.org.:80") == "/dns/run.example.org/tcp/80"


@pytest.mark.parametrize(
    "text", ["host", "host:0", "0.0.0.0:1", "1.2.3.400:1", "a/b:1", "a,b:1", "2001:db8::7:80"]
)
def test_what_nobody_can_dial_is_not_announced(text: str) -> None:
    with pytest.raises(argparse.ArgumentTypeError):
        announced_address(text)
