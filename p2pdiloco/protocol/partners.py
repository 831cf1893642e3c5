"""Remembers the learners on other machines that have not said goodbye.

A node cannot tell whether a silent partner has gone, or whether it was away itself and the partner
has trained on. So unlike the membership, this outlasts any silence, and a restart.
"""

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.names import shown_name
from p2pdiloco.protocol.state import CoreState

PARTNERS_MAX = 16
"""Those that were heard last are kept. Any one of them can bring the swarm's model."""


class Partner(NamedTuple):
    name: str
    machine: int


class Partners:
    def __init__(self, node: CoreState) -> None:
        self._node = node
        self._known: dict[PeerId, Partner] = {}
        self.invite_names: Mapping[PeerId, str] = {}
        """At the bootstrap peer: the names that the owner has given."""

    def beat(self) -> None:
        """Takes in the membership. One that left with another final model stays a partner."""
        node, known = self._node, self._known
        for member in reversed(node.membership.last_heard(PARTNERS_MAX)):
            known.pop(member.peer, None)
            beat = member.heartbeat
            if beat is None or beat.is_observer or node.shares_machine(beat):
                continue
            if not member.left or (beat.is_drained and beat.heads != node.heads):
                known[member.peer] = Partner(beat.name, beat.machine)
        for peer in list(known)[:-PARTNERS_MAX]:
            del known[peer]

    @property
    def missing(self) -> list[PeerId]:
        """The partners that are silent, and whose model would be accepted."""
        node = self._node
        return [
            peer
            for peer in sorted(self._known)
            if not (node.is_alive(peer) or peer in node.faulty)
            if not (node.orders and node.orders.revocation_of(peer, node.invite_of(peer)))
        ]

    def names(self, peers: Iterable[PeerId]) -> list[str]:
        known = self._known
        return sorted({self.invite_names.get(p) or shown_name(p, known[p].name) for p in peers})

    def count_machines(self, peers: Iterable[PeerId]) -> int:
        return len({self._known[peer].machine or peer for peer in peers if peer in self._known})

    def save(self) -> list[list[str | int]]:
        return [[peer, *partner] for peer, partner in sorted(self._known.items())]

    def resume(self, saved: Iterable[tuple[str, str, int]]) -> None:
        self._known = {PeerId(str(p)): Partner(str(name), int(tag)) for p, name, tag in saved}
