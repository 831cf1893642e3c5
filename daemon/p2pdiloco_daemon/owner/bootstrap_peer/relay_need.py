"""Lets a limited bootstrap peer relay once members have no other way to each other.

p2pd cannot cap what it relays, so a peer under a limit leaves that to the run's other relays. But
the public ones serve only tunnels, and any relay may fail. Relaying needs a restart of p2pd, so the
peer does not go back on it.
"""

import asyncio
import logging

from p2pdiloco.bandwidth.distance import Distance
from p2pdiloco_bootstrap.libp2p.host import Host
from p2pdiloco_bootstrap.membership.addresses import is_plain_tcp
from p2pdiloco_daemon.network.network import Network

POLL_S = 2.0
PATIENCE_S = 20.0
"""The need must last this long, which is more than a tunnel takes to restart or change relays."""

logger = logging.getLogger(__name__)


async def relay_when_needed(network: Network) -> None:
    """Waits until members need this peer as their relay, and then makes it one."""
    now = asyncio.get_running_loop().time
    unneeded_at = now()
    while now() < unneeded_at + PATIENCE_S:
        await asyncio.sleep(POLL_S)
        if network.may_relay or network.host is None or not await is_needed(network.host):
            unneeded_at = now()
    logger.warning(
        "not all members can use the run's relays, so the bootstrap peer relays despite its limits"
    )
    network.require_relaying()


async def is_needed(host: Host) -> bool:
    """Returns whether a peer that reaches this host by TCP has no other relay."""
    if host.connected_relays():
        return False
    try:
        connections = await host.connections()
    except OSError:  # p2pd hangs or is gone, which `Host.watch` reports.
        return False
    by_tcp = [peer for peer, addresses in connections.items() if any(map(is_plain_tcp, addresses))]
    tunnel = host.tunnel
    if tunnel and tunnel.urls and not tunnel.problem:
        return not all(map(host.has_tunnel, by_tcp))
    if len(by_tcp) < len(connections):
        return False  # A restart would cut direct tunnels, which no relay could then restore.
    # A peer outside the home shows that the relays are down, and not our own line.
    return any(host.distance_to(peer) is Distance.INTERNET for peer in by_tcp)
