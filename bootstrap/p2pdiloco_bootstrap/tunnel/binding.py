"""Binds an iroh endpoint that uses only the relays that it is given.

Only the tunnel's process imports this module: an endpoint starts threads that do not survive a
fork. Every endpoint also looks for a router that speaks UPnP, and the binding cannot turn that off.
Nor can it stop iroh's resolver, which looks up the relays' names, from falling back to the public
DNS servers of Cloudflare, Google and Quad9.
"""

import ctypes
from typing import Any

import iroh

from p2pdiloco.patching import original, patch

TUNNEL_PROTOCOL = b"p2pdiloco/tunnel/1"
MIRROR_PROTOCOL = b"p2pdiloco/mirror/1"

ADDRESS_DISCOVERY_PORT = 7842
"""The UDP port at which a standard relay tells an endpoint its outer address, over QUIC."""

HEADER_BYTES = 42
"""The bytes that Ethernet, IPv4 and UDP add to each datagram."""

FAILURES = (iroh.IrohError, OSError)
"""The errors by which a connection or a stream ends. They include timeouts."""


async def bind_endpoint(secret: bytes, host: str, port: int) -> iroh.Endpoint:
    """Binds and returns an endpoint that has no relays yet."""
    options = iroh.EndpointOptions(
        # Any other preset would use the public relays, and publish our address in DNS.
        preset=iroh.preset_minimal(),
        relay_mode=iroh.RelayMode.custom(iroh.RelayMap.empty()),
        secret_key=secret,
        alpns=[TUNNEL_PROTOCOL, MIRROR_PROTOCOL],
        bind_addr=socket_address(host, port),
    )
    return await iroh.Endpoint.bind(options)


def relay_config(url: str) -> iroh.RelayConfig:
    """Returns a relay's settings. Only HTTPS relays are asked for our outer address.

    That exchange needs the relay's certificate.
    """
    quic_port = ADDRESS_DISCOVERY_PORT if url.startswith("https:") else None
    return iroh.RelayConfig(url=url, quic_port=quic_port)


def endpoint_id(key: str) -> iroh.EndpointId:
    return iroh.EndpointId.from_bytes(bytes.fromhex(key))


def socket_address(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def traffic_of(connection: iroh.Connection) -> tuple[int, int]:
    """Returns the bytes that a connection has sent and received so far, as on the wire."""
    stats = connection.stats()
    sent = stats.udp_tx_bytes + HEADER_BYTES * stats.udp_tx_datagrams
    received = stats.udp_rx_bytes + HEADER_BYTES * stats.udp_rx_datagrams
    return sent, received


def reason_of(error: BaseException) -> str:
    """Returns the text of one of the `FAILURES`, since `str` of an iroh error is empty."""
    return error.message() if isinstance(error, iroh.IrohError) else str(error)


def _write_at_once(builder: Any, value: bytes) -> None:
    """Replaces the binding's copy, a Python loop over the bytes that takes 150 ms per MB."""
    with builder._reserve(len(value)):
        start = ctypes.addressof(builder.rbuf.data.contents)
        ctypes.memmove(start + builder.rbuf.len, bytes(value), len(value))


patch(original(iroh.iroh_ffi, "_UniffiRustBufferBuilder"), "write", _write_at_once)
