"""Holds the owner's node to its limits on the network, as far as the members allow that.

The node goes offline while its traffic limit is used up. No other pause does that, since members
depend on this node.

p2pd cannot cap the traffic that it relays, so a peer under a limit leaves relaying to the run's
other relays. But public relays serve only members with a tunnel, and any relay may fail. The peer
therefore starts to relay once members have no other way to each other. It never stops again,
because each switch needs a restart of p2pd.
"""

import asyncio
import logging

from p2pdiloco.bandwidth.distance import Distance
from p2pdiloco_bootstrap.libp2p.host import Host
from p2pdiloco_bootstrap.membership.addresses import is_plain_tcp
from p2pdiloco_daemon.limits.controller import Controller
from p2pdiloco_daemon.network.network import Network
from p2pdiloco_daemon.system.terminal import ESSENTIAL

RELAY_POLL_S = 2.0
RELAY_PATIENCE_S = 20.0
"""The need must last this long, which is more than a tunnel takes to restart or change relays."""

logger = logging.getLogger(__name__)


async def wait_for_allowance(control: Controller) -> None:
    """Waits for as long as the traffic limit is used up."""
    pause = control.traffic_pause
    if pause:
        advice = "This node is offline; `p2pdiloco limit --traffic` allows more"
        logger.warning("%s %s", pause.sentence, advice)
        await control.until(lambda: control.traffic_pause is None)
        logger.info("this node goes online again", extra=ESSENTIAL)


async def keep_traffic_limit(control: Controller, network: Network) -> None:
    while True:
        await control.until(lambda: control.traffic_pause is not None)
        network.set_online(False)
        await wait_for_allowance(control)
        network.set_online(True)


async def warn_of_uncapped_relaying(control: Controller, network: Network) -> None:
    """Warns once if this node relays for others under an upload limit."""

    def relays_despite_cap() -> bool:
        return bool(control.upload_bytes_per_s and network.may_relay and network.num_dependents())

    await control.until(relays_despite_cap)
    logger.warning(
        "members depend on this peer as their relay, and what it relays is counted but cannot be "
        "held to --upload; give the run another relay with --relay"
    )


async def relay_when_needed(network: Network) -> None:
    """Waits until members need this peer as their relay, and then makes it one."""
    now = asyncio.get_running_loop().time
    unneeded_at = now()
    while now() < unneeded_at + RELAY_PATIENCE_S:
        await asyncio.sleep(RELAY_POLL_S)
        if network.may_relay or network.host is None or not await _is_relay_needed(network.host):
            unneeded_at = now()
    logger.warning(
        "not all members can use the run's relays, so the bootstrap peer relays despite its limits"
    )
    network.require_relaying()


async def _is_relay_needed(host: Host) -> bool:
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
