"""Tells who can reach a host at its addresses: anybody, or only neighbours."""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

from p2pdiloco_bootstrap.libp2p import interfaces
from p2pdiloco_bootstrap.libp2p.host import Host
from p2pdiloco_bootstrap.membership import addresses as multiaddrs
from p2pdiloco_bootstrap.membership.invite import BOOTSTRAPS_MAX

MAPPING_S = 11.0
"""p2pd looks for a router that speaks UPnP or NAT-PMP for 10 s."""
RELAY_S = 40.0
"""A relay restarts its network process when it is claimed, and is then dialed again."""
POLL_S = 0.5


@dataclass(frozen=True, slots=True)
class Audience:
    addresses: tuple[str, ...]
    """The host's multiaddrs, for an invite or a ticket."""
    is_open: bool
    """Whether one of them is a public IPv4 address or a name, ours or a relay's."""
    endpoints: frozenset[str]
    """Those as HOST:PORT, or else all."""
    words: str

    @property
    def is_local(self) -> bool:
        return all(map(multiaddrs.is_loopback, self.addresses))

    def outdates(self, earlier: "Audience") -> bool:
        """Whether an invite with the earlier addresses misses people who could join now, or
        promises what no longer holds."""
        if self.is_open and earlier.is_open:
            return not self.endpoints & earlier.endpoints
        return self.is_open != earlier.is_open or not self.endpoints <= earlier.endpoints


def audience_of(
    addresses: Sequence[str], is_dialable: bool | None, local: Iterable[interfaces.Interface]
) -> Audience:
    """Judges the addresses. `is_dialable` is the result of a dial-back, if there was one."""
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


async def present_audience(host: Host, direct_only: bool = False) -> Audience:
    """A relay is of use at its direct addresses only. Raises OSError if p2pd is gone."""
    addresses = await host.entry_addresses()
    if direct_only:
        addresses = [address for address in addresses if not multiaddrs.is_relayed(address)]
    return audience_of(addresses, host.is_dialable, interfaces.local_interfaces())


async def wait_for_audience(
    host: Host, say: Callable[[str], None], relays: Sequence[str] = (), direct_only: bool = False
) -> Audience:
    """Waits for some seconds until the `relays` serve the host, or else until the router has
    mapped its port."""

    def is_settled(audience: Audience) -> bool:
        if relays:
            return set(relays) <= set(multiaddrs.relays_in(audience.addresses))
        return audience.is_open or audience.is_local or not host.may_use_upnp

    now, patience_s = asyncio.get_running_loop().time, RELAY_S if relays else MAPPING_S
    deadline = now() + patience_s
    if not is_settled(audience := await present_audience(host, direct_only)):
        awaited = "the relay" if relays else "the router to open a port"
        say(f"waiting up to {patience_s:.0f} s for {awaited} ...")
    while not is_settled(audience) and now() < deadline:
        await asyncio.sleep(POLL_S)
        audience = await present_audience(host, direct_only)
    return audience


def _neighbours(direct: Sequence[str], interface_names: dict[str, str]) -> str:
    if all(map(multiaddrs.is_loopback, direct)):
        return "only this machine"
    ipv6 = _endpoints(a for a in direct if a.startswith("/ip6") and multiaddrs.is_public(a))
    hosts = dict.fromkeys(a.split("/")[2] for a in direct if not multiaddrs.is_public(a))
    networks = ", ".join(
        f"{h} on {interface_names[h]}" if h in interface_names else h for h in hosts
    )
    groups = [f"machines on one of its networks ({networks})"] if hosts else []
    groups += [f"those with IPv6, if the router lets them reach {ipv6[0]}"] if ipv6 else []
    return f"only {', and '.join(groups)}" if groups else "nobody; a peer has tried"


def _is_open(address: str) -> bool:
    ip = multiaddrs.ip_of(address)
    return ip is None or (ip.version == 4 and ip.is_global)


def _endpoints(addresses: Iterable[str]) -> list[str]:
    """Returns HOST:PORT of each address; of a relayed one, the relay's."""
    parts = ([*address.split("/"), "", "", "", ""][2:5] for address in addresses)
    found = (f"[{host}]:{port}" if ":" in host else f"{host}:{port}" for host, _, port in parts)
    return list(dict.fromkeys(found))
