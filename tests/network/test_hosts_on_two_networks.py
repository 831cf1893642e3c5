"""Hosts use every interface and both families, and keep what a lost address leaves.

Real p2pd in network namespaces; no training.
"""

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest
from lab_hosts import (
    PATIENCE_S,
    POLL_S,
    PORT,
    is_direct,
    opened,
    put_p2pd_into_namespaces,
    reaches,
    until,
    until_both_reach,
)
from required_lab import required_lab

from benchmarks.harness.network.lab import Lab
from p2pdiloco_bootstrap.libp2p.discovery import Discovery
from p2pdiloco_bootstrap.libp2p.host import Host
from p2pdiloco_bootstrap.membership.addresses import is_relayed

pytestmark = [pytest.mark.loopback, pytest.mark.slow, pytest.mark.timeout(1800)]


@pytest.fixture
def lab(monkeypatch: pytest.MonkeyPatch) -> Iterator[Lab]:
    put_p2pd_into_namespaces(monkeypatch)
    with required_lab() as lab:
        yield lab


async def until_direct(one: Host, other: Host, is_wanted: bool = True) -> None:
    async with asyncio.timeout(PATIENCE_S):
        while await is_direct(one, other) != is_wanted:
            await Discovery(one, "run").members()  # as a node does each minute
            await until_both_reach(one, other)
            await asyncio.sleep(POLL_S)


def test_homes_on_one_vpn_dial_each_other(lab: Lab, tmp_path: Path) -> None:
    homes = [lab.behind_nat(name) for name in ("owner", "ann")]
    addresses = lab.private_network(homes)

    async def main() -> None:
        async with (
            opened(homes[0], tmp_path, reachability="public") as first,
            opened(homes[1], tmp_path, first) as ann,
        ):
            await until_both_reach(first, ann)
            assert addresses[0] in homes[1].remote_addresses()
            assert any(addresses[1] in each for each in await ann.addresses())

    asyncio.run(main())


def test_a_host_is_dialed_by_ipv4_and_by_ipv6(lab: Lab, tmp_path: Path) -> None:
    town, four, six = (lab.public(name) for name in ("town", "four", "six"))
    address = lab.add_ipv6(town)
    lab.add_ipv6(six)

    async def main() -> None:
        async with opened(town, tmp_path, reachability="public") as first:
            for machine, way in ((four, f"/ip4/{town.address}"), (six, f"/ip6/{address}")):
                assert f"{way}/tcp/{PORT}/p2p/{first.peer_id}" in await first.addresses()
                async with opened(machine, tmp_path) as guest:
                    await guest.connect(first.peer_id, [f"{way}/tcp/{PORT}"])
                    assert await reaches(guest, first)

    asyncio.run(main())


@pytest.mark.exhaustive
def test_a_rented_machine_is_dialed_directly_in_a_run_that_has_a_relay(
    lab: Lab, tmp_path: Path
) -> None:
    town, home, rented = lab.public("town"), lab.behind_nat("home"), lab.public("rented")
    announced = (f"/ip4/{rented.address}/tcp/{PORT}",)

    async def main() -> None:
        async with (
            opened(town, tmp_path, reachability="public") as relay,
            opened(home, tmp_path, relay) as owner,
        ):
            await until(lambda: any(map(is_relayed, owner.last_addresses)))
            async with opened(rented, tmp_path, owner, announced=announced) as member:
                await until_direct(owner, member)
                assert not any(map(is_relayed, await member.addresses()))

    asyncio.run(main())


@pytest.mark.exhaustive
def test_a_vpn_that_comes_replaces_the_relay_and_one_that_goes_leaves_the_rest(
    lab: Lab, tmp_path: Path
) -> None:
    town, homes = lab.public("town"), [lab.behind_nat(name) for name in ("ann", "bob")]

    async def main() -> None:
        async with (
            opened(town, tmp_path, reachability="public") as first,
            opened(homes[0], tmp_path, first) as ann,
            opened(homes[1], tmp_path, first) as bob,
        ):
            await until_both_reach(ann, bob)
            assert not await is_direct(ann, bob)
            lab.private_network(homes)
            await until_direct(ann, bob)
            closed, disconnect = list[str](), ann._control.disconnect

            async def noting(peer: str) -> None:
                closed.append(peer)
                await disconnect(peer)

            ann._control.disconnect = noting  # type: ignore[method-assign]
            lab.leave_private_network(homes[0])
            await until_direct(ann, bob, is_wanted=False)
            await until_both_reach(ann, bob)
            assert first.peer_id not in closed

    asyncio.run(main())


@pytest.mark.exhaustive
def test_one_peer_suffices_to_learn_the_outer_address_of_a_forwarded_port(
    lab: Lab, tmp_path: Path
) -> None:
    town, home = lab.public("town"), lab.behind_nat("home")
    lab.forward_port(home, PORT)

    async def main() -> None:
        async with (
            opened(town, tmp_path, reachability="public") as first,
            opened(home, tmp_path, first) as ann,
        ):
            for _ in range(2):
                outer = f"/ip4/{home.address}/tcp/{PORT}/p2p/{ann.peer_id}"
                await until(lambda outer=outer: outer in ann.last_addresses)  # type: ignore[misc]
                lab.move(home)

    asyncio.run(main())
