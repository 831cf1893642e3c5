"""Attaches a tunnel to p2pd, and distinguishes tunnelled connections from others.

p2pd sees a tunnelled connection as a direct one on loopback. This client gives it a placeholder
address instead (see `addresses.tunnelled`), so that nobody mistakes it for an address at which the
peer can be dialed.
"""

import ipaddress
import logging

from p2pdiloco_bootstrap.libp2p.host_options import HostOptions, local_host, why_tunnel_is_off
from p2pdiloco_bootstrap.libp2p.p2pd.control import P2pdClient
from p2pdiloco_bootstrap.membership import addresses as multiaddrs
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_bootstrap.membership.relay_urls import allowed_relays, is_url
from p2pdiloco_bootstrap.tunnel.supervisor import Tunnel, TunnelPath

log = logging.getLogger(__name__)


class TunnelledControl(P2pdClient):
    """A client of p2pd that labels tunnelled connections. Without a `tunnel` it is a plain
    client."""

    def __init__(self, path: str) -> None:
        super().__init__(path)
        self.tunnel: Tunnel | None = None
        self.last_connections: dict[str, tuple[str, ...]] = {}
        """The last result of `connections`, which a host calls at least once a second."""
        self.remote_ips: dict[str, list[multiaddrs.IpAddress | None]] = {}
        """The address at the far end of each of those connections, or None for a relayed one."""

    async def connections(self) -> dict[str, tuple[str, ...]]:
        paths_before = self.tunnel.paths_by_address if self.tunnel else {}
        seen = await super().connections()
        # A tunnelled connection may have begun or ended while p2pd answered.
        paths = {**paths_before, **self.tunnel.paths_by_address} if self.tunnel else {}
        self.last_connections = {
            peer: tuple(
                multiaddrs.tunnelled(paths[a].relay) if a in paths else a for a in addresses
            )
            for peer, addresses in seen.items()
        }
        self.remote_ips = {
            peer: [_remote_ip(address, paths.get(address)) for address in addresses]
            for peer, addresses in seen.items()
        }
        return self.last_connections

    def outer_ips(self) -> list[multiaddrs.IpAddress]:
        """Returns this home's addresses on the internet, as far as the tunnel knows them."""
        return list(map(_ip_of_socket, self.tunnel.report.outer_addresses)) if self.tunnel else []


async def tunnel_for(
    identity: Identity, options: HostOptions, control: P2pdClient
) -> Tunnel | None:
    """Returns the tunnel for a host whose p2pd has started, or None if it is to have none.

    The tunnel's UDP port has the number of p2pd's TCP port, so that one rule in a router covers
    both.
    """
    reason = why_tunnel_is_off(options)
    if reason:
        if options.tunnel_relays:
            log.info("this node has no tunnel: %s", reason)
        return None
    host, port = options.listen
    target_host = local_host(options)
    if ipaddress.ip_address(host).is_unspecified:
        host = "0.0.0.0"  # iroh opens an IPv6 port beside it.
    if not port:
        assert not options.announced, "a host that announces addresses knows its port"
        reported = await control.addresses()
        own = next(a for a in reported if multiaddrs.ip_of(a) == ipaddress.ip_address(target_host))
        port = int(own.split("/")[4])
    urls = tuple(filter(is_url, allowed_relays(options.tunnel_relays)))
    return Tunnel(identity, urls, (host, port), (target_host, port))


def _remote_ip(address: str, path: TunnelPath | None) -> multiaddrs.IpAddress | None:
    """Returns where a connection ends, which p2pd sees at `address`. A tunnelled one has a path."""
    if path:
        return _ip_of_socket(path.remote_address) if path.remote_address else None
    return None if multiaddrs.is_relayed(address) else multiaddrs.ip_of(address)


def _ip_of_socket(address: str) -> multiaddrs.IpAddress:
    host = address.rpartition(":")[0].strip("[]")
    return ipaddress.ip_address(host.partition("%")[0])
