"""Timeouts follow each peer's measured round trip."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from benchmarks.harness.virtual_clock import run_virtual
from p2pdiloco_bootstrap.libp2p.p2pd.control import P2pdClient
from p2pdiloco_bootstrap.libp2p.round_trips import PERIOD_S, ROUND_TRIP_MAX_S, TRIPS, RoundTrips


class Echoes(P2pdClient):
    """A p2pd whose peers send a message back after their delay."""

    def __init__(self, **delays_s: float) -> None:
        self.delays_s = delays_s
        self.pinged: list[str] = []

    async def connections(self) -> dict[str, tuple[str, ...]]:
        return dict.fromkeys(self.delays_s, ())

    @asynccontextmanager
    async def calling(
        self, peer: str, protocol: str, message: bytes, timeout_s: float
    ) -> AsyncIterator[asyncio.StreamReader]:
        self.pinged.append(peer)
        async with asyncio.timeout(timeout_s):
            await asyncio.sleep(self.delays_s[peer])
            (reply := asyncio.StreamReader()).feed_data(message)
            yield reply


def measured(control: Echoes, seconds: float) -> RoundTrips:
    trips = RoundTrips()

    async def main() -> None:
        measuring = asyncio.create_task(trips.measure(control, lambda _peers: None))
        await asyncio.sleep(seconds)
        measuring.cancel()
        await asyncio.wait((measuring,))

    run_virtual(main())
    return trips


def test_a_slow_peer_gets_more_time_and_a_hung_one_delays_no_other() -> None:
    trips = measured(Echoes(hung=3600.0, near=0.01, far=3.0), 5.0)
    assert trips.timeout_s("far", 8.0) == pytest.approx(8.0 + TRIPS * 3.0)
    assert trips.timeout_s("near", 8.0) == pytest.approx(8.0 + TRIPS * 0.01)
    assert trips.timeout_s("hung", 8.0) < 9.0


def test_a_peer_is_pinged_once_a_period() -> None:
    measured(control := Echoes(near=0.01), 3 * PERIOD_S)
    assert len(control.pinged) == 3


def test_a_node_on_a_slow_link_expects_as_much_of_a_new_peer() -> None:
    assert measured(Echoes(relay=1.5), 5.0).to("new") == pytest.approx(3.0)


def test_a_peer_cannot_stretch_its_timeouts_without_end() -> None:
    assert measured(Echoes(liar=20.0), 25.0).to("liar") == ROUND_TRIP_MAX_S


def test_a_queue_lengthens_timeouts_for_a_while_and_the_path_not_at_all() -> None:
    trips, seen = RoundTrips(), []
    for sample in (0.1, 2.0, 0.2, 0.2):
        trips.add("ann", sample)
        seen.append((trips.to("ann"), trips.least("ann")))
    assert seen == [(0.1, 0.1), (2.0, 0.1), (2.0, 0.1), (0.2, 0.1)]
