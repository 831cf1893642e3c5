"""Background tasks that keep the core informed about the network, so that it can plan rounds.

They report the uplink's rate, this node's share of a relay, and the round trips to the members.
"""

import asyncio
import logging
from collections.abc import Collection
from math import inf

from p2pdiloco.bandwidth.relay_share import Share, UsableUplink
from p2pdiloco.bandwidth.uplink import Uplink
from p2pdiloco.display import short_id
from p2pdiloco.node import Node
from p2pdiloco.protocol.events import RoundTripsMeasured, UplinkMeasured
from p2pdiloco_bootstrap.libp2p.host import Host
from p2pdiloco_bootstrap.libp2p.transport.serving import Traffic
from p2pdiloco_bootstrap.membership.relay_urls import default_relays, is_url
from p2pdiloco_daemon.network.capacity import measure_capacity
from p2pdiloco_daemon.network.client import Exchange
from p2pdiloco_daemon.network.network import Network
from p2pdiloco_daemon.training.shell.node_shell import NodeShell

USAGE_PERIOD_S = 2.0
"""The interval between two reports to the core."""
DISTANCES_PERIOD_S = 1.0
"""The interval for updating which members are on this machine, at home, or on the internet."""

logger = logging.getLogger(__name__)


async def report_uplink_capacity(
    shell: NodeShell, exchange: Exchange, traffic: Traffic, network: Network, trains: bool = True
) -> None:
    """Keeps telling the core the usable upload rate: the probed rate, within any relay's share.

    `trains` says that the node has a learner outside its pauses. Only then does the measured rate
    also throttle what the node sends.
    """
    reporter = _CapacityReporter(shell, traffic, network, trains)
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(reporter.probe(exchange), name="probes")
        tasks.create_task(reporter.follow_distances(), name="distances")
        await reporter.follow_relays()


class _CapacityReporter:
    """Feeds probes and routes to a `UsableUplink`, and passes on what that decides."""

    def __init__(self, shell: NodeShell, traffic: Traffic, network: Network, trains: bool) -> None:
        self._shell = shell
        self._node = shell.node
        self._traffic = traffic
        self._network = network
        self._usable = UsableUplink(self._node.config.me)
        self._uplink = traffic.uplink
        # The probes of a node that does not train may measure only one newcomer's slow link. They
        # therefore get an `Uplink` of their own, which throttles nothing.
        if not trains:
            self._uplink = Uplink(
                allowed=traffic.uplink.allowed, distances=traffic.uplink.distances
            )

    async def probe(self, exchange: Exchange) -> None:
        await measure_capacity(
            exchange,
            self._uplink,
            self._probed,
            self._network.direct_peers,
            self._take_measurement,
            self._num_served,
        )

    async def follow_distances(self) -> None:
        while True:
            _update_distances(self._node, self._uplink, self._network)
            await asyncio.sleep(DISTANCES_PERIOD_S)

    async def follow_relays(self) -> None:
        while True:
            await asyncio.sleep(USAGE_PERIOD_S)
            # If the probes have their own `Uplink`, this passes the user's upload cap on to it.
            self._uplink.allow(self._traffic.uplink.allowed)
            if self._network.host:
                await self._update_share(self._network.host)

    async def _update_share(self, host: Host) -> None:
        host.uplink = 1e6 * self._usable.measured_mb_s
        routes = await self._network.routes() if host.relay_loads or host.tunnel else {}
        self._usable.take_routes(
            {peer: routes[peer] for peer in self._members() if peer in routes},
            host.relay_loads,
            observers=_observers(self._node, host.relay_loads),
            free_relays=default_relays() if host.tunnel else (),
        )
        share = self._usable.share
        self._uplink.keep_within(share.rate if share else inf)
        _report_rate(self._shell, self._usable.mb_s)
        _tell_of_limit(self._traffic, share, self._node.config.me)

    def _take_measurement(self, mb_s: float) -> None:
        self._usable.measured_mb_s = mb_s
        _report_rate(self._shell, self._usable.mb_s)

    def _members(self) -> list[str]:
        """Lists the recently heard members, except those that are too slow to probe."""
        heard = self._node.read.heard()
        return [each.peer for each, _ in heard if not self._usable.is_too_slow(each.uplink_mb_s)]

    def _probed(self) -> list[str]:
        """Lists the peers to probe. No probe is sent through a free relay."""
        allowed = filter(self._network.may_send_bulk, self._members())
        return list(filter(self._usable.may_probe, allowed))

    def _num_served(self) -> int:
        """Counts the peers that use this node as their relay."""
        host = self._network.host
        load = host.relay_loads.get(self._node.config.me) if host else None
        return len(load.users) if load else 0


def _update_distances(node: Node, uplink: Uplink, network: Network) -> None:
    if network.host:
        uplink.distances.update(network.host.distances(), node.read.peers())


def _report_rate(shell: NodeShell, mb_s: float) -> None:
    if mb_s != shell.node.read.training().uplink_mb_s:
        shell.post(UplinkMeasured(mb_s))


def _observers(node: Node, relays: Collection[str]) -> list[str]:
    """Returns the relays that have no learner, and so need none of their uplink for themselves."""
    return [
        each.peer
        for each, beat in node.read.heard()
        if each.peer in relays and not beat.has_learner
    ]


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


async def report_round_trips(shell: NodeShell, traffic: Traffic) -> None:
    """Keeps telling the core the shortest recent round trip to each member."""
    while True:
        await asyncio.sleep(USAGE_PERIOD_S)
        peers = [member.peer for member in shell.node.read.last_heard()]
        shell.post(RoundTripsMeasured({peer: traffic.round_trips.least(peer) for peer in peers}))
