"""Keeps a host's tunnel running, and informed of the run's members and meeting points."""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from itertools import chain

from p2pdiloco_bootstrap.libp2p.connections.dialer import Dialer
from p2pdiloco_bootstrap.libp2p.connections.neighbours import Neighbours
from p2pdiloco_bootstrap.libp2p.host_options import HostOptions
from p2pdiloco_bootstrap.libp2p.nat.meeting_points import MeetingPoints
from p2pdiloco_bootstrap.libp2p.nat.path_upgrades import upgrade_paths
from p2pdiloco_bootstrap.libp2p.nat.tunnelled_control import TunnelledControl
from p2pdiloco_bootstrap.membership import addresses as multiaddrs
from p2pdiloco_bootstrap.membership.relay_urls import OWN_RELAYS

MEMBERS_POLL_S = 0.5
"""The tunnel treats a newcomer as a stranger for at most this long after its admission."""


class TunnelUpkeep:
    """The background tasks of a host that has a tunnel."""

    def __init__(
        self,
        options: HostOptions,
        control: TunnelledControl,
        dialer: Dialer,
        neighbours: Neighbours,
        connected_relays: Callable[[], Sequence[str]],
    ) -> None:
        assert control.tunnel
        self._tunnel = control.tunnel
        self._gate = options.gate
        self._meets_at_own_relays = OWN_RELAYS in options.tunnel_relays
        self._control = control
        self._dialer = dialer
        self._neighbours = neighbours
        self._connected_relays = connected_relays

    async def run(self) -> None:
        """Runs the tunnel and the tasks around it, and tells it which peers to trust."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._tunnel.run(), name="tunnel")
            upgrades = upgrade_paths(
                self._control, self._tunnel, self._dialer, self._connected_relays
            )
            tasks.create_task(upgrades, name="better paths")
            if self._meets_at_own_relays:
                points = MeetingPoints(
                    self._control, self._tunnel, self._meeting_points, self._dialer.latest
                )
                tasks.create_task(points.maintain(), name="meeting points")
            while True:
                self._tunnel.set_members(self._peers_to_trust())
                await asyncio.sleep(MEMBERS_POLL_S)

    def _peers_to_trust(self) -> Iterable[str]:
        """Returns the admitted peers and the visitors."""
        connected = self._control.last_connections
        visitors = (peer for peer in connected if peer in self._gate.visits)
        return chain(visitors, filter(self._gate.admits, self._gate.certificates))

    def _meeting_points(self) -> dict[str, str]:
        """Returns the TCP address in use of each peer at which the run's tunnels can meet.

        These peers are the connected dedicated relays, or else the first bootstrap peer.
        """
        first_statuses = self._neighbours.statuses()[:1]
        bootstrap_peers = [each.peer for each in first_statuses if self._gate.admits(each.peer)]
        return {
            peer: address
            for peer in self._connected_relays() or bootstrap_peers
            for address in self._control.last_connections.get(peer, ())
            if multiaddrs.is_plain_tcp(address)
        }
