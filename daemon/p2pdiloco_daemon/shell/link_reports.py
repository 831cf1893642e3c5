"""Tells the core about the links: the uplink, a relay's share, and round trips."""

import asyncio
import logging
from collections.abc import Iterable
from math import inf

from p2pdiloco.bandwidth.relay_share import Share, free_relay_share, tightest_share
from p2pdiloco.bandwidth.uplink import SLOW_LINK, Uplink
from p2pdiloco.display import short_id
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.state import CoreState
from p2pdiloco_bootstrap.libp2p.serving import Traffic
from p2pdiloco_bootstrap.membership.relay_urls import default_relays, is_url
from p2pdiloco_daemon.peers.capacity import measure_capacity
from p2pdiloco_daemon.peers.client import Exchange
from p2pdiloco_daemon.peers.network import Network
from p2pdiloco_daemon.shell.node_shell import NodeShell

USAGE_PERIOD_S = 2.0
PROBED_SLOWER_MAX = 64
"""A slow link that is this much slower than ours is not probed: the probe would time its queue."""

logger = logging.getLogger(__name__)


async def report_uplink_capacity(
    shell: NodeShell, exchange: Exchange, traffic: Traffic, network: Network
) -> None:
    """Keeps the core's uplink rate at the measured capacity, or its share of a relay's if lower. An
    observer does not pace its uploads by it, since a probe may show only one joiner's limit."""
    state, now = shell.node.state, asyncio.get_running_loop().time
    uplink = Uplink() if state.config.is_observer else traffic.uplink
    measured_mb_s, share_mb_s, spared = 0.0, inf, set[str]()

    def members() -> list[str]:
        useful_mb_s = min(SLOW_LINK / 1e6, state.uplink_mb_s / PROBED_SLOWER_MAX)
        heard = state.membership.recent_heartbeats(now())
        return [member.peer for member, _ in heard if not 0 < member.uplink_mb_s < useful_mb_s]

    def probed() -> list[str]:
        """Lists the peers to probe. A probe through the limiting relay would only fill it, and
        none is sent through a free relay."""
        allowed = filter(network.may_send_bulk, members())
        return [peer for peer in allowed if peer not in spared or not measured_mb_s]

    def announce(mb_s: float) -> None:
        nonlocal measured_mb_s
        measured_mb_s = mb_s
        state.uplink_mb_s = share_mb_s if share_mb_s < (mb_s or inf) else mb_s

    def num_served() -> int:
        load = network.host.relay_loads.get(state.me) if network.host else None
        return len(load.users) if load else 0

    async with asyncio.TaskGroup() as tasks:
        direct = network.direct_peers
        probing = measure_capacity(exchange, uplink, probed, direct, announce, num_served)
        tasks.create_task(probing, name="probes")
        while True:
            await asyncio.sleep(USAGE_PERIOD_S)
            if not (host := network.host):
                continue
            host.uplink = 1e6 * measured_mb_s
            routes = await network.routes() if host.relay_loads or host.tunnel else {}
            routes = {peer: routes[peer] for peer in members() if peer in routes}
            loads = host.relay_loads
            observers = _separate_observers(state, loads)
            at_own_relays = tightest_share(state.me, host.uplink, loads, routes, observers)
            free_relays = default_relays() if host.tunnel else ()
            at_free_relays = free_relay_share(host.uplink, routes, free_relays)
            share = min(filter(None, (at_own_relays, at_free_relays)), default=None)
            share_mb_s = share.rate / 1e6 if share else inf
            spared = {peer for peer in routes if share and share.relay in routes[peer]}
            uplink.keep_within(1e6 * share_mb_s)
            announce(measured_mb_s)
            _tell_of_limit(traffic, share, state.me)


def _separate_observers(state: CoreState, relays: Iterable[str]) -> list[str]:
    """Returns the relays that need no part of their uplink for themselves."""
    if not state.config.features.streams_merges:
        return []
    return [relay for relay in relays if state.is_separate_observer(PeerId(relay))]


def _tell_of_limit(traffic: Traffic, share: Share | None, me: str) -> None:
    words = None
    if share and is_url(share.relay):
        words = (
            f"this node plans for {8e-6 * share.rate:.3g} Mbit/s, so as to send no more than "
            f"{8e-6 * share.relays_uplink:.3g} Mbit/s through a free relay"
        )
    elif share:
        relay = "its own uplink" if share.relay == me else f"the relay {short_id(share.relay)}"
        words = (
            f"this node plans for {8e-6 * share.rate:.3g} Mbit/s, because {share.num_parts} nodes "
            f"share the {8e-6 * share.relays_uplink:.3g} Mbit/s of {relay}"
        )
    if words != traffic.relay_limit:
        # The share at a free relay changes with every member, so only the status shows it.
        level = logging.DEBUG if share and is_url(share.relay) else logging.INFO
        logger.log(level, "%s", words or "no relay limits this node any more")
        traffic.relay_limit = words


async def report_uplink_usage(shell: NodeShell, traffic: Traffic) -> None:
    """Keeps the core's uplink rate at the recent peak of what was sent, within the cap."""
    state, sent_before = shell.node.state, traffic.up.total()
    while True:
        await asyncio.sleep(USAGE_PERIOD_S)
        sent = traffic.up.total()
        rate_mb_s = (sent - sent_before) / USAGE_PERIOD_S / 1e6
        carried_mb_s = (traffic.uplink.carried or 0.0) / 1e6
        peak_mb_s = max(rate_mb_s, carried_mb_s, 0.98 * state.uplink_mb_s)
        state.uplink_mb_s = min(peak_mb_s, (traffic.uplink.allowed or inf) / 1e6)
        sent_before = sent


async def report_round_trips(shell: NodeShell, traffic: Traffic) -> None:
    """Keeps telling the core the round trips of the members' paths."""
    while True:
        await asyncio.sleep(USAGE_PERIOD_S)
        shell.node.state.membership.take_round_trips(traffic.round_trips.least)
