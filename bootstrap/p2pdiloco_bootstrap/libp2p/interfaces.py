"""Reads this machine's network interfaces: where peers may reach it, and how far away they are.

For a wildcard address, p2pd reports only loopback and the interface of the default route. That
leaves out a VPN, on which the members could all dial each other.

A connection's address tells whether a peer is on this machine, in this home, or outside.
"""

import ipaddress
import socket
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from typing import Self

import psutil

from p2pdiloco.bandwidth.distance import Distance
from p2pdiloco_bootstrap.membership import addresses as multiaddrs

ADDRESSES_MAX = 6
"""The most direct addresses announced. Each makes an invite 100 characters longer."""

_CONTAINER_BRIDGES = ("docker", "br-", "veth", "virbr", "cni", "podman", "lxcbr", "lxdbr")
"""The prefixes of interfaces that lead only to this machine's own containers and VMs.

They have the same addresses on every machine.
"""

_LOOPBACKS = ("lo", "lo0")
"""The loopback interfaces of Linux and macOS. WSL puts its DNS address, 10.255.255.254, there."""

_SHARED_SPACE = ipaddress.ip_network("100.64.0.0/10")
"""The range from which Tailscale and NetBird give each machine one address, without a netmask."""

HOME_ROUND_TRIP_S = 0.008
"""A ping within a home takes less, even over Wi-Fi. Two lines to the internet rarely do."""

_ETHERNET_VPNS = ("zt", "feth", "ham", "tap")
"""The prefixes of VPN interfaces that emulate Ethernet. All other VPNs are point-to-point."""


@dataclass(frozen=True, slots=True)
class Interface:
    name: str
    ip: multiaddrs.IpAddress
    netmask: str | None = None

    def is_neighbour(self, other: multiaddrs.IpAddress) -> bool:
        """Whether `other` is another machine on this interface's IPv4 network."""
        if self.ip.version != 4 or other == self.ip:
            return False
        if self.ip in _SHARED_SPACE:
            return other in _SHARED_SPACE
        return other in ipaddress.ip_network(f"{self.ip}/{self.netmask or 32}", strict=False)


def local_interfaces() -> tuple[Interface, ...]:
    """Returns the addresses that lead to other machines, or raises OSError."""
    down = {name for name, stats in psutil.net_if_stats().items() if not stats.isup}
    found = (
        Interface(name, ipaddress.ip_address(each.address.partition("%")[0]), each.netmask)
        for name, addresses in psutil.net_if_addrs().items()
        if name not in down and not name.startswith(_CONTAINER_BRIDGES)
        for each in addresses
        if each.family in (socket.AF_INET, socket.AF_INET6)
    )
    return tuple(filter(_leads_out, found))


def own_addresses(reported: Sequence[str], interfaces: Iterable[Interface]) -> list[str]:
    """Adds `interfaces` to the addresses that p2pd has `reported`, and returns the most useful.

    The port of each family is read from p2pd's loopback addresses, which are kept only if there are
    no others.
    """
    ports = {}
    for address in reported:
        ip = multiaddrs.ip_of(address)
        if ip and ip.is_loopback:
            ports[ip.version] = address.split("/", 3)[3]  # such as "tcp/7441"
    # Every IPv4 address gets a key of its own. An interface has many IPv6 addresses, which share
    # two keys, since one global and one local one will do.
    chosen = {}
    for interface in interfaces:
        kind = interface.ip if interface.ip.version == 4 else interface.ip.is_global
        chosen[interface.name, kind] = interface.ip
    added = [
        f"/ip{ip.version}/{ip}/{ports[ip.version]}" for ip in chosen.values() if ip.version in ports
    ]
    found = [each for each in (*reported, *added) if not multiaddrs.is_loopback(each)]
    return sorted(dict.fromkeys(found or reported), key=_rank)[:ADDRESSES_MAX]


def shares_private_network(
    addresses: Iterable[str], reported: Iterable[str], interfaces: Iterable[Interface]
) -> bool:
    """Whether one of a peer's addresses is on one of our networks, such as a VPN.

    The network of the default route is ignored, since most homes use the same address range.
    """
    default = {multiaddrs.ip_of(address) for address in reported}
    ours = [each for each in interfaces if each.ip not in default]
    direct = (address for address in addresses if not multiaddrs.is_relayed(address))
    theirs = list(filter(None, map(multiaddrs.ip_of, direct)))
    return any(interface.is_neighbour(ip) for interface in ours for ip in theirs)


@dataclass(frozen=True, slots=True)
class LocalNetworks:
    """This machine's addresses, and the networks to which it is attached without a VPN."""

    own_ips: Collection[multiaddrs.IpAddress] = ()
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
        self,
        ip: multiaddrs.IpAddress | None,
        round_trip_s: float,
        outer_ips: Collection[multiaddrs.IpAddress] = (),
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


def _leads_out(interface: Interface) -> bool:
    if interface.name in _LOOPBACKS:
        return interface.ip.is_global  # A server may keep its routed address there.
    return not (interface.ip.is_loopback or interface.ip.is_link_local)


def _rank(address: str) -> tuple[bool, bool]:
    """Returns a sort key that puts public addresses first, and IPv4 before IPv6."""
    return not multiaddrs.is_public(address), address.startswith("/ip6")
