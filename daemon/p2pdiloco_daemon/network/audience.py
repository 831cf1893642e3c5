"""Works out who can reach a host at its addresses.

That may be anybody, only machines on the same networks, or only this machine. Commands say so when
they print an invite or a relay's ticket.
"""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace

from p2pdiloco_bootstrap.libp2p import interfaces
from p2pdiloco_bootstrap.libp2p.host import Host
from p2pdiloco_bootstrap.membership import addresses as multiaddrs
from p2pdiloco_bootstrap.membership.invite import BOOTSTRAPS_MAX
from p2pdiloco_bootstrap.membership.relay_urls import is_url
from p2pdiloco_bootstrap.tunnel.supervisor import Tunnel

MAPPING_S = 11.0
"""The longest wait for a port mapping. p2pd looks for a router with UPnP or NAT-PMP for 10 s."""
RELAY_S = 40.0
"""The longest wait for a relay, which restarts its network process when it is claimed, and must
then be dialed again. It also lets a tunnel get past relays that fail."""
QUIET_S = 4.0
"""A tunnel usually reaches its relay within this time, so only a longer wait is mentioned."""
POLL_S = 0.5
VIA_ADDRESSES_MAX = 4
"""The most addresses in a member's line for newcomers, as for a relay, a VPN, a LAN and IPv6."""


@dataclass(frozen=True, slots=True)
class Audience:
    """Who can reach a host, and at which addresses."""

    addresses: tuple[str, ...]
    """The host's multiaddrs, for an invite or a ticket."""
    is_open: bool
    """Whether anybody can reach the host. That needs a public IPv4 address or a DNS name, the
    host's own or a relay's, or a relay that has accepted the host's tunnel."""
    endpoints: frozenset[str]
    """The open addresses as HOST:PORT, and any relay URLs. If none is open, all direct
    addresses."""
    words: str
    """The audience in words for people."""

    @property
    def is_local(self) -> bool:
        """Whether only this machine can reach the host."""
        return all(map(multiaddrs.is_loopback, self.addresses))

    def outdates(self, earlier: Audience) -> bool:
        """Returns whether an invite with the `earlier` addresses should be replaced.

        That is so if it misses people who could join now, or promises access that no longer works.
        """
        if self.is_open and earlier.is_open:
            return not self.endpoints & earlier.endpoints
        return self.is_open != earlier.is_open or not self.endpoints <= earlier.endpoints


def audience_of(
    addresses: Sequence[str], is_dialable: bool | None, local: Iterable[interfaces.Interface]
) -> Audience:
    """Returns the audience of these addresses.

    `is_dialable` is the result of a peer's attempt to dial this host, or None if there was none.
    `local` supplies the names of the machine's networks.
    """
    addresses = tuple(addresses[:BOOTSTRAPS_MAX])
    direct = [address for address in addresses if not multiaddrs.is_relayed(address)]
    relays = _endpoints(a for a in addresses if a not in direct and _is_open(a))
    public = _endpoints(a for a in direct if _is_open(a) and is_dialable is not False)
    if relays:
        words = f"anybody, through the relay at {' or '.join(relays)}"
    elif public and is_dialable:
        words = f"anybody; a peer has dialed {public[0]}"
    elif public:
        words = f"anybody, if no firewall blocks {' or '.join(public)} (TCP; not tested)"
    else:
        names = {str(each.ip): each.name for each in local}
        return Audience(addresses, False, frozenset(_endpoints(direct)), _neighbours(direct, names))
    return Audience(addresses, True, frozenset((*relays, *public)), words)


def newcomers_audience(host: Host) -> Audience | None:
    """Returns a member's addresses for `join --via`, or None if it has none yet.

    They must work without the bootstrap peer, so only circuits through dedicated relays count. If
    the member's tunnel can be dialed, any one address is enough, because it holds the peer id.
    """
    relays = set(host.connected_relays())
    direct = [each for each in host.last_addresses if not multiaddrs.is_relayed(each)]
    relayed = [each for each in host.last_addresses if relays & set(multiaddrs.relays_in([each]))]
    addresses = [*relayed[:1], *direct][:VIA_ADDRESSES_MAX]
    if direct and host.tunnel and is_url(host.tunnel.home_relay or ""):
        addresses = direct[:1]
    if not addresses:
        return None
    return _with_tunnel(audience_of(addresses, host.is_dialable, ()), host.tunnel)


