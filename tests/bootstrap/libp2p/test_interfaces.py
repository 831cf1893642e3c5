"""A host announces every interface that leads to other machines, in both families."""

import socket
from ipaddress import ip_address
from types import SimpleNamespace

import psutil
import pytest

from p2pdiloco_bootstrap.libp2p.interfaces import (
    ADDRESSES_MAX,
    Interface,
    local_interfaces,
    own_addresses,
    shares_private_network,
)

REPORTED = ["/ip4/192.168.1.2/tcp/1", "/ip4/127.0.0.1/tcp/1", "/ip6/::1/tcp/2"]
LAN = Interface("wlan0", ip_address("192.168.1.2"), "255.255.255.0")
TAILSCALE = Interface("tailscale0", ip_address("100.101.2.3"), "255.255.255.255")
WIREGUARD = Interface("wg0", ip_address("10.8.0.2"), "255.255.255.0")


def test_interfaces_that_lead_nowhere_are_left_out(monkeypatch: pytest.MonkeyPatch) -> None:
    def having(*texts: str) -> list[SimpleNamespace]:
        families = [socket.AF_INET6 if ":" in text else socket.AF_INET for text in texts]
        pairs = zip(families, texts, strict=True)
        return [SimpleNamespace(family=f, address=text, netmask=None) for f, text in pairs]

    listed = {
        "lo": having("127.0.0.1", "::1", "10.255.255.254"),
        "eth0": having("192.168.1.2", "fe80::1%eth0", "169.254.3.4"),
        "docker0": having("172.17.0.1"),
        "eth1": having("10.0.0.2"),
        "wg0": having("10.8.0.2"),
    }
    monkeypatch.setattr(psutil, "net_if_addrs", lambda: listed)
    monkeypatch.setattr(psutil, "net_if_stats", lambda: {"eth1": SimpleNamespace(isup=False)})
    assert [str(each.ip) for each in local_interfaces()] == ["192.168.1.2", "10.8.0.2"]


def test_each_family_has_its_own_port_and_public_addresses_come_first() -> None:
    ipv6 = [Interface("wlan0", ip_address(f"2a0f:1::{last}")) for last in (1, 2)]
    assert own_addresses(REPORTED, [LAN, TAILSCALE, *ipv6]) == [
        "/ip6/2a0f:1::2/tcp/2",
        "/ip4/192.168.1.2/tcp/1",
        "/ip4/100.101.2.3/tcp/1",
    ]


def test_a_family_that_is_not_listened_on_is_not_announced() -> None:
    found = own_addresses(REPORTED[:2], [Interface("eth0", ip_address("2a0f:1::1"))])
    assert found == REPORTED[:1]


def test_loopback_is_announced_only_by_a_machine_without_a_network() -> None:
    assert own_addresses(REPORTED[1:], []) == REPORTED[1:]


def test_many_interfaces_do_not_displace_the_default_route() -> None:
    many = [Interface(f"eth{n}", ip_address(f"10.0.{n}.2")) for n in range(50)]
    found = own_addresses(REPORTED, many)
    assert len(found) == ADDRESSES_MAX and found[0] == REPORTED[0]


@pytest.mark.parametrize(
    ("theirs", "is_shared"),
    [
        ("/ip4/100.70.0.9/tcp/1", True),
        ("/ip4/10.8.0.3/tcp/1", True),
        ("/ip4/10.8.0.2/tcp/1", False),
        ("/ip4/10.9.0.3/tcp/1", False),
        ("/ip4/192.168.1.3/tcp/1", False),
        ("/ip4/10.8.0.3/tcp/1/p2p/x/p2p-circuit", False),
        ("/ip6/fd00::1/tcp/1", False),
        ("garbage", False),
    ],
)
def test_a_vpn_is_shared_but_another_homes_lan_is_not(theirs: str, is_shared: bool) -> None:
    assert shares_private_network([theirs], REPORTED, [LAN, TAILSCALE, WIREGUARD]) == is_shared
