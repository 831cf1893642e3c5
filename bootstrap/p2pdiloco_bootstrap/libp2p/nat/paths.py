"""Judges and describes a host's paths to its peers, and its tunnel."""

from collections.abc import Mapping, Sequence

from p2pdiloco.display import short_id
from p2pdiloco_bootstrap.libp2p.nat.reach import TUNNEL_FAILS, PathKind, PeerPath, Reach
from p2pdiloco_bootstrap.membership import addresses as multiaddrs
from p2pdiloco_bootstrap.membership.relay_urls import is_free_relay, is_url, server_of
from p2pdiloco_bootstrap.tunnel.supervisor import Tunnel

STAYS_RELAYED_S = 30.0
"""A tunnel that is not direct after this time is unlikely to become so."""


def describe_paths(
    connections: Mapping[str, Sequence[str]], failures: Mapping[str, str]
) -> dict[str, PeerPath]:
    """Returns the paths of the connected peers, and of those whose last dial has failed."""
    paths = {peer: PeerPath(PathKind.NONE, f"no path: {why}") for peer, why in failures.items()}
    for peer, addresses in connections.items():
        direct = [address for address in addresses if not multiaddrs.is_relayed(address)]
        if not direct and addresses:
            relay = _name_of_relay(multiaddrs.relays_in(addresses)[0])
            paths[peer] = PeerPath(PathKind.RELAYED, f"relayed by {relay}")
        elif direct and all(map(multiaddrs.is_tunnelled, direct)):
            paths[peer] = PeerPath(PathKind.DIRECT, "direct, by tunnel")
        else:
            paths[peer] = PeerPath(PathKind.DIRECT, "direct")
    return paths


def avoids_free_relays(peer: str, connections: Mapping[str, Sequence[str]]) -> bool:
    """Whether a peer is connected directly, or by relays of the run that are connected directly.

    A circuit that the other peer has chosen may begin with a tunnel through a free relay.
    """

    def is_direct(other: str) -> bool:
        return not all(map(multiaddrs.is_relayed, connections.get(other, ())))

    def is_ours(relay: str) -> bool:
        return not is_free_relay(relay) if is_url(relay) else is_direct(relay)

    relays = multiaddrs.relays_in(connections.get(peer, ()))
    return is_direct(peer) or (bool(relays) and all(map(is_ours, relays)))


def describe_tunnel(tunnel: Tunnel) -> str:
    """Says where the tunnel meets others, and which relays it has set aside for which reason."""
    names_by_fault: dict[str, list[str]] = {}
    for relay, fault in tunnel.relay_faults.items():
        names_by_fault.setdefault(fault, []).append(_name_of_relay(relay))
    faults = (f"set aside ({', '.join(names)}): {fault}" for fault, names in names_by_fault.items())
    return "; ".join((_state_of(tunnel), *faults))


def _state_of(tunnel: Tunnel) -> str:
    if tunnel.problem:
        return f"{TUNNEL_FAILS}: {tunnel.problem}"
    if tunnel.home_relay:
        return f"meets others at {_name_of_relay(tunnel.home_relay)}"
    return "waiting for a relay" if tunnel.urls else "has no meeting point to connect to"


def reach_by_tunnel(tunnel: Tunnel | None) -> str | None:
    """Returns the status sentence for a node that peers can find by its tunnel, or else None."""
    if tunnel is None or tunnel.home_relay is None:
        return None
    return f"{Reach.TUNNELLED}, which meets others at {_name_of_relay(tunnel.home_relay)}"


def why_stays_relayed(tunnel: Tunnel, connections: Mapping[str, Sequence[str]]) -> str | None:
    """Returns the likely cause if this node depends on a free relay and has no direct tunnel.

    If even one tunnel is direct, the cause lies with the other peers, and their own nodes report
    it.
    """
    tunnelled = (p for p, found in connections.items() if any(map(multiaddrs.is_tunnelled, found)))
    paths = list(filter(None, map(tunnel.path_to, tunnelled)))
    if any(path.relay is None for path in paths):
        return None
    if not any(is_free_relay(p.relay or "") and p.relayed_s > STAYS_RELAYED_S for p in paths):
        return None
    return why_not_direct(tunnel)


def why_not_direct(tunnel: Tunnel) -> str:
    """Returns the likely reason why this machine's tunnels stay relayed."""
    if not tunnel.report.has_outer_address:
        return "this machine cannot learn its outer address, probably because UDP is blocked"
    return (
        "no hole could be punched; the router at one end changes ports (a symmetric NAT, as mobile "
        "networks have), or blocks UDP"
    )


def _name_of_relay(relay: str) -> str:
    return server_of(relay) if is_url(relay) else f"the peer {short_id(relay)}"
