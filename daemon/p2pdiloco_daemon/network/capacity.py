"""Measures the uplink's capacity by sending the probes that `p2pdiloco.bandwidth.capacity` plans.

A *probe* is a series of timed uploads of filler bytes. Its *width* is the number of peers that
receive it at once. A `CapacityMeter` decides when to probe, and keeps the estimate.
"""

import asyncio
import logging
import random
from collections.abc import Awaitable, Callable, Collection, Sequence
from math import inf

from p2pdiloco.bandwidth.capacity import CapacityMeter
from p2pdiloco.bandwidth.distance import Distance
from p2pdiloco.bandwidth.probe import ROUND_TRIP_MAX_S, WIDTH_MAX, Probe
from p2pdiloco.bandwidth.uplink import DELAY_S, Uplink
from p2pdiloco.bandwidth.upload_cap import cost_of_writing
from p2pdiloco.errors import PeerError
from p2pdiloco_daemon.network.client import Exchange, ExchangeError

POLL_S = (0.25, 0.75)
"""The pause is drawn from this range, so that nodes that start together do not probe together."""

_LINK_NAMES = {
    Distance.MACHINE: "a connection within this machine",
    Distance.HOME: "the local network",
    Distance.INTERNET: "the uplink",
}

logger = logging.getLogger(__name__)


async def measure_capacity(
    exchange: Exchange,
    uplink: Uplink,
    members: Callable[[], Sequence[str]],
    direct_peers: Callable[[], Awaitable[Collection[str]]],
    announce: Callable[[float], None],
    num_served: Callable[[], int] = lambda: 0,
) -> None:
    """Keeps measuring the uplink with probes to `members`, and announces each new estimate in MB/s.

    An upload cap bounds the estimate at once. Probes continue under a cap, because the link may be
    slower still. A node that relays for `num_served` members probes that many peers at once.
    Distant members are not probed, because a probe would measure their round trip instead.

    Each `Distance` has a meter of its own, and that of the farthest member counts. When the first
    member outside the home appears, the estimate is therefore unknown again, and is announced as 0.
    """
    meters = {distance: CapacityMeter(random.Random()) for distance in Distance}
    last_estimate = 0.0

    def announce_within_cap(estimate: float) -> None:
        nonlocal last_estimate
        last_estimate = estimate
        known_rates = filter(None, (estimate, uplink.allowed))  # 0 and None mean unknown or no cap.
        announce(min(known_rates, default=0.0) / 1e6)

    def width() -> int:
        return max(1, min(WIDTH_MAX, num_served()))

    distance = uplink.distances.farthest
    allowed: float | None = None
    while True:
        if uplink.allowed != allowed:
            allowed = uplink.allowed
            announce_within_cap(last_estimate)
        meter = meters[distance]
        await _measure(meter, exchange, uplink, members, direct_peers, announce_within_cap, width)
        has_moved = uplink.distances.farthest is not distance
        if uplink.allowed != allowed or not has_moved:
            # The cap or the width has changed, and the next regular probe may be hours away.
            meters = {each: meters[each].restarted() for each in Distance}
        if has_moved:
            distance = uplink.distances.farthest
            uplink.reset()
            if meters[distance].estimate:
                uplink.measured(meters[distance].estimate)
            announce_within_cap(meters[distance].estimate)


async def _measure(
    meter: CapacityMeter,
    exchange: Exchange,
    uplink: Uplink,
    members: Callable[[], Sequence[str]],
    direct_peers: Callable[[], Awaitable[Collection[str]]],
    announce: Callable[[float], None],
    width: Callable[[], int],
) -> None:
    """Runs the meter, and announces its estimates in bytes per second.

    It returns when the cap or the farthest distance has changed, or when twice as many peers can be
    probed at once.
    """
    now = asyncio.get_running_loop().time
    allowed = uplink.allowed
    distance = uplink.distances.farthest
    first_width = width()
    credited_bytes = uplink.sent_bytes

    def is_same_link() -> bool:
        return uplink.allowed == allowed and uplink.distances.farthest is distance

    while is_same_link() and width() < 2 * first_width:
        await asyncio.sleep(meter.rng.uniform(*POLL_S))
        meter.bodies_sent(uplink.sent_bytes - credited_bytes)
        credited_bytes = uplink.sent_bytes
        if not (is_same_link() and meter.is_due(now(), uplink.delay_s(now()) > DELAY_S)):
            continue
        across = filter(uplink.distances.is_farthest, members())
        peers = [peer for peer in across if exchange.path_s(peer) <= ROUND_TRIP_MAX_S]
        if not peers:
            continue
        probe = meter.begin(peers, await direct_peers(), now(), width())
        before = meter.estimate
        probe.round_trip_s = min(probe.round_trip_s, uplink.best_round_trip_s(probe.peer))
        with uplink.probing():
            await _run(probe, exchange)
        if not is_same_link():
            meter.discard(probe, now())
            return
        meter.finish(probe, now())
        is_confirmed = probe.rate is not None and not meter.is_in_doubt
        is_news = not before or meter.estimate != before
        if meter.latest and (is_confirmed or is_news):
            uplink.measured(meter.latest)
        if meter.estimate != before:
            mbit = 8e-6 * min(meter.estimate, allowed or inf)
            logger.info("%s carries %.3g Mbit/s", _LINK_NAMES[distance], mbit)
            announce(meter.estimate)


async def _run(probe: Probe, exchange: Exchange) -> None:
    """Sends each upload that the probe asks for, and tells it how long the receivers took."""

    async def upload(peer: str, size: int, took_s: dict[str, float]) -> None:
        try:
            took_s[peer] = await exchange.time_upload(peer, size)
        except (ExchangeError, PeerError) as error:
            logger.debug("a probe of the uplink failed: %s", error)

    while (size := probe.next_bytes) is not None:
        piece = size // len(probe.receivers)
        took_s = dict[str, float]()
        expected = exchange.throttle.written_bytes + len(probe.receivers) * cost_of_writing(piece)
        async with asyncio.TaskGroup() as uploads:
            for peer in probe.receivers:
                uploads.create_task(upload(peer, piece, took_s), name="probe")
        other_traffic_bytes = max(0.0, exchange.throttle.written_bytes - expected)
        probe.answered_by(took_s, other_traffic_bytes)
