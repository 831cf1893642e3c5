"""Attaches a tunnel to a host's p2pd, keeps it running, and moves connections to better paths.

p2pd never dials a peer that it is connected to, so the order of `connections/dialer.py` holds only
for the moment of the dial. `upgrade_paths` therefore reconnects later: from a circuit, which
another peer of the run relays, to a direct tunnel, and from a public free relay to a circuit.
"""

import asyncio
import ipaddress
import logging
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from itertools import chain

from p2pdiloco.display import short_id
from p2pdiloco.protocol.backoff import Backoff
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco_bootstrap.libp2p.connections.dialer import Dialer, has_open_circuit
from p2pdiloco_bootstrap.libp2p.connections.neighbours import Neighbours
from p2pdiloco_bootstrap.libp2p.host_options import HostOptions, local_host, why_tunnel_is_off
from p2pdiloco_bootstrap.libp2p.nat.meeting_points import MeetingPoints
from p2pdiloco_bootstrap.libp2p.p2pd.control import P2pdClient
from p2pdiloco_bootstrap.membership import addresses as multiaddrs
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_bootstrap.membership.relay_urls import (
    OWN_RELAYS,
    allowed_relays,
    is_free_relay,
    is_url,
)
from p2pdiloco_bootstrap.tunnel.supervisor import Tunnel, TunnelPath

MEMBERS_POLL_S = 0.5
"""The tunnel treats a newcomer as a stranger for at most this long after its admission."""

UPGRADE_POLL_S = 1.0

UPGRADE_RETRY_S = (2.0, 600.0)
"""The first and longest delay before a path is tried again. Some pairs can never go direct."""

GUEST_S = 20.0
"""A tunnel that a free relay has carried for this long moves to one of the run's own relays."""

UPGRADES_AT_ONCE = 8
"""The most attempts in one poll. Each is a dial of up to ten seconds."""


logger = logging.getLogger(__name__)


class TunnelledControl(P2pdClient):
    """A client of p2pd that labels tunnelled connections. Without a `tunnel`, it is a plain one.

    p2pd sees a tunnelled connection as a direct one on loopback. This client gives it a placeholder
    address instead (see `addresses.tunnelled`), so that nobody mistakes it for an address at which
    the peer can be dialed.
    """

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
            logger.info("this node has no tunnel: %s", reason)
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


