"""Real hosts tell their own machine from other homes, although tunnels end on loopback."""

import asyncio
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest
from lab_hosts import PORT, opened, put_p2pd_into_namespaces, until, until_both_reach
from required_lab import required_lab

from benchmarks.lab import Lab
from benchmarks.network.stand_in_relay import running_stand_in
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
