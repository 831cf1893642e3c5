"""Real hosts behind NATs reach each other through tunnels, at four relays inside the lab."""

import asyncio
import json
import os
import random
import signal
import sys
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

import psutil
import pytest
from admission_builders import Owner
from aiohttp import web
from lab_hosts import (
    PATIENCE_S,
    POLL_S,
    PORT,
    opened,
    put_p2pd_into_namespaces,
    reaches,
    until,
    until_both_reach,
)
from required_lab import required_lab

from benchmarks.harness.network import lab as labs
from benchmarks.harness.network.stand_in_relay import StandInRelay, running_stand_in
from p2pdiloco_bootstrap.libp2p.discovery import RELAY_ROLE, Discovery
from p2pdiloco_bootstrap.libp2p.host import Host
from p2pdiloco_bootstrap.libp2p.nat.meeting_points import MEETING_PROTOCOL
from p2pdiloco_bootstrap.libp2p.traffic.throttle import Throttle
from p2pdiloco_bootstrap.libp2p.transport.streams import new_session, open_http, peer_url
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_bootstrap.membership.relay_urls import OWN_RELAYS, RELAYS_VARIABLE, server_of
from p2pdiloco_bootstrap.tunnel import supervisor
from p2pdiloco_bootstrap.tunnel.links import STRANGERS_MAX
from p2pdiloco_daemon.network.audience import present_audience

pytestmark = [pytest.mark.loopback, pytest.mark.slow]

BY_TUNNEL = "direct, by tunnel"
BODY = random.Random(0).randbytes(1 << 20)


@dataclass
class Homes:
    """A lab with a stand-in for the public relays, and the hosts of one run."""

    lab: labs.Lab
    relay: StandInRelay
    directory: Path
    owner: Owner = field(default_factory=Owner)
    stack: AsyncExitStack = field(default_factory=AsyncExitStack)

    async def open(
        self, machine: labs.Host, first: Host | None = None, is_member: bool = True, **options: Any
    ) -> Host:
        key = options.get("identity_path", self.directory / f"{machine.name}.key")
        identity = Identity.load_or_create(key)
        owner = self.owner if is_member else Owner()
        options = {"tunnel_relays": self.relay.urls, "gate": owner.gate(identity), **options}
        role = "auto" if first else "public"
        opening = opened(machine, self.directory, first, role, routes={"/body": _body}, **options)
        return await self.stack.enter_async_context(opening)

    async def behind_nat(
        self, name: str, first: Host | None = None, symmetric: bool = False, **options: Any
    ) -> Host:
        return await self.open(self.lab.behind_nat(name, symmetric=symmetric), first, **options)

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        async with self.stack:
            yield


