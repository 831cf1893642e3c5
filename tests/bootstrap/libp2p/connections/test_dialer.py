"""Direct addresses are dialed before relays, and the invite's stay in use."""

import asyncio
from collections.abc import Sequence

import pytest

from benchmarks.harness.virtual_clock import run_virtual
from p2pdiloco_bootstrap.libp2p.connections.dialer import CONNECT_TIMEOUT_S, HEAD_START_S, Dialer
from p2pdiloco_bootstrap.libp2p.p2pd.control import P2pdClient
from p2pdiloco_bootstrap.libp2p.round_trips import RoundTrips
from p2pdiloco_bootstrap.membership import addresses as multiaddrs
from p2pdiloco_bootstrap.membership.identity import Identity

VPN, OLD = "/ip4/100.100.1.2/tcp/8600", "/ip4/44.128.1.2/tcp/8600"
RELAYED = multiaddrs.through("/ip4/44.128.9.2/tcp/8601", Identity.generate().peer_id)


class Dials(P2pdClient):
    """A p2pd at which each address answers after its delay, or never."""

    def __init__(self, delays_s: dict[str, float]) -> None:
        self.delays_s = delays_s
        self.dialed: list[tuple[float, list[str | None]]] = []

    async def connect(self, peer: str, addresses: Sequence[bytes]) -> None:
        texts = [multiaddrs.decode(each) for each in addresses]
        self.dialed.append((round(asyncio.get_running_loop().time(), 1), texts))
        await asyncio.sleep(min(self.delays_s.get(text or "", 3600.0) for text in texts))


def dial(control: Dials, *learnt: str, trips: RoundTrips | None = None) -> None:
    dialer = Dialer(control, trips or RoundTrips(), {"ann": (OLD,)})
    dialer.remember("ann", learnt)
    run_virtual(dialer.connect("ann"))


def test_a_relay_is_not_dialed_if_a_vpn_answers_soon_though_it_would_be_faster() -> None:
    dial(control := Dials({VPN: 0.3, RELAYED: 0.1}), f"{VPN}/p2p/ann", RELAYED, "garbage")
    assert control.dialed == [(0.0, [VPN, OLD])]


def test_a_relay_is_dialed_after_the_head_start() -> None:
    dial(control := Dials({RELAYED: 0.1}), VPN, RELAYED)
    assert control.dialed[1:] == [(HEAD_START_S, [VPN, RELAYED, OLD])]


def test_a_slow_dial_succeeds_once_the_link_is_known_to_be_slow() -> None:
    control, trips = Dials({VPN: CONNECT_TIMEOUT_S + 4}), RoundTrips()
    with pytest.raises(ConnectionError, match="no answer within 8 s"):
        dial(control, VPN, trips=trips)
    trips.add("relay", 1.5)
    dial(control, VPN, trips=trips)