class TunnelUpkeep:
    """The background tasks of a host that has a tunnel."""

    def __init__(
        self,
        options: HostOptions,
        control: TunnelledControl,
        dialer: Dialer,
        neighbours: Neighbours,
        connected_relays: Callable[[], Sequence[str]],
    ) -> None:
        assert control.tunnel
        self._tunnel = control.tunnel
        self._gate = options.gate
        self._meets_at_own_relays = OWN_RELAYS in options.tunnel_relays
        self._control = control
        self._dialer = dialer
        self._neighbours = neighbours
        self._connected_relays = connected_relays

    async def run(self) -> None:
        """Runs the tunnel and the tasks around it, and tells it which peers to trust."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._tunnel.run(), name="tunnel")
            upgrades = upgrade_paths(
                self._control, self._tunnel, self._dialer, self._connected_relays
            )
            tasks.create_task(upgrades, name="better paths")
            if self._meets_at_own_relays:
                points = MeetingPoints(
                    self._control, self._tunnel, self._meeting_points, self._dialer.latest
                )
                tasks.create_task(points.maintain(), name="meeting points")
            while True:
                self._tunnel.set_members(self._peers_to_trust())
                await asyncio.sleep(MEMBERS_POLL_S)

    def _peers_to_trust(self) -> Iterable[str]:
        """Returns the admitted peers and the visitors."""
        connected = self._control.last_connections
        visitors = (peer for peer in connected if peer in self._gate.visits)
        return chain(visitors, filter(self._gate.admits, self._gate.certificates))

    def _meeting_points(self) -> dict[str, str]:
        """Returns the TCP address in use of each peer at which the run's tunnels can meet.

        These peers are the connected dedicated relays, or else the first bootstrap peer.
        """
        first_statuses = self._neighbours.statuses()[:1]
        bootstrap_peers = [each.peer for each in first_statuses if self._gate.admits(each.peer)]
        return {
            peer: address
            for peer in self._connected_relays() or bootstrap_peers
            for address in self._control.last_connections.get(peer, ())
            if multiaddrs.is_plain_tcp(address)
        }


async def upgrade_paths(
    control: P2pdClient, tunnel: Tunnel, dialer: Dialer, own_relays: Callable[[], Collection[str]]
) -> None:
    """Keeps replacing circuits with direct tunnels, and free relays with circuits.

    One of the run's `own_relays` that has dialed us by a tunnel is redialed too, since it can relay
    only over TCP.
    """
    attempts = Backoff(*UPGRADE_RETRY_S)
    while True:
        await asyncio.sleep(UPGRADE_POLL_S)
        now = asyncio.get_running_loop().time()
        try:
            connected = await control.connections()
        except OSError as error:  # p2pd hangs or is gone, which `Host.watch` reports.
            logger.debug("cannot look for better paths: %s", error)
            continue
        relayed = multiaddrs.only_relayed(connected)
        wanted = [peer for peer in relayed if _may_improve(peer, connected, tunnel, dialer)]
        wanted += [peer for peer in own_relays() if _is_tunnelled(connected.get(peer, ()))]
        due = [peer for peer in dict.fromkeys(wanted) if attempts.over(PeerId(peer), now)]
        async with asyncio.TaskGroup() as tasks:
            for peer in due[:UPGRADES_AT_ONCE]:
                attempts.begin(PeerId(peer), now)
                tasks.create_task(_upgrade(peer, control, tunnel, dialer), name="better path")


def _remote_ip(address: str, path: TunnelPath | None) -> multiaddrs.IpAddress | None:
    """Returns where a connection ends, which p2pd sees at `address`. A tunnelled one has a path."""
    if path:
        return _ip_of_socket(path.remote_address) if path.remote_address else None
    return None if multiaddrs.is_relayed(address) else multiaddrs.ip_of(address)


def _ip_of_socket(address: str) -> multiaddrs.IpAddress:
    host = address.rpartition(":")[0].strip("[]")
    return ipaddress.ip_address(host.partition("%")[0])


def _may_improve(
    peer: str, connected: Mapping[str, Sequence[str]], tunnel: Tunnel, dialer: Dialer
) -> bool:
    """Whether a better path to this relayed peer is worth trying."""
    if multiaddrs.only_circuits(connected[peer]):
        return tunnel.home_relay is not None and dialer.has_tunnel(peer)
    path = tunnel.path_to(peer)
    has_overstayed = (
        path is not None and is_free_relay(path.relay or "") and path.relayed_s > GUEST_S
    )
    return has_overstayed and has_open_circuit(dialer.latest(peer), connected)


async def _upgrade(peer: str, control: P2pdClient, tunnel: Tunnel, dialer: Dialer) -> None:
    """Reconnects to the peer if that is likely to give a better path."""
    try:
        if _is_tunnelled((await control.connections()).get(peer, ())):
            logger.info("dialing %s anew, in order to use the run's own relay", short_id(peer))
            tunnel.hang_up(peer)
        else:
            await tunnel.dial(peer)
            path = tunnel.path_to(peer)
            # The peer may have replaced the circuit meanwhile.
            is_relayed = peer in multiaddrs.only_relayed(await control.connections())
            if path is None or path.relay is not None or not is_relayed:
                return
            logger.info("dialing %s by a direct tunnel, instead of its relay", short_id(peer))
        await control.disconnect(peer)
        await dialer.connect(peer)
    except OSError as error:
        logger.debug("no better path to %s: %s", peer, error)


def _is_tunnelled(addresses: Sequence[str]) -> bool:
    """Whether a peer is connected by a tunnel, and not by plain TCP as well."""
    has_tunnel = any(map(multiaddrs.is_tunnelled, addresses))
    return has_tunnel and not any(map(multiaddrs.is_plain_tcp, addresses))
