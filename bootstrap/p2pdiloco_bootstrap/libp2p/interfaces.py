"""Lists this machine's interfaces, and the addresses at which peers may reach it.

Of a wildcard address, p2pd reports loopback and the interface of the default route only. That
leaves out a VPN, on which members could all dial each other.
"""

import ipaddress
import socket
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

import psutil

from p2pdiloco_bootstrap.membership import addresses as multiaddrs

ADDRESSES_MAX = 6
"""The most direct addresses announced. Each makes an invite 100 characters longer."""

_CONTAINER_BRIDGES = ("docker", "br-", "veth", "virbr", "cni", "podman", "lxcbr", "lxdbr")
"""Prefixes of interfaces that lead to this machine's own guests, at the same address everywhere."""

_SHARED_SPACE = ipaddress.ip_network("100.64.0.0/10")
"""Tailscale and NetBird give each machine a single address of it, without a netmask."""


@dataclass(frozen=True, slots=True)
class Interface:
    """One address of a network interface."""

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
    return tuple(each for each in found if not (each.ip.is_loopback or each.ip.is_link_local))


def own_addresses(reported: Sequence[str], interfaces: Iterable[Interface]) -> list[str]:
    """Adds `interfaces` to the addresses that p2pd has `reported`, the most useful ones first.

    p2pd's loopback addresses tell the port of each family. They stay only if there is no other.
    """
    ports = {
        ip.version: address.split("/", 3)[3]
        for address in reported
        if (ip := multiaddrs.ip_of(address)) and ip.is_loopback
    }
    # An interface has many IPv6 addresses, of which any one will do.
    chosen = {(each.name, each.ip if each.ip.version == 4 else each.ip.is_global): each.ip
              for each in interfaces}  # fmt: skip
    added = [f"/ip{ip.version}/{ip}/{ports[ip.version]}" for ip in chosen.values()
             if ip.version in ports]  # fmt: skip
    found = [each for each in (*reported, *added) if not multiaddrs.is_loopback(each)]
    return sorted(dict.fromkeys(found or reported), key=_rank)[:ADDRESSES_MAX]


def shares_private_network(
    addresses: Iterable[str], reported: Iterable[str], interfaces: Iterable[Interface]
) -> bool:
    """Whether one of a peer's addresses is on one of our networks other than the default route's.
    That one proves nothing: most homes use the same."""
    default = {multiaddrs.ip_of(address) for address in reported}
    ours = [each for each in interfaces if each.ip not in default]
    theirs = [ip for a in addresses if not multiaddrs.is_relayed(a) and (ip := multiaddrs.ip_of(a))]
    return any(interface.is_neighbour(ip) for interface in ours for ip in theirs)


def _rank(address: str) -> tuple[bool, bool]:
    return not multiaddrs.is_public(address), address.startswith("/ip6")
