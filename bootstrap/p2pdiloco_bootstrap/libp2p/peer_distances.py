"""Tells how far away each connected peer is, as this machine's networks change."""

import asyncio
import logging

from p2pdiloco.bandwidth.distance import Distance
from p2pdiloco_bootstrap.libp2p.local_networks import LocalNetworks
from p2pdiloco_bootstrap.libp2p.nat.tunnelled_control import TunnelledControl
from p2pdiloco_bootstrap.libp2p.round_trips import RoundTrips

log = logging.getLogger(__name__)

INTERFACES_POLL_S = 5.0
"""A change of this machine's networks is noticed within this time."""


class PeerDistances:
    """The distances of one host's peers. They are right only while `follow_interfaces` runs."""

    def __init__(self, control: TunnelledControl, round_trips: RoundTrips) -> None:
        self._control = control
        self._round_trips = round_trips
        self._local_networks = LocalNetworks()

    def to(self, peer: str) -> Distance | None:
        round_trip_s = self._round_trips.least(peer)
        outer_ips = self._control.outer_ips()
        distances = (
            self._local_networks.distance_to(ip, round_trip_s, outer_ips)
            for ip in self._control.remote_ips.get(peer, ())
        )
        return min(filter(None, distances), default=None)

    async def follow_interfaces(self) -> None:
        while True:
            try:
                self._local_networks = LocalNetworks.read()
            except OSError as error:
                log.debug("cannot list the network interfaces: %s", error)
            await asyncio.sleep(INTERFACES_POLL_S)
