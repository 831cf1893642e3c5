"""A limited bootstrap peer relays only if members have no other way to each other."""

import asyncio
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace

import pytest
from admission_builders import Owner

from benchmarks.harness.virtual_clock import run_virtual
from p2pdiloco.bandwidth.distance import Distance
from p2pdiloco_bootstrap.libp2p.host_options import HostOptions
from p2pdiloco_bootstrap.libp2p.transport.serving import Traffic
from p2pdiloco_bootstrap.membership.addresses import tunnelled
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_daemon.network.network import Network
from p2pdiloco_daemon.owner.bootstrap_peer.network_limits import relay_when_needed
from p2pdiloco_daemon.system.waiting import in_background

TCP = "/ip4/192.0.2.1/tcp/4001"


@dataclass
class FakeHost:
    """Has a TCP connection to Ann, and one to Bob at `bobs_address`."""

    ann_has_tunnel: bool = True
    outage_s: float = 0.0
    """The public relays fail for this much of every minute."""
    own_relays: tuple[str, ...] = ()
    distance: Distance = Distance.INTERNET
    bobs_address: str = TCP

    @property
    def tunnel(self) -> SimpleNamespace:
        is_out = asyncio.get_running_loop().time() % 60 < self.outage_s
        return SimpleNamespace(urls=("url",), problem="no relay answers" if is_out else None)

    def connected_relays(self) -> tuple[str, ...]:
        return self.own_relays

    async def connections(self) -> dict[str, tuple[str, ...]]:
        return {"ann": (TCP,), "bob": (self.bobs_address,)}

    def has_tunnel(self, peer: str) -> bool:
        return self.ann_has_tunnel or peer != "ann"

    def distance_to(self, peer: str) -> Distance:
        return self.distance


CASES = {
    "all have tunnels": (FakeHost(), False),
    "one has no tunnel": (FakeHost(ann_has_tunnel=False), True),
    "the run has its own relay": (FakeHost(ann_has_tunnel=False, own_relays=("own",)), False),
    "the relays are down": (FakeHost(outage_s=60), True),
    "the relays fail briefly": (FakeHost(outage_s=10), False),
    "the home is offline": (FakeHost(outage_s=60, distance=Distance.HOME), False),
    "a direct tunnel is at stake": (FakeHost(outage_s=60, bobs_address=tunnelled(None)), False),
}


@pytest.mark.parametrize(("host", "relays"), CASES.values(), ids=CASES)
def test_it_relays_as_the_last_resort(
    host: FakeHost, relays: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Network, "host", host)

    async def main() -> None:
        network = Network(
            lambda: HostOptions(
                identity_path=Path("unused"), gate=Owner().gate(Identity.generate())
            ),
            Traffic(),
        )
        network.cap_upload(1e6)
        async with network.session, in_background(relay_when_needed(network), "relay"):
            await asyncio.sleep(600)
        assert network.may_relay == relays

    run_virtual(main())
