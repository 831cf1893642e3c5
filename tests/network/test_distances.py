"""Real hosts tell their own machine from other homes, although tunnels end on loopback."""

import asyncio
from contextlib import AsyncExitStack, ExitStack
from pathlib import Path
from typing import Any

import pytest
from lab_hosts import PORT, opened, put_p2pd_into_namespaces, until, until_both_reach
from required_lab import required_lab

from benchmarks.harness.daemons import RelayProcess, wait_until
from benchmarks.harness.network.homes_swarm import PACED, SPEC
from benchmarks.harness.network.lab import Lab, Rate
from benchmarks.harness.network.stand_in_relay import running_stand_in
from benchmarks.harness.swarm import Swarm
from p2pdiloco.bandwidth.distance import Distance
from p2pdiloco_bootstrap.libp2p.host import Host
from p2pdiloco_bootstrap.membership.relay_urls import RELAYS_VARIABLE

pytestmark = [pytest.mark.exhaustive, pytest.mark.loopback, pytest.mark.slow]


async def distances_between(one: Host, other: Host) -> set[Distance | None]:
    def seen() -> set[Distance | None]:
        return {one.distance_to(other.peer_id), other.distance_to(one.peer_id)}

    await until_both_reach(one, other)
    await until(lambda: None not in seen())
    return seen()


def test_tunnels_lead_to_the_internet_and_a_second_host_is_on_the_same_machine(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main(lab: Lab, url: str) -> None:
        async with AsyncExitStack() as stack:

            async def start(name: str, **options: Any) -> Host:
                opening = opened(lab.hosts[name], tmp_path, tunnel_relays=(url,), **options)
                return await stack.enter_async_context(opening)

            boot = await start("owner", reachability="public")
            key = tmp_path / "node.key"
            node = await start("owner", first=boot, identity_path=key, listen=("0.0.0.0", PORT + 1))
            direct = await start("ann", first=boot)
            relayed = await start("cyd", first=boot)
            assert await distances_between(node, boot) == {Distance.MACHINE}
            await until(lambda: direct.may_send_bulk(boot.peer_id))
            assert await distances_between(direct, boot) == {Distance.INTERNET}
            assert await distances_between(relayed, boot) == {Distance.INTERNET}

    put_p2pd_into_namespaces(monkeypatch)
    with required_lab() as lab, running_stand_in(lab.public("relay")) as relay:
        monkeypatch.setenv(RELAYS_VARIABLE, relay.url)
        for name in ("owner", "ann", "cyd"):
            lab.behind_nat(name, symmetric=name == "cyd")
        asyncio.run(main(lab, relay.url))


def test_a_node_beside_the_bootstrap_peer_and_a_relay_measure_their_uplinks(tmp_path: Path) -> None:
    with required_lab() as lab, ExitStack() as stack:
        home = lab.public("owner", Rate(up=2))
        relay = RelayProcess(tmp_path / "relay", lab.public("relay"))
        stack.callback(relay.end)
        options = ["--relay", relay.ticket]
        swarm = Swarm(tmp_path, SPEC, machine=home, port=PORT, launcher=PACED, options=options)
        stack.enter_context(swarm)
        node = swarm.join("own", machine=home)
        wait_until("an estimate at home", lambda: "this machine carries" in node.words())
        swarm.join("ann", machine=lab.behind_nat("ann"))  # A relay may probe only its users.
        wait_until("the node's uplink", lambda: "the uplink carries" in node.words())
        assert 8e-6 * node.get()["traffic"]["upload_capacity_bytes_per_s"] < 4
        wait_until("the relay's uplink", lambda: "the uplink carries" in relay.words())
