"""Converts multiaddrs between text and the bytes that p2pd takes, and classifies them.

hivemind's own Multiaddr writes the peer id inside an address as a CID, which p2pd refuses in
`/p2p/RELAY/p2p-circuit` ("length greater than remaining number of bytes"); here it is the raw
multihash that go-libp2p expects.
"""

import ipaddress
from collections.abc import Iterable, Mapping, Sequence

from hivemind.utils.multiaddr import Multiaddr

from p2pdiloco.errors import UserError
from p2pdiloco_bootstrap.membership.identity import base58_decode, base58_encode, public_key_of

IpAddress = ipaddress.IPv4Address | ipaddress.IPv6Address

ADDRESS_LENGTH_MAX = 512
"""The longest address, in characters or bytes, since parsing takes quadratic time.

An address with a DNS name and two peer ids has 400 characters.
"""

_P2P_CODE = bytes((0xA5, 0x03))
_CIRCUIT_CODE = bytes((0xA2, 0x02))
_CIRCUIT = "/p2p-circuit"
_TUNNEL = "/tunnel"


def split_peer(address: str) -> tuple[str, str]:
    """Splits `/ip4/.../tcp/.../p2p/PEER` into transport and PEER. Raises UserError otherwise."""
    transport, found, peer = address.rpartition("/p2p/")
    if not found or public_key_of(peer) is None:
        raise UserError(
            f"expected the address of a peer like /ip4/192.0.2.7/tcp/7441/p2p/12D3KooW..., "
            f"got {address!r}; copy it again from `p2pdiloco status` on that peer"
        )
    encode(transport)
    return transport, peer


def encode(transport: str) -> bytes:
    """Returns the transport part of an address in binary. Raises UserError if it is malformed."""
    if len(transport) > ADDRESS_LENGTH_MAX:
        raise UserError(
            f"an address has at most {ADDRESS_LENGTH_MAX} characters, got {len(transport)}"
        )
    direct, circuit, rest = transport.partition(_CIRCUIT)
    if circuit and not rest:
        relay_transport, relay = split_peer(direct)
        multihash = base58_decode(relay) or b""
        peer_part = _P2P_CODE + bytes((len(multihash),)) + multihash
        return encode(relay_transport) + peer_part + _CIRCUIT_CODE
    try:
        return bytes(Multiaddr(transport).to_bytes())
    except ValueError as error:
        raise UserError(
            f"not an address: {transport!r} ({error}); expected a form like /ip4/192.0.2.7/tcp/7441"
        ) from error


def decode(encoded: bytes) -> str | None:
    """Returns the text form, or None for garbage and for transports that hivemind does not know."""
    if len(encoded) > ADDRESS_LENGTH_MAX:
        return None
    relay = encoded.removesuffix(_CIRCUIT_CODE)
    if relay != encoded:
        return decode_circuit(relay)
    try:
        return str(Multiaddr(encoded))
    except ValueError, LookupError, TypeError, OverflowError:  # Garbage can raise any of these.
        return None


def decode_circuit(relay: bytes) -> str | None:
    """Returns the circuit address through a relay, from the relay's address with `/p2p/RELAY`."""
    transport, _, multihash = relay.partition(_P2P_CODE)
    text = decode(transport) if multihash else None
    return text and f"{text}/p2p/{base58_encode(multihash[1:])}{_CIRCUIT}"


def through(relay_address: str, relay: str) -> str:
    """Returns the address of a peer with a reservation at `relay`, which listens at
    `relay_address`."""
    return f"{relay_address}/p2p/{relay}{_CIRCUIT}"


def tunnelled(relay: str | None) -> str:
    """Returns a placeholder address for a tunnelled connection, which cannot be dialed.

    For a relayed connection it has the form of a circuit, with the relay's URL or peer id.
    """
    return _TUNNEL if relay is None else through(_TUNNEL, relay)


def is_tunnelled(address: str) -> bool:
    return address.startswith(_TUNNEL)


def is_plain_tcp(address: str) -> bool:
    """Whether a connection at this address needs neither a relay nor a tunnel."""
    return not (is_relayed(address) or is_tunnelled(address))


def relay_of(address: str) -> tuple[str, str] | None:
    """Returns the relay's transport and peer id, or None for a direct address."""
    relay_address, circuit, _ = address.partition(_CIRCUIT)
    transport, _, relay = relay_address.rpartition("/p2p/")
    return (transport, relay) if circuit else None


def relays_in(addresses: Iterable[str]) -> tuple[str, ...]:
    """Returns the relays through which these addresses lead: peer ids, or a tunnel's URLs."""
    relayed = filter(None, map(relay_of, addresses))
    return tuple(sorted({relay for _, relay in relayed}))


def is_relayed(address: str) -> bool:
    return _CIRCUIT in address


def only_circuits(addresses: Iterable[str]) -> bool:
    """Whether all of these connections to a peer are p2pd's own circuits."""
    return all(is_relayed(address) and not is_tunnelled(address) for address in addresses)


def only_relayed(connections: Mapping[str, Sequence[str]]) -> dict[str, Sequence[str]]:
    """Keeps the peers to which there is no direct connection."""
    return {peer: found for peer, found in connections.items() if all(map(is_relayed, found))}


def is_public(address: str) -> bool:
    """Whether an address can be dialed from anywhere, unless a firewall is in the way."""
    ip = ip_of(address)
    return ip is not None and ip.is_global and not is_relayed(address)


def is_loopback(address: str) -> bool:
    ip = ip_of(address)
    return ip is not None and ip.is_loopback


def listen_address(host: str, port: int) -> str:
    """Returns the multiaddr to listen on. Raises UserError if `host` is not an IP address."""
    try:
        version = ipaddress.ip_address(host).version
    except ValueError:
        raise UserError(
            f"cannot listen on {host!r}: expected an IP address of this machine, or 0.0.0.0 for all"
        ) from None
    return f"/ip{version}/{host}/tcp/{port}"


def listen_addresses(host: str, port: int) -> tuple[str, ...]:
    """Returns the multiaddrs to listen on. Either wildcard host stands for both IPv4 and IPv6."""
    address = listen_address(host, port)
    if not ipaddress.ip_address(host).is_unspecified:
        return (address,)
    return listen_address("0.0.0.0", port), listen_address("::", port)


def ip_of(address: str) -> IpAddress | None:
    """Returns the address's leading IP address, or None if it has no valid one."""
    _, protocol, host, *_ = [*address.split("/"), "", ""]
    try:
        return ipaddress.ip_address(host) if protocol in ("ip4", "ip6") else None
    except ValueError:  # Other peers can write anything into their records.
        return None
