"""Limits on a host's connections, relay reservations and circuits."""

import resource
from contextlib import suppress
from dataclasses import dataclass

DESCRIPTORS = 8192
"""The open files that a host asks for, since each connection and each stream takes one.

Shells start with a limit of 1,024, and on macOS of 256.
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


BOOTSTRAP_PEER = HostLimits(reservations=4096, circuits_per_peer=1024, connections=4096)
"""The limits of a bootstrap peer or a dedicated relay.

All of 1,000 members can stay connected, reach one another, and restart a few times.
"""

MEMBER = HostLimits(reservations=128, circuits_per_peer=128, connections=512)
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
