"""Tells from a connection's address whether a peer is on this machine, in this home, or outside."""

import asyncio
import ipaddress
import logging
import socket
from collections.abc import Collection
from dataclasses import dataclass
from typing import Self

import psutil

from p2pdiloco.bandwidth.distance import Distance
from p2pdiloco_bootstrap.libp2p.nat.tunnelled_control import TunnelledControl
from p2pdiloco_bootstrap.libp2p.round_trips import RoundTrips
from p2pdiloco_bootstrap.membership.addresses import IpAddress

log = logging.getLogger(__name__)

INTERFACES_POLL_S = 5.0
"""A change of this machine's networks is noticed within this time."""

HOME_ROUND_TRIP_S = 0.008
"""A ping within a home takes less, even over Wi-Fi. Two lines to the internet rarely do."""

_ETHERNET_VPNS = ("zt", "feth", "ham", "tap")
"""The prefixes of VPN interfaces that emulate Ethernet. All other VPNs are point-to-point."""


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


@dataclass(frozen=True, slots=True)
class LocalNetworks:
    """This machine's addresses, and the networks to which it is attached without a VPN."""

    own_ips: Collection[IpAddress] = ()
    networks: Collection[ipaddress.IPv4Network | ipaddress.IPv6Network] = ()

    @classmethod
    def read(cls) -> Self:
        """Reads the machine's interfaces, or raises OSError."""
        physical = {
            name
            for name, stats in psutil.net_if_stats().items()
            if "pointopoint" not in stats.flags and not name.startswith(_ETHERNET_VPNS)
        }
        own_ips = set()
        networks = set()
        for name, addresses in psutil.net_if_addrs().items():
            for address in addresses:
                if address.family not in (socket.AF_INET, socket.AF_INET6):
                    continue
                ip = ipaddress.ip_address(address.address.partition("%")[0])
                own_ips.add(ip)
                # A public IPv4 network also has the provider's other customers.
                if name in physical and (ip.version == 6 or ip.is_private):
                    mask = 64 if ip.version == 6 else address.netmask or 32
                    networks.add(ipaddress.ip_network(f"{ip}/{mask}", strict=False))
        return cls(own_ips, networks)

    def distance_to(
        self, ip: IpAddress | None, round_trip_s: float, outer_ips: Collection[IpAddress] = ()
    ) -> Distance | None:
        """Returns the distance of a connection to `ip`, which is None for a relayed one.

        Some addresses may be in the next room or in another town: those of a VPN, those beyond an
        inner NAT such as WSL's, and our router's own `outer_ips`, which a provider may share among
        homes. For these the shortest round trip decides, and the result is None while that is 0.
        """
        if ip is None:
            return Distance.INTERNET
        if ip.is_loopback or ip in self.own_ips:
            return Distance.MACHINE
        if any(ip in network for network in self.networks):
            return Distance.HOME
        if ip.is_global and ip not in outer_ips:
            return Distance.INTERNET
        if not round_trip_s:
            return None
        return Distance.HOME if round_trip_s < HOME_ROUND_TRIP_S else Distance.INTERNET