async def present_audience(host: Host, direct_only: bool = False) -> Audience:
    """Returns the host's audience now. Raises OSError if p2pd is gone.

    `direct_only` is for a relay, which is of use only at its direct addresses.
    """
    addresses = await host.entry_addresses()
    if direct_only:
        addresses = [address for address in addresses if not multiaddrs.is_relayed(address)]
    audience = audience_of(addresses, host.is_dialable, interfaces.local_interfaces())
    return audience if direct_only else _with_tunnel(audience, host.tunnel)


async def wait_for_audience(
    host: Host, say: Callable[[str], None], relays: Sequence[str] = (), direct_only: bool = False
) -> Audience:
    """Waits for some seconds until the host's audience is known, and returns it.

    With `relays`, it waits until all of them serve the host. Otherwise it waits until a relay has
    accepted the host's tunnel, or the router has mapped its port. `say` tells the user of the wait.
    """
    tunnel = host.tunnel if host.tunnel and host.tunnel.urls and not direct_only else None
    if relays or tunnel:
        awaited, patience_s = "the relay", RELAY_S
    else:
        awaited, patience_s = "the router to open a port", MAPPING_S
    quiet_s = QUIET_S if tunnel else 0.0
    now = asyncio.get_running_loop().time
    started = now()
    has_told = False
    while True:
        audience = await present_audience(host, direct_only)
        waited_s = now() - started
        may_get_port = host.may_use_upnp and waited_s < MAPPING_S
        if _is_settled(audience, tunnel, relays, may_get_port) or waited_s >= patience_s:
            return audience
        if waited_s >= quiet_s and not has_told:
            say(f"waiting up to {patience_s:.0f} s for {awaited} ...")
            has_told = True
        await asyncio.sleep(POLL_S)


def _is_settled(
    audience: Audience, tunnel: Tunnel | None, relays: Sequence[str], may_get_port: bool
) -> bool:
    """Returns whether neither a relay nor the router can still widen the audience."""
    if tunnel and not (tunnel.home_relay or tunnel.problem):
        return False
    if relays:
        return set(relays) <= set(multiaddrs.relays_in(audience.addresses))
    return audience.is_open or audience.is_local or not may_get_port


def _neighbours(direct: Sequence[str], interface_names: dict[str, str]) -> str:
    """Describes who can reach a host that has no open address."""
    if all(map(multiaddrs.is_loopback, direct)):
        return "only this machine"
    ipv6 = _endpoints(a for a in direct if a.startswith("/ip6") and multiaddrs.is_public(a))
    hosts = dict.fromkeys(a.split("/")[2] for a in direct if not multiaddrs.is_public(a))
    networks = ", ".join(
        f"{h} on {interface_names[h]}" if h in interface_names else h for h in hosts
    )
    groups = []
    if hosts:
        groups.append(f"machines on one of its networks ({networks})")
    if ipv6:
        groups.append(f"those with IPv6, if the router lets them reach {ipv6[0]}")
    return f"only {', and '.join(groups)}" if groups else "nobody; a peer has tried"


def _is_open(address: str) -> bool:
    """Returns whether an address has a DNS name or a public IPv4 address."""
    ip = multiaddrs.ip_of(address)
    return ip is None or (ip.version == 4 and ip.is_global)


def _endpoints(addresses: Iterable[str]) -> list[str]:
    """Returns the distinct HOST:PORT of the addresses. A relayed address gives the relay's."""
    # A multiaddr begins with /PROTOCOL/HOST/tcp/PORT. The padding covers a shorter one.
    parts = ([*address.split("/"), "", "", "", ""][2:5] for address in addresses)
    found = (f"[{host}]:{port}" if ":" in host else f"{host}:{port}" for host, _, port in parts)
    return list(dict.fromkeys(found))


def _with_tunnel(audience: Audience, tunnel: Tunnel | None) -> Audience:
    """Widens the audience to anybody once one of the run's relays has accepted the tunnel."""
    if tunnel is None or not tunnel.urls:
        return audience
    if not is_url(tunnel.home_relay or ""):
        why = tunnel.problem or "no relay has answered yet"
        return replace(audience, words=f"{audience.words}; {why}")
    endpoints = frozenset((*tunnel.urls, *(audience.endpoints if audience.is_open else ())))
    return Audience(audience.addresses, True, endpoints, "anybody; a relay has answered")
