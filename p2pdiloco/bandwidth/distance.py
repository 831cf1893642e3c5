"""Decides which of a node's links is its uplink: the one that leads to the farthest member.

Between homes, that is the line to the internet. Traffic with nearer peers does not cross it, and so
says nothing about it. In a run within one home, the local network is the uplink.

The result can be wrong. Two members in one home each measure the whole link, and a peer behind `ssh
-L` passes for one on this machine.
"""

from collections.abc import Collection, Mapping
from enum import IntEnum


class Distance(IntEnum):
    """How far the traffic to a peer travels."""

    MACHINE = 1
    HOME = 2
    INTERNET = 3


class Distances:
    """The distances of the connected peers, and the last known ones of absent members."""

    def __init__(self) -> None:
        self.farthest = Distance.MACHINE
        """The distance of the farthest member."""
        self._known: dict[str, Distance] = {}

    def update(self, connected: Mapping[str, Distance], members: Collection[str]) -> None:
        """Takes the current connections. A member that has lost its connection still counts."""
        known = {**self._known, **connected}
        of_members = {peer: known[peer] for peer in members if peer in known}
        self._known = {**of_members, **connected}
        self.farthest = max(of_members.values(), default=self.farthest)

    def is_farthest(self, peer: str) -> bool:
        """Returns whether the peer is known to be as far away as the farthest member."""
        return self._known.get(peer) is self.farthest

    def bypasses_uplink(self, peer: str) -> bool:
        """Returns whether the peer is known to be nearer than the farthest member."""
        return self._known.get(peer, self.farthest) < self.farthest
