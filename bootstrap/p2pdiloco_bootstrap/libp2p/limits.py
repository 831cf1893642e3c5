"""Limits on a host's connections, relay slots and circuits."""

import resource
from contextlib import suppress
from dataclasses import dataclass

DESCRIPTORS = 8192
"""Each connection and each stream takes one. Shells start with 1,024, on macOS with 256."""


@dataclass(frozen=True, slots=True, kw_only=True)
class HostLimits:
    reservations: int
    """New relay slots per 30 minutes. A peer that leaves does not give its slot back."""
    circuits_per_peer: int
    """Relayed connections from and to one peer, counted together."""
    connections: int
    """Above this number, p2pd closes the least used connections until half are left."""

    def flags(self) -> dict[str, int]:
        """Returns p2pd's flags for these limits."""
        return {
            "relayMaxReservations": self.reservations,
            "relayMaxCircuits": self.circuits_per_peer,
            "connLo": self.connections // 2,
            "connHi": self.connections,
        }


FIRST_PEER = HostLimits(reservations=4096, circuits_per_peer=1024, connections=4096)
"""All of 1,000 members can stay connected, reach one another, and restart a few times."""

MEMBER = HostLimits(reservations=128, circuits_per_peer=128, connections=512)
"""A synchronizer behind a member's relay reaches 64 contributors, with room for heartbeats."""


def raise_descriptor_limit() -> None:
    """Lets this process and its children open `DESCRIPTORS` files, if the system allows it."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = DESCRIPTORS if hard == resource.RLIM_INFINITY else min(DESCRIPTORS, hard)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        with suppress(ValueError, OSError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
