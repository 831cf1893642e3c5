"""The options of a host, their checks, and p2pd's flags for them."""

import errno
import ipaddress
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal

from p2pdiloco.errors import UserError
from p2pdiloco_bootstrap.libp2p.limits import FIRST_PEER, MEMBER
from p2pdiloco_bootstrap.libp2p.ports import probe_port
from p2pdiloco_bootstrap.libp2p.round_trips import RoundTrips
from p2pdiloco_bootstrap.libp2p.throttle import Throttle
from p2pdiloco_bootstrap.membership import addresses as multiaddrs
from p2pdiloco_bootstrap.membership.gate import Gate
from p2pdiloco_bootstrap.membership.key_use import KeyUse
from p2pdiloco_bootstrap.membership.relay_urls import TunnelUse, why_no_tunnel

RELAY_BUFFER_BYTES = 16 * 1024
"""Two per relayed connection, of which a relay may carry thousands. p2pd's default is 16 MiB."""


@dataclass(frozen=True, slots=True, kw_only=True)
class HostOptions:
    identity_path: Path
    listen: tuple[str, int] = ("0.0.0.0", 0)
    """IP address and port. A wildcard address stands for both families, and port 0 for any."""
    bootstraps: tuple[str, ...] = ()
    """Multiaddrs with `/p2p/PEER`; also the first that a host behind NAT asks for a relay slot."""
    relays: tuple[str, ...] = ()
    """Multiaddrs of dedicated relays, beside those through which `bootstraps` lead."""
    reachability: Literal["auto", "public", "private"] = "auto"
    """public: be a relay from the start; private: nobody can dial it; auto: let peers find out."""
    announced: tuple[str, ...] = ()
    """Multiaddrs to tell others instead of what p2pd finds out, as behind a forwarded port."""
    upnp: bool = True
    """Whether to ask the router for a port, by UPnP or NAT-PMP. A host on loopback never does."""
    tunnel_relays: tuple[str, ...] = ()
    """The relays that the run names for its tunnels; see `relay_urls`."""
    tunnel: TunnelUse = "auto"
    """Whether to start a tunnel if the run names relays; see `why_no_tunnel`."""
    gate: Gate | None = None
    """None in a run that is open to anybody."""
    throttle: Throttle | None = None
    """It caps and counts the traffic, except what p2pd relays for others."""
    may_relay: bool = True
    round_trips: RoundTrips = field(default_factory=RoundTrips, compare=False)
    key_use: KeyUse = field(default_factory=KeyUse, compare=False)


def may_need_relays(options: HostOptions) -> bool:
    """Returns False if we announce where we are dialed, or all peers are on this machine. Slots
    would tell others that we cannot be dialed, so only `relays` overrule an announcement."""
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
    local = multiaddrs.is_loopback(listen)
    relays = options.reachability == "public" or (options.reachability == "auto" and not local)
    limits = FIRST_PEER if options.reachability == "public" else MEMBER
    flags: dict[str, object] = {
        "listen": control,
        "id": options.identity_path,
        "hostAddrs": listen,
        # A public host serves p2pd's DHT under either flag, but see `relay.py`.
        "dht" if options.reachability == "public" else "dhtServer": 1,
        "idleTimeout": "30s",
        "persistentConnMaxMsgSize": 4 << 20,
        "connManager": 1,
        "autonat": int(not local),
        "natPortMap": int(options.upnp and not local),
        "relay": 1,
        "relayService": int(relays and options.may_relay),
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
    """Addresses without `/p2p/PEER`, by peer; UserError for a malformed one."""
    grouped: dict[str, tuple[str, ...]] = {}
    for address in bootstraps:
        transport, peer = multiaddrs.split_peer(address)
        grouped[peer] = (*grouped.get(peer, ()), transport)
    return grouped


def relay_addresses(addresses: Iterable[str]) -> list[str]:
    """Returns the addresses of the relays through which these addresses lead."""
    return ["/p2p/".join(found) for each in addresses if (found := multiaddrs.relay_of(each))]


def check_port_is_free(host: str, port: int) -> None:
    """Refuses a port in use. p2pd sets SO_REUSEPORT, so a second one would start there, and each
    would get half the connections."""
    try:
        probe_port(host, port)
    except OSError as error:
        what = (
            "is in use by another program (perhaps another node): stop that one or"
            if error.errno == errno.EADDRINUSE
            else f"cannot be listened on ({error.strerror}):"
        )
        raise UserError(f"port {port} of {host} {what} choose another") from error
