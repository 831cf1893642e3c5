"""Counts the traffic that a tunnel has beside its links.

iroh counts only established connections, and the system forgets a socket's bytes when it closes.
The rest is therefore estimated. Each pair has the bytes sent and received, with all headers.
"""

from dataclasses import dataclass

ATTEMPT_BYTES = (300, 0)
"""Trying to connect to a relay, which is all that is spent while the machine is offline."""

LOGIN_BYTES = (800, 900)
"""What logging in and leaving add, if the relay answers."""

TLS_BYTES = (1500, 5000)
"""What TLS adds to a connection. Most of it is the server's certificates."""

FRAME_BYTES = 72
"""The headers of one frame to or from a relay, which is also about the size of its ACK."""

FAILED_HANDSHAKE_BYTES = (10_000, 500)
"""The packets of a QUIC handshake that gets no answer, on one path."""

TRIAL_ENDPOINT_BYTES = (6000, 4000)
"""An endpoint's part in the trial of a relay: its pings, its logins and a handshake."""

UPKEEP_BYTES_PER_S = (50, 40)
"""For each relay in use, the pings by which iroh times it and keeps its connection alive."""


@dataclass(slots=True)
class Overhead:
    sent_bytes: float = 0.0
    received_bytes: float = 0.0

    def add(self, traffic: tuple[int, int], times: float = 1.0) -> None:
        sent_bytes, received_bytes = traffic
        self.sent_bytes += times * sent_bytes
        self.received_bytes += times * received_bytes