@pytest.fixture
def homes(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[Homes]:
    put_p2pd_into_namespaces(monkeypatch)
    with required_lab() as lab, running_stand_in(lab.public("relay")) as relay:
        monkeypatch.setenv(RELAYS_VARIABLE, ",".join(relay.urls))
        yield Homes(lab, relay, tmp_path)


async def _body(_request: web.Request) -> web.Response:
    return web.Response(body=BODY)


async def fetch_body(host: Host, other: Host) -> bytes:
    async with host.session().get(peer_url(other.peer_id, "/body")) as response:
        return await response.read()


def path(host: Host, other: Host) -> str | None:
    found = host.paths().get(other.peer_id)
    return found.words if found else None


def remote_address(host: Host, other: Host) -> str | None:
    assert host.tunnel
    newest = list(host.tunnel.paths_by_address.values())[::-1]
    return next((each.remote_address for each in newest if each.peer == other.peer_id), None)


async def until_asking(one: Host, other: Host, condition: Callable[[], bool]) -> None:
    """Both go on asking, as nodes do with their heartbeats, until the condition holds."""
    async with asyncio.timeout(PATIENCE_S):
        while True:
            await until_both_reach(one, other)
            for host in (one, other):  # Their views must be newer than those answers.
                assert host.tunnel
                await host.tunnel.take_traffic()
                await host.connections()
            if condition():
                return
            await asyncio.sleep(POLL_S)


async def until_direct(one: Host, other: Host) -> None:
    await until_asking(one, other, lambda: path(one, other) == path(other, one) == BY_TUNNEL)


@pytest.mark.essential
def test_ordinary_nats_go_direct_and_a_symmetric_one_is_relayed(homes: Homes) -> None:
    async def main() -> None:
        async with homes.running():
            owner = await homes.behind_nat("owner")
            ann = await homes.behind_nat("ann", owner)
            cyd = await homes.behind_nat("cyd", owner, symmetric=True)
            await until_direct(ann, owner)
            relayed = {f"relayed by {server_of(url)}" for url in homes.relay.urls}
            await until_asking(ann, cyd, lambda: {path(ann, cyd), path(cyd, ann)} <= relayed)

            before = homes.relay.carried_bytes()
            assert await fetch_body(ann, owner) == BODY
            assert homes.relay.carried_bytes() - before < len(BODY) / 20
            assert await fetch_body(cyd, ann) == BODY
            assert homes.relay.carried_bytes() - before > len(BODY)

            assert ann.may_send_bulk(owner.peer_id)
            assert not ann.may_send_bulk(cyd.peer_id) and not cyd.may_send_bulk(ann.peer_id)
            assert await ann.addresses() == [f"/ip4/{labs.LAN}.2/tcp/{PORT}/p2p/{ann.peer_id}"]
            assert (await present_audience(owner)).words == "anybody; a relay has answered"
            records = await Discovery(cyd, "run").members()
            assert records and all(record.has_tunnel and not record.via for record in records)
            children = [psutil.Process(host.tunnel.pid) for host in (ann, cyd) if host.tunnel]
        assert len(children) == 2 and not any(child.is_running() for child in children)

    asyncio.run(main())


@pytest.mark.parametrize(
    "fault",
    [signal.SIGKILL, pytest.param(signal.SIGSTOP, marks=pytest.mark.exhaustive)],
    ids=["killed", "hung"],
)
def test_a_dead_tunnel_is_reported_and_replaced(
    homes: Homes,
    fault: signal.Signals,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def main() -> None:
        async with homes.running():
            owner = await homes.behind_nat("owner")
            ann = await homes.behind_nat("ann", owner)
            await until_direct(ann, owner)
            tunnel = ann.tunnel
            assert tunnel and tunnel.pid
            pid = tunnel.pid
            with monkeypatch.context() as sooner:
                sooner.setattr(supervisor, "SILENT_POLLS_MAX", 2)
                os.kill(pid, fault)
                await until(lambda: tunnel.pid != pid)
            await until_direct(ann, owner)
            assert await fetch_body(owner, ann) == BODY

    asyncio.run(main())
    how = "ended with code -9" if fault == signal.SIGKILL else "hung"
    assert f"the tunnel's process {how}" in caplog.text


def test_an_owner_with_one_open_port_is_the_meeting_point_of_members_only(homes: Homes) -> None:
    async def main() -> None:
        own = {"tunnel_relays": (OWN_RELAYS,)}
        home = homes.lab.behind_nat("owner")
        homes.lab.forward_port(home, PORT)
        async with homes.running():
            announced = (f"/ip4/{home.address}/tcp/{PORT}",)
            owner = await homes.open(home, None, True, announced=announced, **own)
            ann = await homes.behind_nat("ann", owner, False, **own)
            bob = await homes.behind_nat("bob", owner, False, **own)
            await until_direct(ann, bob)
            assert await fetch_body(ann, bob) == BODY
            inside = (*await owner.addresses(), f"/ip4/127.0.0.1/tcp/{PORT}/p2p/{owner.peer_id}")
            beside = {"identity_path": homes.directory / "node.key", "listen": ("0.0.0.0", 0)}
            owners_node = await homes.open(home, owner, True, bootstraps=inside, **beside, **own)
            await until_direct(ann, owners_node)
            assert path(ann, owner) == "direct"
            assert homes.relay.host.remote_addresses() == set(), "no third party is contacted"

            assert (await ask_meeting_point(ann, owner)).startswith(b"HTTP/1.1 200")
            eve = await homes.open(homes.lab.public("eve"), owner, False, tunnel_relays=())
            assert await ask_meeting_point(eve, owner) == b""

    asyncio.run(main())


async def ask_meeting_point(host: Host, owner: Host) -> bytes:
    await host.connect(owner.peer_id)
    request = b"GET /ping HTTP/1.1\r\nHost: relay\r\n\r\n"
    try:
        async with host._control.calling(owner.peer_id, MEETING_PROTOCOL, request, 60) as reply:
            return await reply.readline()
    except ConnectionResetError:
        return b""


def test_strangers_get_nothing_and_cannot_crowd_out_a_newcomer(homes: Homes) -> None:
    async def main() -> None:
        async with homes.running():
            owner = await homes.behind_nat("owner")
            eve = await homes.behind_nat("eve", owner, is_member=False)
            await eve.connect(owner.peer_id)
            async with (
                new_session(partial(open_http, eve._control)) as session,
                session.get(peer_url(owner.peer_id, "/body")) as response,
            ):
                assert response.status == 403

            script = Path(__file__).with_name("stranger_flood.py")
            assert owner.tunnel and owner.tunnel.home_relay
            url, count = owner.tunnel.home_relay.partition("#")[0], STRANGERS_MAX + 8
            flood = await asyncio.create_subprocess_exec(
                *homes.lab.hosts["eve"].prefix,
                *(sys.executable, str(script), url, owner.identity.public_key, str(count)),
                stdin=asyncio.subprocess.PIPE,
                stdout=asyncio.subprocess.PIPE,
            )
            assert flood.stdout and flood.stdin
            try:
                is_greedy_closed, num_connected = json.loads(await flood.stdout.readline())
                assert is_greedy_closed and num_connected > STRANGERS_MAX
                await owner.tunnel.take_traffic()
                assert 0 < len(owner.tunnel.report.links) <= STRANGERS_MAX
                ann = await homes.behind_nat("ann", owner)
                await until_both_reach(ann, owner)
                assert await fetch_body(owner, ann) == BODY
            finally:
                flood.stdin.close()
                await flood.communicate()

    asyncio.run(main())


def test_tunnelled_traffic_is_counted_as_on_the_wire_and_held_to_the_cap(homes: Homes) -> None:
    async def main() -> None:
        cap, throttle = 2e6 / 8, Throttle()
        throttle.set_cap(cap)
        home = homes.lab.behind_nat("ann")
        home.send_single_packets()
        async with homes.running():
            owner = await homes.behind_nat("owner")
            ann = await homes.open(home, owner, throttle=throttle)
            await until_direct(ann, owner)
            now = asyncio.get_running_loop().time
            with home.open_counters() as counters:
                started, counted_before = now(), throttle.sent_bytes
                sent_before = labs.interface_bytes(counters)[0]
                assert await fetch_body(owner, ann) == BODY
                await until(lambda: throttle.sent_bytes - counted_before > len(BODY))
                sent = labs.interface_bytes(counters)[0] - sent_before
            assert len(BODY) < sent <= cap * (now() - started)
            assert throttle.sent_bytes - counted_before == pytest.approx(sent, rel=0.15)

    asyncio.run(main())


@pytest.mark.exhaustive
def test_a_pair_survives_a_new_address_blocked_udp_and_a_killed_relay(homes: Homes) -> None:
    async def main() -> None:
        async with homes.running():
            owner = await homes.behind_nat("owner")
            ann = await homes.behind_nat("ann", owner)
            await until_direct(ann, owner)
            before = remote_address(owner, ann)
            homes.lab.move(homes.lab.hosts["ann"])
            # iroh still reports the old path for some seconds after the relay has taken over.
            await until_asking(ann, owner, lambda: remote_address(owner, ann) not in (before, None))
            await until_direct(ann, owner)

            homes.relay.kill()
            await until(lambda: "no relay answers" in (owner.tunnel_state() or ""))
            assert await reaches(ann, owner), "a direct tunnel needs no relay"
            audience = await present_audience(owner)
            assert not audience.is_open and "no relay answers" in audience.words
            homes.relay.start()

            homes.lab.block_udp(homes.lab.hosts["ann"])
            await until_asking(ann, owner, lambda: "relayed" in (path(ann, owner) or ""))
            await until_asking(ann, owner, lambda: ann.why_stays_relayed() is not None)
            homes.relay.kill()
            homes.relay.start()
            await until_both_reach(ann, owner)

    asyncio.run(main())


@pytest.mark.exhaustive
def test_an_owner_whose_address_changed_while_alone_is_reached_directly(homes: Homes) -> None:
    async def main() -> None:
        async with homes.running():
            owner = await homes.behind_nat("owner")
            await until(lambda: owner.tunnel is not None and owner.tunnel.report.has_outer_address)
            homes.lab.move(homes.lab.hosts["owner"])
            await until_direct(await homes.behind_nat("ann", owner), owner)

    asyncio.run(main())


@pytest.mark.exhaustive
def test_a_relayed_pair_leaves_the_free_relay_once_a_member_can_relay(homes: Homes) -> None:
    async def main() -> None:
        async with homes.running():
            owner = await homes.behind_nat("owner")
            cyd = await homes.behind_nat("cyd", owner, symmetric=True)
            await until_both_reach(cyd, owner)
            assert not cyd.may_send_bulk(owner.peer_id)
            rented = homes.lab.public("rented")
            await homes.open(rented, bootstraps=tuple(await owner.addresses()), roles=[RELAY_ROLE])

            async def look_up_members() -> None:
                while True:
                    for host in (owner, cyd):
                        await Discovery(host, "run").members()
                    await asyncio.sleep(2)

            async with asyncio.TaskGroup() as tasks:
                looking = tasks.create_task(look_up_members())
                await until_asking(cyd, owner, lambda: "the peer" in (path(cyd, owner) or ""))
                looking.cancel()
            assert cyd.may_send_bulk(owner.peer_id)

    asyncio.run(main())
