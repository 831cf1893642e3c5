"""Measures the uplink's capacity by sending the probes that `p2pdiloco.bandwidth.capacity`
plans."""

import asyncio
import logging
import random
from collections.abc import Awaitable, Callable, Collection, Sequence
from math import inf

from p2pdiloco.bandwidth.capacity import ROUND_TRIP_MAX_S, WIDTH_MAX, CapacityMeter, Probe
from p2pdiloco.bandwidth.uplink import DELAY_S, Uplink
from p2pdiloco.bandwidth.upload_cap import cost_of_writing
from p2pdiloco.errors import PeerError
from p2pdiloco_daemon.peers.client import Exchange, ExchangeError

POLL_S = (0.25, 0.75)
"""The pause is drawn from this range, so that nodes that start together do not probe together."""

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
    """
    announced = 0.0

    def announce_within_cap(estimate: float) -> None:
        nonlocal announced
        announced = min(estimate or inf, uplink.allowed or inf)
        announce(announced / 1e6)

    def width() -> int:
        return max(1, min(WIDTH_MAX, num_served()))

    while True:
        if uplink.allowed:
            announce_within_cap(announced)
        await _measure_afresh(exchange, uplink, members, direct_peers, announce_within_cap, width)


async def _measure_afresh(
    exchange: Exchange,
    uplink: Uplink,
    members: Callable[[], Sequence[str]],
    direct_peers: Callable[[], Awaitable[Collection[str]]],
    announce: Callable[[float], None],
    width: Callable[[], int],
) -> None:
    """Runs a new meter, and announces its estimates in bytes per second.

    It returns when the cap has changed, or when twice as many peers can be probed at once. The
    caller then starts afresh, because the next regular probe may be hours away.
    """
    meter = CapacityMeter(random.Random())
    now = asyncio.get_running_loop().time
    allowed = uplink.allowed
    first_width = width()
    while uplink.allowed == allowed and width() < 2 * first_width:
        await asyncio.sleep(meter.rng.uniform(*POLL_S))
        if not meter.is_due(now(), uplink.delay_s(now()) > DELAY_S):
            continue
        peers = [peer for peer in members() if exchange.path_s(peer) <= ROUND_TRIP_MAX_S]
        if not peers:
            continue
        probe = meter.begin(peers, await direct_peers(), now(), width())
        before = meter.estimate
        probe.round_trip_s = min(probe.round_trip_s, uplink.best_round_trip_s(probe.peer))
        with uplink.probing():
            await _run(probe, exchange)
        if uplink.allowed != allowed:
            return
        meter.finish(probe, now())
        is_confirmed = probe.rate is not None and not meter.is_in_doubt
        if meter.latest and (is_confirmed or not before or meter.estimate != before):
            uplink.measured(meter.latest)
        if meter.estimate != before:
            logger.info(
                "the uplink carries %.3g Mbit/s", 8e-6 * min(meter.estimate, allowed or inf)
            )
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
        probe.answered_by(took_s, max(0.0, exchange.throttle.written_bytes - expected))
