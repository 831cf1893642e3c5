"""Parses port options and checks that the ports are free."""

import argparse
import errno

from p2pdiloco.errors import UserError
from p2pdiloco_bootstrap.libp2p.ports import probe_port

STATUS_PORT = 8700
"""The default port of the status page, which is always on loopback."""
PORT_MAX = 65535


def port_number(text: str) -> int:
    """Parses a port option: 0 (any free one) to 65535."""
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
