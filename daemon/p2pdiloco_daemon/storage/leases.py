"""A peer that fetches a state holds a bounded *lease* on the snapshot and the merges after it."""

import asyncio

from p2pdiloco.optim.replica import Replica

LEASE_S = 300.0
"""A lease ends this long after the last read. Eight chunks of 1 MiB take 67 s at 1 Mbit/s, and a
joiner's four states take turns at each donor."""
FAR_BEHIND = 8
"""The log always has this many merges; a peer that reads older ones gets a lease on them."""
LEASE_MERGES_MAX = 128
"""The furthest that a lease reaches back. That many merges are kept for it (half a byte per
parameter each at 4 bits), and the 256 newest records must still lead from there to the head."""


class Leases:
    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._read_at: list[dict[int, float]] = [{} for _ in replica.fragments]
        """Version -> when a reader that is behind last asked for it."""

    def renew(self, fragment: int, version: int) -> None:
        """Leases this state and the merges after it. The version is untrusted input."""
        held = self._replica.state(fragment)
        if held and held.version - LEASE_MERGES_MAX <= version <= held.version:
            self._read_at[fragment][version] = asyncio.get_running_loop().time()

    def versions(self, fragment: int, newest: int) -> tuple[int, ...]:
        """Expires old leases and returns the leased versions, most recently read first."""
        now, read_at = asyncio.get_running_loop().time(), self._read_at[fragment]
        for version in list(read_at):
            if now > read_at[version] + LEASE_S or version < newest - LEASE_MERGES_MAX:
                del read_at[version]
        return tuple(sorted(read_at, key=lambda v: (read_at[v], v), reverse=True))
