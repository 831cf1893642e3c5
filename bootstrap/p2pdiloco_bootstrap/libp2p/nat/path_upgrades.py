"""Moves relayed connections to better paths, in a host that has a tunnel.

p2pd never dials a peer that it is connected to, so the order of `connections/dialer.py` holds only
for the moment of the dial. A direct tunnel may become possible later, and so may a relay of the
run's own.
"""

import asyncio
import logging
from collections.abc import Callable, Collection, Mapping, Sequence

from p2pdiloco.display import short_id
from p2pdiloco.protocol.backoff import Backoff
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco_bootstrap.libp2p.connections.dialer import Dialer, has_open_circuit
from p2pdiloco_bootstrap.libp2p.p2pd.control import P2pdClient
from p2pdiloco_bootstrap.membership import addresses as multiaddrs
from p2pdiloco_bootstrap.membership.relay_urls import is_free_relay
from p2pdiloco_bootstrap.tunnel.supervisor import Tunnel

log = logging.getLogger(__name__)

POLL_S = 1.0

RETRY_S = (2.0, 600.0)
"""The first and longest delay before a peer's next attempt. Some pairs can never go direct."""

GUEST_S = 20.0
"""A tunnel that a free relay has carried for this long moves to one of the run's own relays."""

ATTEMPTS_AT_ONCE = 8
"""The most attempts in one poll. Each is a dial of up to ten seconds."""


async def upgrade_paths(
    control: P2pdClient, tunnel: Tunnel, dialer: Dialer, own_relays: Callable[[], Collection[str]]
) -> None:
    """Keeps replacing circuits with direct tunnels, and free relays with circuits.

    One of the run's `own_relays` that has dialed us by a tunnel is redialed too, since it can relay
    only over TCP.
    """
    attempts = Backoff(*RETRY_S)
    while True:
        await asyncio.sleep(POLL_S)
        now = asyncio.get_running_loop().time()
        try:
            connected = await control.connections()
        except OSError as error:  # p2pd hangs or is gone, which `Host.watch` reports.
            log.debug("cannot look for better paths: %s", error)
            continue
        relayed = multiaddrs.only_relayed(connected)
        wanted = [peer for peer in relayed if _may_improve(peer, connected, tunnel, dialer)]
        wanted += [peer for peer in own_relays() if _is_tunnelled(connected.get(peer, ()))]
        due = [peer for peer in dict.fromkeys(wanted) if attempts.over(PeerId(peer), now)]
        async with asyncio.TaskGroup() as tasks:
            for peer in due[:ATTEMPTS_AT_ONCE]:
                attempts.begin(PeerId(peer), now)
                tasks.create_task(_upgrade(peer, control, tunnel, dialer), name="better path")


def _may_improve(
    peer: str, connected: Mapping[str, Sequence[str]], tunnel: Tunnel, dialer: Dialer
) -> bool:
    """Whether a better path to this relayed peer is worth trying."""
    if multiaddrs.only_circuits(connected[peer]):
        return tunnel.home_relay is not None and dialer.has_tunnel(peer)
    path = tunnel.path_to(peer)
    is_guest = path is not None and is_free_relay(path.relay or "") and path.relayed_s > GUEST_S
    return is_guest and has_open_circuit(dialer.latest(peer), connected)


async def _upgrade(peer: str, control: P2pdClient, tunnel: Tunnel, dialer: Dialer) -> None:
    """Reconnects to the peer if that is likely to give a better path."""
    try:
        if _is_tunnelled((await control.connections()).get(peer, ())):
            log.info("dialing %s anew, in order to use the run's own relay", short_id(peer))
            tunnel.hang_up(peer)
        else:
            await tunnel.dial(peer)
            path = tunnel.path_to(peer)
            # The peer may have replaced the circuit meanwhile.
            is_relayed = peer in multiaddrs.only_relayed(await control.connections())
            if path is None or path.relay is not None or not is_relayed:
                return
            log.info("dialing %s by a direct tunnel, instead of its relay", short_id(peer))
        await control.disconnect(peer)
        await dialer.connect(peer)
    except OSError as error:
        log.debug("no better path to %s: %s", peer, error)


def _is_tunnelled(addresses: Sequence[str]) -> bool:
    """Whether a peer is connected by a tunnel, and not by plain TCP as well."""
    has_tunnel = any(map(multiaddrs.is_tunnelled, addresses))
    return has_tunnel and not any(map(multiaddrs.is_plain_tcp, addresses))
