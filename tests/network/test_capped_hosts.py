"""A capped node's interface stays below the cap, whatever it is asked to send or fetch.

Real p2pd in network namespaces; no training.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import pytest
from aiohttp import web
from lab_hosts import PATIENCE_S, PORT, is_direct, opened, put_p2pd_into_namespaces, run_on, until
from required_lab import required_lab

from benchmarks.harness.network.gates import member_gate
from benchmarks.harness.network.interface_watch import watching_interface
from benchmarks.harness.network.lab import Host as Machine
from benchmarks.harness.network.lab import Lab
from p2pdiloco.bandwidth.upload_cap import UPLOAD_CAP_MIN, WINDOW_S
from p2pdiloco_bootstrap.libp2p.host import Host
from p2pdiloco_bootstrap.libp2p.host_options import HostOptions
from p2pdiloco_bootstrap.libp2p.nat.relay import reserve
from p2pdiloco_bootstrap.libp2p.traffic import throttle
from p2pdiloco_bootstrap.libp2p.transport.serving import Traffic, new_application, send_body
from p2pdiloco_daemon.network.client import Exchange
from p2pdiloco_daemon.network.network import Network, running_network

pytestmark = [pytest.mark.loopback, pytest.mark.slow, pytest.mark.timeout(1800)]

CAP = 2e6 / 8
BODY = bytes(range(256)) * 4096
MESSAGE = bytes(1000)
IDLE_S = 60.0
"""Generous, since the machine may be slow and busy."""


@pytest.fixture
def lab(monkeypatch: pytest.MonkeyPatch) -> Iterator[Lab]:
    put_p2pd_into_namespaces(monkeypatch)
    with required_lab() as lab:
        yield lab


@dataclass
class Peer:
    """Serves `BODY` as a state and as a merge, and takes messages."""

    network: Network
    traffic: Traffic
    serves_on: Host | None = None

    @property
    def host(self) -> Host:
        assert self.network.host
        return self.network.host

    @property
    def exchange(self) -> Exchange:
        return Exchange(self.network.session, self.traffic)

    async def serve(self, host: Host) -> None:
        app = new_application(len(MESSAGE))
        app.router.add_get("/v1/{kind}", self._give)
        app.router.add_post("/v1/message", self._take)
        async with host.serving(app):
            self.serves_on = host
            await asyncio.Event().wait()

    async def keep_fetching(self, peer: str, kind: str) -> None:
        while True:
            assert await self.exchange.get(peer, f"/v1/{kind}", len(BODY), IDLE_S) == BODY

    async def _give(self, request: web.Request) -> web.StreamResponse:
        return await send_body(request, BODY, request.match_info["kind"], self.traffic)

    async def _take(self, request: web.Request) -> web.StreamResponse:
        assert await request.read() == MESSAGE
        return web.Response(status=204)


@asynccontextmanager
async def peer_on(
    machine: Machine, directory: Path, first: Host | None = None, cap: float | None = None
) -> AsyncIterator[Peer]:
    run_on(machine)
    machine.send_single_packets()
    options = HostOptions(
        identity_path=directory / f"{machine.name}.key",
        gate=member_gate(directory / f"{machine.name}.key"),
        listen=("0.0.0.0", PORT),
        bootstraps=tuple(await first.addresses()) if first else (),
    )
    traffic = Traffic()
    async with running_network(lambda: options, lambda: None, traffic, cap) as network:
        peer = Peer(network, traffic)
        async with network.working(peer.serve):
            yield peer


@asynccontextmanager
async def under_load(capped: Peer, other: Peer) -> AsyncIterator[None]:
    """Each fetches from the other as fast as it can, over many streams."""
    async with asyncio.TaskGroup() as tasks:
        us, them = capped.host.peer_id, other.host.peer_id
        fetches = [other.keep_fetching(us, kind) for kind in ["merge"] * 2 + ["state"] * 4]
        fetches += [capped.keep_fetching(them, "state") for _ in range(4)]
        running = [tasks.create_task(fetch) for fetch in fetches]
        yield
        for task in running:
            task.cancel()


async def exchange_messages(capped: Peer, other: Peer, for_s: float) -> None:
    """A message that is not answered within 8 s fails. Bodies in front of it would take 25 s."""
    ends_at = time.monotonic() + for_s
    while time.monotonic() < ends_at:
        await capped.exchange.send(other.host.peer_id, MESSAGE)
        await other.exchange.send(capped.host.peer_id, MESSAGE)
        await asyncio.sleep(0.5)


@pytest.mark.parametrize(
    ("cap", "trouble"),
    [
        (CAP, "none"),
        pytest.param(CAP, "loss", marks=pytest.mark.exhaustive),
        pytest.param(CAP, "no counters", marks=pytest.mark.exhaustive),
        pytest.param(UPLOAD_CAP_MIN, "none", marks=pytest.mark.exhaustive),
    ],
)
def test_the_interface_stays_below_the_cap_while_messages_and_bodies_move(
    lab: Lab, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, cap: float, trouble: str
) -> None:
    home, town = lab.public("home"), lab.public("town")
    if trouble == "loss":
        lab.impair(round_trip_s=0.04, loss=0.05)
    if trouble == "no counters":
        monkeypatch.setattr(throttle.TcpMeter, "read", refuse)

    async def main() -> None:
        async with (
            peer_on(town, tmp_path) as other,
            peer_on(home, tmp_path, other.host, cap) as capped,
        ):
            await exchange_messages(capped, other, 0.1)
            async with under_load(capped, other):
                await exchange_messages(capped, other, (1.1 if trouble == "none" else 3) * WINDOW_S)
                served = other.traffic.down
                assert served["merge"] > 0 and served["state"] > 0
                # After losses, bodies also queue behind the cap, where no class has priority.
                assert served["merge"] > served["state"] or trouble == "loss"
                assert capped.traffic.down["state"] > cap * WINDOW_S
            if trouble != "no counters":  # an estimate misses what p2pd had fetched ahead
                await until(
                    lambda: capped.network.total_bytes() > 0.97 * sum(watch.samples[-1][2:])
                )
            assert 0.5 < capped.network.total_bytes() / sum(watch.samples[-1][2:]) < 1.1

    with watching_interface(home) as watch:
        asyncio.run(main())
    assert 0.3 * cap < watch.peak_bytes_per_s(WINDOW_S) <= cap


def test_what_arrives_just_before_the_network_stops_is_counted(
    lab: Lab, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    home, town = lab.public("home"), lab.public("town")
    monkeypatch.setattr(throttle, "METER_S", 600.0)

    async def main() -> int:
        async with peer_on(town, tmp_path) as other, peer_on(home, tmp_path, other.host) as peer:
            await exchange_messages(peer, other, 0.1)
            await peer.exchange.get(other.host.peer_id, "/v1/state", len(BODY), IDLE_S)
        return peer.network.total_bytes()

    assert asyncio.run(main()) > len(BODY)


def refuse(meter: object, ignored_ports: object) -> None:
    raise OSError("as on macOS")


@pytest.mark.exhaustive
def test_a_limited_node_stops_relaying_and_relays_again_when_the_limit_is_lifted(
    lab: Lab, tmp_path: Path
) -> None:
    town, home, hidden = lab.public("town"), lab.public("home"), lab.behind_nat("hidden")

    async def main() -> None:
        async with asyncio.timeout(PATIENCE_S), AsyncExitStack() as stack:
            first = await stack.enter_async_context(opened(town, tmp_path, reachability="public"))
            member = await stack.enter_async_context(peer_on(home, tmp_path, first))
            guest = await stack.enter_async_context(opened(hidden, tmp_path, first))
            network, relay = member.network, member.host.peer_id
            addresses = await member.host.addresses()

            async def ask_for_reservation() -> bool:
                while not await is_direct(
                    guest, member.host
                ):  # a relayed guest gets no reservation
                    await guest._control.disconnect(relay)
                    with suppress(ConnectionError):  # p2pd backs off after a dial during a restart
                        await guest.connect(relay, addresses)
                    await asyncio.sleep(1.0)
                return (await reserve(guest._control, relay)).is_good

            async def until_it_relays() -> None:
                while not await ask_for_reservation():  # noqa: ASYNC110 (p2pd tells nobody)
                    await asyncio.sleep(1.0)

            await until_it_relays()
            for limit in (
                lambda: network.cap_upload(CAP),
                lambda: network.set_traffic_limited(True),
            ):
                old = member.host
                limit()
                await until(lambda old=old: member.serves_on is not old)
                with pytest.raises(ConnectionError, match="not supported"):
                    await ask_for_reservation()
                old = member.host
                network.cap_upload(None)
                network.set_traffic_limited(False)
                await until(lambda old=old: member.serves_on is not old)
            await until_it_relays()
            assert network.restarts == 0

    asyncio.run(main())
