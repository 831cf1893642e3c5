"""The owner is told who can use an invite, and when it is outdated."""

import asyncio
from ipaddress import ip_address
from types import SimpleNamespace
from typing import Any

import pytest

from benchmarks.harness.virtual_clock import run_virtual
from p2pdiloco_bootstrap.libp2p.interfaces import Interface
from p2pdiloco_daemon.network.audience import MAPPING_S, Audience, audience_of, wait_for_audience

LAN, VPN = "/ip4/192.168.1.2/tcp/8600", "/ip4/100.101.2.3/tcp/8600"
PUBLIC, MOVED = "/ip4/44.128.1.2/tcp/8600", "/ip4/44.128.2.2/tcp/8600"
IPV6, NAMED = "/ip6/2a0f:1::2/tcp/8600", "/dns/run.example.org/tcp/8600"
RELAYED = "/ip4/44.128.9.2/tcp/8601/p2p/relay/p2p-circuit"


def audience(*addresses: str, is_dialable: bool | None = None) -> Audience:
    local = [Interface("tailscale0", ip_address("100.101.2.3"))]
    return audience_of([f"{address}/p2p/me" for address in addresses], is_dialable, local)


@pytest.mark.parametrize(
    ("found", "is_open", "words"),
    [
        (audience("/ip4/127.0.0.1/tcp/1"), False, "only this machine"),
        (audience(LAN, VPN), False, "networks (192.168.1.2, 100.101.2.3 on tailscale0)"),
        (audience(IPV6, LAN), False, "IPv6, if the router lets them reach [2a0f:1::2]:8600"),
        (audience(f"{LAN}/p2p/relay/p2p-circuit", LAN), False, "networks (192.168.1.2)"),
        (audience(PUBLIC, LAN), True, "if no firewall blocks 44.128.1.2:8600 (TCP; not tested)"),
        (audience(NAMED), True, "run.example.org:8600 (TCP; not tested)"),
        (audience(PUBLIC, is_dialable=True), True, "a peer has dialed 44.128.1.2:8600"),
        (audience(PUBLIC, LAN, is_dialable=False), False, "only machines on one of its networks"),
        (audience(LAN, RELAYED, is_dialable=False), True, "through the relay at 44.128.9.2:8601"),
    ],
)
def test_who_can_use_it(found: Audience, is_open: bool, words: str) -> None:
    assert found.is_open == is_open
    assert words in found.words


@pytest.mark.parametrize(
    ("earlier", "now", "is_outdated"),
    [
        ((LAN,), (LAN,), False),
        ((LAN,), (LAN, VPN), True),
        ((LAN, VPN), (LAN,), False),
        ((LAN,), (PUBLIC, LAN), True),
        ((PUBLIC,), (MOVED,), True),
        ((PUBLIC, RELAYED), (MOVED, RELAYED), False),
        ((LAN, RELAYED), (LAN,), True),
    ],
)
def test_an_invite_is_outdated_when_it_would_fail_somebody(
    earlier: tuple[str, ...], now: tuple[str, ...], is_outdated: bool
) -> None:
    assert audience(*now).outdates(audience(*earlier)) == is_outdated


@pytest.mark.parametrize(
    ("outcome", "after_s", "waited_s"),
    [("home_relay", 2, 2), ("home_relay", 20, 20), ("problem", 7, MAPPING_S)],
)
def test_the_invite_waits_while_the_tunnel_gets_past_failing_relays(
    outcome: str, after_s: float, waited_s: float
) -> None:
    async def addresses() -> list[str]:
        return [f"{LAN}/p2p/me"]

    url = "https://relay.example/"
    tunnel = SimpleNamespace(urls=[url], home_relay=None, problem=None)
    host: Any = SimpleNamespace(
        tunnel=tunnel, entry_addresses=addresses, is_dialable=None, may_use_upnp=True
    )

    async def main() -> None:
        loop = asyncio.get_running_loop()
        started = loop.time()
        loop.call_later(after_s, setattr, tunnel, outcome, url)
        found = await wait_for_audience(host, lambda _words: None)
        assert found.is_open == (outcome == "home_relay")
        assert loop.time() - started == pytest.approx(waited_s, abs=1)

    run_virtual(main())
