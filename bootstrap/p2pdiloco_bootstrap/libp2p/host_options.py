"""The options and limits of a host, their checks, and p2pd's flags for them."""

import errno
import ipaddress
import resource
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal

from p2pdiloco.errors import UserError
from p2pdiloco_bootstrap.libp2p.ports import probe_port
from p2pdiloco_bootstrap.libp2p.round_trips import RoundTrips
from p2pdiloco_bootstrap.libp2p.traffic.throttle import Throttle
from p2pdiloco_bootstrap.membership import addresses as multiaddrs
from p2pdiloco_bootstrap.membership.gate import Gate
from p2pdiloco_bootstrap.membership.invite import Contact
from p2pdiloco_bootstrap.membership.key_use import KeyUse
from p2pdiloco_bootstrap.membership.relay_urls import TunnelUse, why_no_tunnel

DESCRIPTORS = 8192
"""The open files that a host asks for, since each connection and each stream takes one.

Shells start with a limit of 1,024, and on macOS of 256.
"""

RELAY_BUFFER_BYTES = 16 * 1024
"""The size of a relay's buffers, in place of p2pd's default of 16 MiB.

Each relayed connection has two, and a relay may carry thousands of connections.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class HostLimits:
    """The limits that p2pd is started with."""

    reservations: int
    """The most new relay reservations in 30 minutes. A peer that leaves does not give its
    reservation back."""
    circuits_per_peer: int
    """The most relayed connections from and to one peer, counted together."""
    connections: int
    """Above this number, p2pd closes the least used connections until half are left."""

    def flags(self) -> dict[str, int]:
        return {
            "relayMaxReservations": self.reservations,
            "relayMaxCircuits": self.circuits_per_peer,
            "connLo": self.connections // 2,
            "connHi": self.connections,
        }


PUBLIC_LIMITS = HostLimits(reservations=4096, circuits_per_peer=1024, connections=4096)
"""The limits of a bootstrap peer or a dedicated relay.

All of 1,000 members can stay connected, reach one another, and restart a few times.
"""

MEMBER_LIMITS = HostLimits(reservations=128, circuits_per_peer=128, connections=512)
"""The limits of a member.

A synchronizer behind this member's relay can reach 64 contributors, with room for heartbeats.
"""


def raise_descriptor_limit() -> None:
    """Lets this process and its children open `DESCRIPTORS` files, if the system allows it."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = DESCRIPTORS if hard == resource.RLIM_INFINITY else min(DESCRIPTORS, hard)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        with suppress(ValueError, OSError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


@dataclass(frozen=True, slots=True, kw_only=True)
class HostOptions:
    """How a host listens, whom it contacts first, and whom it admits."""

    identity_path: Path
    gate: Gate
    listen: tuple[str, int] = ("0.0.0.0", 0)
    """IP address and port. A wildcard address stands for both families, and port 0 for any."""
    bootstraps: tuple[str, ...] = ()
    """The multiaddrs of the peers to start from, with `/p2p/PEER`.

    A host behind a NAT asks them for a relay reservation before it asks other members.
    """
    contacts: tuple[Contact, ...] = ()
    """The members to dial while no other peer is connected."""
    relays: tuple[str, ...] = ()
    """The multiaddrs of dedicated relays, in addition to those through which `bootstraps` lead."""
    reachability: Literal["auto", "public", "private"] = "auto"
    """Whether other peers can dial this host.

    A "public" host is a relay from the start, a "private" one cannot be dialed, and with "auto" the
    peers find out.
    """
    announced: tuple[str, ...] = ()
    """The multiaddrs to give to others in place of those that p2pd finds, as with a forwarded
    port."""
    upnp: bool = True
    """Whether to ask the router for a port, by UPnP or NAT-PMP. A host on loopback never does."""
    tunnel_relays: tuple[str, ...] = ()
    """The relays that the run names for its tunnels; see `relay_urls`."""
    tunnel: TunnelUse = "auto"
    """Whether to start a tunnel if the run names relays; see `why_no_tunnel`."""
    throttle: Throttle | None = None
    """Caps and counts the traffic, except what p2pd relays for others."""
    may_relay: bool = True
    """Whether this host may relay for others."""
    round_trips: RoundTrips = field(default_factory=RoundTrips, compare=False)
    key_use: KeyUse = field(default_factory=KeyUse, compare=False)


