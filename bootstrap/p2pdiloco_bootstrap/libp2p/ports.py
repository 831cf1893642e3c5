"""Checks whether a TCP port can be listened on."""

import socket


def probe_port(host: str, port: int) -> int:
    """Binds and releases `port`, or any free one for 0. Returns its number or raises OSError."""
    with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as probe:
        # As for the server, a port that a stopped node left in TIME_WAIT is free.
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        probe.bind((host, port))
        return int(probe.getsockname()[1])
