"""A connection's address, and where needed its round trip, tell how far away a peer is."""

import socket
from ipaddress import ip_address
from types import SimpleNamespace

import psutil
import pytest

from p2pdiloco.bandwidth.distance import Distance
from p2pdiloco_bootstrap.libp2p.interfaces import LocalNetworks

INTERFACES = {
    "wlan0": ("192.168.1.2", "up,broadcast"),
    "eth0": ("2a0f:1::2", "up,broadcast"),
    "modem": ("44.128.1.2", "up,broadcast"),
    "wg0": ("10.8.0.2", "up,pointopoint"),
    "tailscale0": ("100.101.2.3", "up,pointopoint"),
    "zt7nnig26": ("10.147.17.2", "up,broadcast"),
}
OUTER = "44.128.7.2"


@pytest.fixture
def networks(monkeypatch: pytest.MonkeyPatch) -> LocalNetworks:
    addresses = {}
    stats = {}
    for name, (ip, flags) in INTERFACES.items():
        family = socket.AF_INET6 if ":" in ip else socket.AF_INET
        addresses[name] = [SimpleNamespace(family=family, address=ip, netmask="255.255.255.0")]
        stats[name] = SimpleNamespace(flags=flags)
    monkeypatch.setattr(psutil, "net_if_addrs", lambda: addresses)
    monkeypatch.setattr(psutil, "net_if_stats", lambda: stats)
    return LocalNetworks.read()


def by_round_trip(networks: LocalNetworks, ip: str) -> list[Distance | None]:
    outer_ips = [ip_address(OUTER)]
    return [networks.distance_to(ip_address(ip), s, outer_ips) for s in (0.0, 0.002, 0.03)]


@pytest.mark.parametrize(
    ("distance", "ips"),
    [
        (Distance.MACHINE, ["127.0.0.1", "::1", *(ip for ip, _ in INTERFACES.values())]),
        (Distance.HOME, ["192.168.1.9", "2a0f:1::9"]),
        (Distance.INTERNET, ["44.128.9.2", "44.128.1.9", "2a0f:2::9"]),
    ],
)
def test_most_addresses_tell_the_distance(
    networks: LocalNetworks, distance: Distance, ips: list[str]
) -> None:
    for ip in ips:
        assert by_round_trip(networks, ip) == [distance] * 3, ip


@pytest.mark.parametrize("ip", ["10.8.0.9", "100.101.2.9", "10.147.17.9", "192.168.7.9", OUTER])
def test_the_round_trip_decides_on_a_vpn_and_beyond_a_nat(networks: LocalNetworks, ip: str) -> None:
    assert by_round_trip(networks, ip) == [None, Distance.HOME, Distance.INTERNET]
