"""Background tasks that keep the core informed about the network, so that it can plan rounds.

They report the uplink's rate, this node's share of a relay, and the round trips to the members.
"""

import asyncio
import logging
from collections.abc import Iterable
from math import inf

from p2pdiloco.bandwidth.relay_share import Share, free_relay_share, tightest_share
from p2pdiloco.bandwidth.uplink import SLOW_LINK, Uplink
from p2pdiloco.display import short_id
from p2pdiloco.protocol.events import UplinkMeasured
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.state import CoreState
from p2pdiloco_bootstrap.libp2p.serving import Traffic
from p2pdiloco_bootstrap.membership.relay_urls import default_relays, is_url
from p2pdiloco_daemon.peers.capacity import measure_capacity
from p2pdiloco_daemon.peers.client import Exchange
from p2pdiloco_daemon.peers.network import Network
from p2pdiloco_daemon.shell.node_shell import NodeShell

USAGE_PERIOD_S = 2.0
"""The interval between two reports to the core."""
DISTANCES_PERIOD_S = 1.0
"""A host lists its connections this often."""
PROBED_SLOWER_MAX = 64
"""A peer on a slow link is not probed if our uplink is more than this many times faster. The probe
would measure that peer's queue instead of our uplink."""
OBSERVER_WAIT_S = 10.0
"""A bootstrap peer lets the owner's node measure a new link first, or each would find half."""

logger = logging.getLogger(__name__)


async def report_uplink_capacity(
    shell: NodeShell, exchange: Exchange, traffic: Traffic, network: Network
) -> None:
    """Keeps the core's uplink rate at the measured capacity, or at this node's share of a relay if
    that is lower.

    This task runs in adaptive runs. An observer does not pace its uploads by the result, because a
    probe may show only the limit of one joining peer.
    """
    state = shell.node.state
    now = asyncio.get_running_loop().time
    is_observer = state.config.is_observer
    uplink = Uplink(distances=traffic.uplink.distances) if is_observer else traffic.uplink
    uplink.allow(traffic.uplink.allowed)
    measured_mb_s = 0.0
    share_mb_s = inf
    behind_limiting_relay: set[str] = set()

    def members() -> list[str]:
        """Lists the recently heard members, except those that are too slow to probe."""
        useful_mb_s = min(SLOW_LINK / 1e6, state.uplink_mb_s / PROBED_SLOWER_MAX)
        heard = state.membership.recent_heartbeats(now())
        return [member.peer for member, _ in heard if not 0 < member.uplink_mb_s < useful_mb_s]

    def probed() -> list[str]:
        """Lists the peers to probe.

        No probe is sent through a free relay. Once there is a measurement, none is sent through the
        limiting relay either, which it would only fill.
        """
        allowed = filter(network.may_send_bulk, members())
        return [peer for peer in allowed if peer not in behind_limiting_relay or not measured_mb_s]

    def announce(mb_s: float) -> None:
        """Takes a measurement, and gives the core the lower of it and the relay's share."""
        nonlocal measured_mb_s
        measured_mb_s = mb_s
        _report_rate(shell, share_mb_s if share_mb_s < (mb_s or inf) else mb_s)

    def num_served() -> int:
        """Counts the peers that use this node as their relay."""
        load = network.host.relay_loads.get(state.me) if network.host else None
        return len(load.users) if load else 0

    async with asyncio.TaskGroup() as tasks:
        direct = network.direct_peers
        wait_s = OBSERVER_WAIT_S if is_observer else 0.0
        probing = measure_capacity(exchange, uplink, probed, direct, announce, num_served, wait_s)
        tasks.create_task(probing, name="probes")
        tasks.create_task(_follow_distances(state, uplink, network), name="distances")
        while True:
            await asyncio.sleep(USAGE_PERIOD_S)
            uplink.allow(traffic.uplink.allowed)  # An observer's own `Uplink` follows the cap too.
            host = network.host
            if not host:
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
            behind_limiting_relay = {
                peer for peer in routes if share and share.relay in routes[peer]
            }
            uplink.keep_within(1e6 * share_mb_s)
            announce(measured_mb_s)
            _tell_of_limit(traffic, share, state.me)


async def _follow_distances(state: CoreState, uplink: Uplink, network: Network) -> None:
    while True:
        _update_distances(state, uplink, network)
        await asyncio.sleep(DISTANCES_PERIOD_S)


def _update_distances(state: CoreState, uplink: Uplink, network: Network) -> None:
    if network.host:
        uplink.distances.update(network.host.distances(), state.membership.members)


def _report_rate(shell: NodeShell, mb_s: float) -> None:
    if mb_s != shell.node.state.uplink_mb_s:
        shell.post(UplinkMeasured(mb_s))


def _separate_observers(state: CoreState, relays: Iterable[str]) -> list[str]:
    """Returns the relays that need none of their uplink for themselves.

    These are observers that share their machine with no learner.
    """
    if not state.config.features.streams_merges:
        return []
    return [relay for relay in relays if state.is_separate_observer(PeerId(relay))]


def _tell_of_limit(traffic: Traffic, share: Share | None, me: str) -> None:
    """Shows in the status which relay limits this node, and logs each change of that."""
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


async def report_uplink_usage(shell: NodeShell, traffic: Traffic, network: Network) -> None:
    """Keeps the core's uplink rate at the recent peak of what was sent, within the upload cap.

    This task runs in runs that are not adaptive, which send no probes.
    """
    state = shell.node.state
    uplink = traffic.uplink
    peak_mb_s = 0.0

    def sent_bytes() -> int:
        return uplink.sent_bytes + traffic.up["message"]

    while True:
        sent_before = sent_bytes()
        distance = uplink.distances.farthest
        await asyncio.sleep(USAGE_PERIOD_S)
        rate_mb_s = (sent_bytes() - sent_before) / USAGE_PERIOD_S / 1e6
        carried_mb_s = (uplink.carried or 0.0) / 1e6
        peak_mb_s = max(rate_mb_s, carried_mb_s, 0.98 * peak_mb_s)
        _update_distances(state, uplink, network)
        if uplink.distances.farthest is not distance:
            uplink.reset()
            peak_mb_s = 0.0
        _report_rate(shell, min(peak_mb_s, (uplink.allowed or inf) / 1e6))


async def report_round_trips(shell: NodeShell, traffic: Traffic) -> None:
    """Keeps telling the core the shortest recent round trip to each member."""
    while True:
        await asyncio.sleep(USAGE_PERIOD_S)
        shell.node.state.membership.take_round_trips(traffic.round_trips.least)
