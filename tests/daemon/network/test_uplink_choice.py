"""Only traffic with the farthest members measures the uplink. The links run on a virtual clock."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import aiohttp
import pytest

from benchmarks.harness.virtual_clock import run_virtual
from p2pdiloco.bandwidth.capacity import BUDGET_PER_S, CREDIT_S
from p2pdiloco.bandwidth.distance import Distance
from p2pdiloco_bootstrap.libp2p.transport.serving import Traffic
from p2pdiloco_daemon.network.capacity import measure_capacity
from p2pdiloco_daemon.network.client import Exchange

DISTANCES = {"boot": Distance.MACHINE, "housemate": Distance.HOME, "friend": Distance.INTERNET}
MB_S = {"boot": 100.0, "housemate": 5.0, "friend": 0.25}


class Links(Exchange):
    """A node's links to the peers of `MB_S`."""

    def __init__(self, session: aiohttp.ClientSession) -> None:
        super().__init__(session, Traffic())
        self.uplink = self._traffic.uplink
        self.probed = Counter[str]()
        self.announced: list[float] = []
        self.peers: list[str] = []

    def connect(self, *peers: str, absent: tuple[str, ...] = ()) -> None:
        self.peers = list(peers)
        self.uplink.distances.update({peer: DISTANCES[peer] for peer in peers}, (*peers, *absent))

    async def direct(self) -> list[str]:
        return self.peers

    async def time_upload(self, peer: str, num_bytes: int) -> float:
        self.probed[peer] += num_bytes
        took_s = 0.01 + num_bytes / MB_S[peer] / 1e6
        await asyncio.sleep(took_s)
        return took_s


@asynccontextmanager
async def measured(*peers: str) -> AsyncIterator[Links]:
    """Yields the links after a minute of measuring, which goes on."""
    async with aiohttp.ClientSession() as session, asyncio.TaskGroup() as tasks:
        links = Links(session)
        links.connect(*peers)
        probing = measure_capacity(
            links,
            links.uplink,
            lambda: links.peers,
            links.direct,
            links.announced.append,
        )
        task = tasks.create_task(probing)
        await asyncio.sleep(60)
        yield links
        task.cancel()


@pytest.mark.parametrize("peers", [("boot", "friend"), ("boot", "housemate"), tuple(DISTANCES)])
def test_only_the_farthest_members_are_probed(peers: tuple[str, ...]) -> None:
    async def main() -> None:
        async with measured(*peers) as links:
            assert list(links.probed) == [peers[-1]]
            assert links.announced == pytest.approx([MB_S[peers[-1]]])

    run_virtual(main())


@pytest.mark.parametrize("near", ["boot", "housemate"])
def test_an_estimate_made_at_home_is_dropped_before_the_first_friend_is_probed(near: str) -> None:
    async def main() -> None:
        async with measured(near) as links:
            links.connect(near, "friend")
            await asyncio.sleep(35)
            assert links.announced[1:] == pytest.approx([0, MB_S["friend"]])

    run_virtual(main())


def test_the_estimate_stays_while_the_friend_is_away() -> None:
    async def main() -> None:
        async with measured("boot", "friend") as links:
            links.connect("boot", absent=("friend",))
            await asyncio.sleep(300)
            assert links.announced == pytest.approx([MB_S["friend"]])

    run_virtual(main())


def test_a_friend_that_comes_and_goes_costs_no_more_probes_than_one_that_stays() -> None:
    async def main() -> None:
        async with measured("boot", "friend") as steady, measured("boot", "friend") as links:
            for _ in range(30):
                links.connect("boot")
                await asyncio.sleep(10)
                links.connect("boot", "friend")
                await asyncio.sleep(10)
                assert links.announced[-1] == pytest.approx(MB_S["friend"])
            assert links.probed["friend"] <= 1.2 * steady.probed["friend"]

    run_virtual(main())


def test_a_friend_that_vanishes_during_each_probe_cannot_exceed_the_budget() -> None:
    async def main() -> None:
        async with measured("boot") as links:
            for _ in range(1000):
                links.connect("boot", "friend")
                before = links.probed["friend"]
                for _ in range(20):
                    await asyncio.sleep(0.1)
                    if links.probed["friend"] > before:
                        break
                links.connect("boot")
                await asyncio.sleep(2)
            assert 0 < links.probed["friend"] < BUDGET_PER_S * (CREDIT_S + 2 * 3600)

    run_virtual(main())


def test_a_node_that_can_probe_nobody_follows_each_change_of_its_cap() -> None:
    async def main() -> None:
        async with measured() as links:
            for allowed in (1e5, 1e6, 2e5, None):
                links.uplink.allow(allowed)
                await asyncio.sleep(2)
            assert links.announced == [0.1, 1.0, 0.2, 0.0]

    run_virtual(main())


def test_prompt_answers_from_home_do_not_hide_the_queue_of_the_uplink() -> None:
    uplink = Traffic().uplink
    uplink.distances.update(DISTANCES, DISTANCES)
    for now, took_s in enumerate((0.05, 1.05, 1.05, 1.05)):
        uplink.round_trip("friend", took_s, now)
        uplink.round_trip("boot", 0.001, now)
        uplink.round_trip("housemate", 0.003, now)
    assert uplink.delay_s(3) == pytest.approx(1.0)
