"""A path counts as passing a free relay wherever on the way that relay is."""

import pytest

from p2pdiloco_bootstrap.libp2p.nat.paths import avoids_free_relays, describe_paths
from p2pdiloco_bootstrap.membership.addresses import through, tunnelled
from p2pdiloco_bootstrap.membership.relay_urls import RELAYS_VARIABLE

FREE, RENTED = "https://free.example/", "https://rented.example/"
TCP = "/ip4/44.128.1.2/tcp/8600"
CONNECTIONS = {
    "by-tcp": (TCP,),
    "by-direct-tunnel": (tunnelled(None),),
    "at-rented-relay": (tunnelled(RENTED),),
    "behind-by-tcp": (through(TCP, "by-tcp"),),
    "at-free-relay": (tunnelled(FREE),),
    "behind-free-relay": (through(TCP, "at-free-relay"),),
}


def test_only_connected_peers_without_a_free_relay_on_the_way_avoid_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv(RELAYS_VARIABLE, FREE)
    avoiding = [peer for peer in (*CONNECTIONS, "absent") if avoids_free_relays(peer, CONNECTIONS)]
    assert avoiding == ["by-tcp", "by-direct-tunnel", "at-rented-relay", "behind-by-tcp"]


def test_a_connection_outdates_a_failed_dial() -> None:
    paths = describe_paths(CONNECTIONS, {"at-free-relay": "it was off", "absent": "it is off"})
    assert paths["at-free-relay"].words == "relayed by free.example"
    assert paths["absent"].words == "no path: it is off"
