"""Parses addresses and ports, and checks that the ports are free."""

import argparse
import errno
import ipaddress
import re
import socket
from collections.abc import Sequence

from p2pdiloco.errors import UserError
from p2pdiloco_bootstrap.libp2p.ports import probe_port

LOOPBACK = "127.0.0.1"
PORT_MAX = 65535
ANNOUNCED_MAX = 16
"""The most addresses of `--announce`. An invite and a DHT record have no room for more."""

_DNS_NAME = re.compile(r"(?=.{1,253}$)([a-z0-9][a-z0-9-]{0,62}\.)*[a-z][a-z0-9-]{0,62}")


def port_number(text: str) -> int:
    """Parses a port from 0 to 65535, where 0 stands for any free port."""
    try:
        port = int(text)
    except ValueError:
        raise argparse.ArgumentTypeError(f"expected a port number, got {text!r}") from None
    if not 0 <= port <= PORT_MAX:
        raise argparse.ArgumentTypeError(f"expected a port from 0 to {PORT_MAX}, got {port}")
    return port


def host_and_port(text: str) -> tuple[str, int]:
    """Parses HOST:PORT, for example 0.0.0.0:4001 or [::]:4001."""
    host, separator, port = text.rpartition(":")
    if not separator or not host:
        raise argparse.ArgumentTypeError(
            f"expected HOST:PORT, for example 0.0.0.0:4001, got {text!r}"
        )
    return host.removeprefix("[").removesuffix("]"), port_number(port)


def listen_host(text: str) -> str:
    """Parses the address to listen on: an IP address, which may be in brackets, or `localhost`."""
    if text.lower() == "localhost":
        return LOOPBACK
    host = text.removeprefix("[").removesuffix("]")
    try:
        ipaddress.ip_address(host)
    except ValueError:
        raise argparse.ArgumentTypeError(
            f"{text!r} is not an IP address; give one of this machine's, or 0.0.0.0 for all"
        ) from None
    return host


def listen_host_and_port(text: str) -> tuple[str, int]:
    """Parses the HOST:PORT to listen on. With an IPv4 address alone, any free port is taken."""
    if re.fullmatch(r"[0-9]+(\.[0-9]+){3}", text):
        return listen_host(text), 0
    host, port = host_and_port(text)
    return listen_host(host), port


def host_without_port(text: str) -> str:
    """Parses a `--listen` that has a `--port` beside it, and refuses the HOST:PORT of `join`."""
    if re.fullmatch(r"([^:]+|\[.+\]):[0-9]+", text):
        host, port = listen_host_and_port(text)
        raise argparse.ArgumentTypeError(
            f"expected an address without a port, got {text!r}; write --listen {host} --port {port}"
        )
    return listen_host(text)


def announcement(text: str) -> str:
    """Validates an address of `--announce`, and keeps its text so that a service can repeat it."""
    text = text.strip()
    announced_address(text)
    return text


def announced_addresses(texts: Sequence[str]) -> tuple[str, ...]:
    """Returns the multiaddrs of `--announce`. Raises UserError for too many."""
    if len(texts) > ANNOUNCED_MAX:
        raise UserError(f"an invite has room for {ANNOUNCED_MAX} addresses; --announce fewer")
    return tuple(dict.fromkeys(map(announced_address, texts)))


def announced_address(text: str) -> str:
    """Parses HOST:PORT into a multiaddr. A DNS name is kept, for the dialing peer to resolve."""
    host, port = host_and_port(text) if ":" in text else (text, 0)
    try:
        ip = ipaddress.ip_address(host)
    except ValueError:
        name = host.lower().removesuffix(".")
        if port and _DNS_NAME.fullmatch(name):
            return f"/dns/{name}/tcp/{port}"
    else:
        is_plain = ip.version == 4 or (text.startswith("[") and "%" not in host)
        if port and is_plain and not (ip.is_unspecified or ip.is_multicast):
            return f"/ip{ip.version}/{ip}/tcp/{port}"
    raise argparse.ArgumentTypeError(
        "expected an address that others can dial, such as 203.0.113.7:8600, [2001:db8::7]:8600 "
        f"or run.example.org:8600, got {text!r}"
    )


def require_free(host: str, port: int, option: str) -> None:
    """Raises a UserError that names `option` if the port is in use or out of range."""
    if port > PORT_MAX:
        raise UserError(f"there is no port {port}; choose a lower one with {option}")
    try:
        probe_port(host, port)
    except OSError as error:
        remedy = f"stop the program that holds it, or choose another port with {option}"
        if error.errno != errno.EADDRINUSE:
            remedy = f"choose another address or port with {option}"
        raise UserError(
            f"port {port} on {host} cannot be used ({error.strerror}); {remedy}"
        ) from error


def collides_with_loopback(host: str, port: int) -> bool:
    """Returns whether a server on this free port of the loopback address would block `host`.

    For a wildcard address that depends on the operating system, so it is tried.
    """
    try:
        with socket.create_server((LOOPBACK, port)):
            probe_port(host, port)
    except OSError:
        return True
    return False
