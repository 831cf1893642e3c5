"""Keeps old snapshots and merges from being pruned while a slow peer is fetching them.

A peer that reads a state holds a lease on that snapshot and on the merges after it. A lease is
bounded in time, and in how far back it reaches.
"""

import asyncio

from p2pdiloco.optim.replica import Replica

LEASE_S = 300.0
"""A lease ends this long after the last read. It must outlast the pauses of a slow reader: eight
chunks of 1 MiB take 67 s at 1 Mbit/s, and a joining peer's four states take turns at each donor."""
FAR_BEHIND = 8
"""The log always has this many recent merges. A peer that reads older ones gets a lease on them."""
LEASE_MERGES_MAX = 128
"""The most merges that a lease reaches back. Each of them costs half a byte per parameter at 4
bits, and the 256 newest records must still lead from the leased version to the head."""


class Leases:
    """Tracks the leased versions of each fragment. Only the event loop uses it."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._read_at: list[dict[int, float]] = [{} for _ in replica.fragments]
        """For each fragment, the time at which each leased version was last read."""

    def renew(self, fragment: int, version: int) -> None:
        """Starts or extends the lease on a version.

        One that is out of range is ignored, because `version` comes from a peer.
        """
        held = self._replica.state(fragment)
        if held and held.version - LEASE_MERGES_MAX <= version <= held.version:
            self._read_at[fragment][version] = asyncio.get_running_loop().time()

    def versions(self, fragment: int, newest: int) -> tuple[int, ...]:
        """Expires old leases and returns the leased versions, most recently read first."""
        now = asyncio.get_running_loop().time()
        read_at = self._read_at[fragment]
        for version in list(read_at):
            if now > read_at[version] + LEASE_S or version < newest - LEASE_MERGES_MAX:
                del read_at[version]
        return tuple(sorted(read_at, key=lambda v: (read_at[v], v), reverse=True))