def may_need_relays(options: HostOptions) -> bool:
    """Whether the host may have to be reached through relays.

    It need not if it announces where it is dialed, or if all peers are on this machine. Relay
    reservations would tell others that we cannot be dialed, so only explicit `relays` overrule an
    announcement.
    """
    if options.relays or options.reachability == "private":
        return True
    is_local = multiaddrs.is_loopback(multiaddrs.listen_address(*options.listen))
    return not options.announced and (not is_local or bool(relay_addresses(options.bootstraps)))


def local_host(options: HostOptions) -> str:
    """Returns the IP address at which processes of this machine reach p2pd."""
    host, _ = options.listen
    return "127.0.0.1" if ipaddress.ip_address(host).is_unspecified else host


def why_tunnel_is_off(options: HostOptions) -> str | None:
    return why_no_tunnel(options.tunnel_relays, options.tunnel, options.listen[0], options.upnp)


def p2pd_arguments(options: HostOptions, listen: str, control: str) -> list[str]:
    """Returns p2pd's command-line flags. `listen` and `control` are multiaddrs."""
    is_local = multiaddrs.is_loopback(listen)
    offers_relay = options.reachability == "public" or (
        options.reachability == "auto" and not is_local
    )
    limits = PUBLIC_LIMITS if options.reachability == "public" else MEMBER_LIMITS
    flags: dict[str, object] = {
        "listen": control,
        "id": options.identity_path,
        "hostAddrs": listen,
        # A public host serves p2pd's DHT under either flag, but see `nat/relay.py`.
        "dht" if options.reachability == "public" else "dhtServer": 1,
        "persistentConnMaxMsgSize": 4 << 20,
        "connManager": 1,
        "autonat": int(not is_local),
        "natPortMap": int(options.upnp and not is_local),
        "relay": 1,
        "relayService": int(offers_relay and options.may_relay),
        "relayBufferSize": RELAY_BUFFER_BYTES,
        "tls": 1,
        **limits.flags(),
    }
    if options.announced:
        flags["announceAddrs"] = ",".join(options.announced)
    if options.reachability != "auto":
        flags[f"forceReachability{options.reachability.title()}"] = 1
    return [f"-{name}={value}" for name, value in flags.items()]


def by_peer(bootstraps: Iterable[str]) -> dict[str, tuple[str, ...]]:
    """Groups addresses by peer, without their `/p2p/PEER`. Raises UserError for a malformed one."""
    grouped: dict[str, tuple[str, ...]] = {}
    for address in bootstraps:
        transport, peer = multiaddrs.split_peer(address)
        grouped[peer] = (*grouped.get(peer, ()), transport)
    return grouped


def relay_addresses(addresses: Iterable[str]) -> list[str]:
    """Returns the addresses of the relays through which these addresses lead."""
    relays = filter(None, map(multiaddrs.relay_of, addresses))
    return [f"{transport}/p2p/{relay}" for transport, relay in relays]


def check_port_is_free(host: str, port: int) -> None:
    """Raises UserError if the port is in use, or cannot be listened on.

    p2pd sets SO_REUSEPORT, so a second p2pd would start there, and each would get half of the
    connections.
    """
    try:
        probe_port(host, port)
    except OSError as error:
        what = (
            "is in use by another program (perhaps another node): stop that one or"
            if error.errno == errno.EADDRINUSE
            else f"cannot be listened on ({error.strerror}):"
        )
        raise UserError(f"port {port} of {host} {what} choose another") from error
