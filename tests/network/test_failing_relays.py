"""Real tunnels behind NATs get past relays that fail, and spare the relays when a peer is off."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass

import pytest
from lab_hosts import PATIENCE_S, POLL_S, PORT, put_p2pd_into_namespaces, run_on, until
from required_lab import required_lab

from benchmarks.harness.network.lab import Lab, interface_bytes
from benchmarks.harness.network.stand_in_relay import Fault, StandInRelay, running_stand_in
from p2pdiloco_bootstrap.libp2p.nat.paths import describe_tunnel
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_bootstrap.membership.relay_urls import server_of
from p2pdiloco_bootstrap.tunnel.supervisor import Tunnel, running_tunnel

pytestmark = [pytest.mark.loopback, pytest.mark.slow]

KEYS = {name: Identity.from_secret(name.encode().ljust(32)) for name in ("owner", "ann")}
OWNER = KEYS["owner"].peer_id


@dataclass
class Homes:
    """Ann's NAT is symmetric, so her link to the owner always needs a relay."""

    lab: Lab
    relay: StandInRelay

    @property
    def owners_nearest(self) -> str:
        return self.relay.nearest_to(self.lab.hosts["owner"])

    @asynccontextmanager
    async def tunnel(self, name: str) -> AsyncIterator[Tunnel]:
        run_on(self.lab.hosts[name])
        tunnel = Tunnel(KEYS[name], self.relay.urls, ("0.0.0.0", PORT), None)
        async with running_tunnel(tunnel):
            yield tunnel


@pytest.fixture
def homes(monkeypatch: pytest.MonkeyPatch) -> Iterator[Homes]:
    put_p2pd_into_namespaces(monkeypatch)
    with required_lab() as lab, running_stand_in(lab.public("relay")) as relay:
        lab.behind_nat("owner")
        lab.behind_nat("ann", symmetric=True)
        yield Homes(lab, relay)


async def dial_until_reached(tunnel: Tunnel) -> None:
    async with asyncio.timeout(PATIENCE_S):
        while True:
            with suppress(ConnectionError):
                await tunnel.dial(OWNER)
                return
            await asyncio.sleep(POLL_S)


@pytest.mark.parametrize(
    ("fault", "words"),
    [
        (Fault.REFUSES, "connections are refused with HTTP 503"),
        pytest.param(Fault.HANGS, "no answer", marks=pytest.mark.exhaustive),
        pytest.param(Fault.DROPS_DATAGRAMS, "nothing is passed on", marks=pytest.mark.exhaustive),
    ],
    ids=["refuses", "hangs", "drops"],
)
def test_tunnels_meet_at_the_only_relay_that_works(homes: Homes, fault: Fault, words: str) -> None:
    working, *failing = homes.relay.urls
    assert homes.owners_nearest in failing
    for url in failing:
        homes.relay.set_fault(url, fault)

    async def main() -> None:
        async with homes.tunnel("owner") as owner, homes.tunnel("ann") as ann:
            await until(lambda: owner.home_relay == working and len(owner.relay_faults) == 3)
            names = ", ".join(map(server_of, failing))
            assert f"set aside ({names}): {words}" in describe_tunnel(owner)
            await dial_until_reached(ann)

    asyncio.run(main())


@pytest.mark.parametrize(
    ("fault", "is_everywhere"),
    [
        (Fault.REFUSES_OUR_CLIENT, False),
        pytest.param(Fault.REFUSES_OUR_CLIENT, True, marks=pytest.mark.exhaustive),
        pytest.param(Fault.DROPS_PROBES, True, marks=pytest.mark.exhaustive),
    ],
    ids=["one refuses", "all refuse", "all drop probes"],
)
def test_relays_that_fail_only_our_client_stay_in_use(
    homes: Homes, caplog: pytest.LogCaptureFixture, fault: Fault, is_everywhere: bool
) -> None:
    caplog.set_level("INFO")
    failing = homes.relay.urls if is_everywhere else [homes.owners_nearest]
    for url in failing:
        homes.relay.set_fault(url, fault)

    async def main() -> None:
        async with homes.tunnel("owner") as owner, homes.tunnel("ann") as ann:
            await until(lambda: len(owner.report.client_faults) == len(failing))
            await until(lambda: owner.home_relay in failing)
            await dial_until_reached(ann)

    asyncio.run(main())
    assert "cannot be asked for peers" in caplog.text and "set aside" not in caplog.text


def test_an_invalid_peer_id_is_rejected_without_a_search(homes: Homes) -> None:
    async def main() -> None:
        async with homes.tunnel("ann") as ann:
            with pytest.raises(ConnectionError, match="32 bytes"):
                await ann.dial("invalid")

    asyncio.run(main())


@pytest.mark.exhaustive
@pytest.mark.parametrize("fault", [Fault.VANISHES, Fault.ONLY_ECHOES])
def test_a_home_relay_that_fails_is_left_and_later_used_again(homes: Homes, fault: Fault) -> None:
    nearest = homes.owners_nearest

    async def main() -> None:
        async with homes.tunnel("owner") as owner, homes.tunnel("ann") as ann:
            await until(lambda: owner.home_relay == nearest)
            await dial_until_reached(ann)
            homes.relay.set_fault(nearest, fault)
            await dial_until_reached(ann)
            await until(lambda: nearest in owner.relay_faults)
            homes.relay.set_fault(nearest, Fault.NONE)
            await until(lambda: owner.home_relay == nearest and not owner.relay_faults)
            await dial_until_reached(ann)

    asyncio.run(main())


@pytest.mark.exhaustive
def test_a_tunnel_whose_peer_is_off_sends_little_counts_it_and_is_renewed(homes: Homes) -> None:
    homes.relay.set_fault(homes.relay.urls[1], Fault.VANISHES)

    async def main() -> None:
        async with homes.tunnel("ann") as ann, asyncio.TaskGroup() as tasks:
            dialing = tasks.create_task(dial_until_reached(ann))
            await until(lambda: ann.pid is not None)
            first_pid = ann.pid
            await until(lambda: ann.pid != first_pid and ann.home_relay is not None)
            counted, _ = await ann.take_traffic()
            with homes.lab.hosts["relay"].open_counters() as counters:
                _, sent = interface_bytes(counters)
            assert sent < 160_000, "iroh alone would send this much for one of these dials"
            assert counted == pytest.approx(sent, rel=0.3)
            async with homes.tunnel("owner"):
                await dialing

    asyncio.run(main())


@pytest.mark.exhaustive
def test_a_tunnel_that_cannot_be_reached_at_its_relay_is_renewed(homes: Homes) -> None:
    async def main() -> None:
        async with homes.tunnel("owner") as owner, homes.tunnel("ann") as ann:
            await until(lambda: owner.home_relay == homes.owners_nearest)
            first_pid = owner.pid
            # A second start takes the key's place at the relay, which still answers the first.
            async with homes.tunnel("owner") as twin:
                await until(lambda: twin.home_relay == homes.owners_nearest)
            await until(lambda: owner.pid != first_pid)
            await dial_until_reached(ann)

    asyncio.run(main())
