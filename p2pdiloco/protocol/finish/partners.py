"""Remembers the training members that have not announced leaving, as a node's partners.

A node cannot tell whether a silent partner has gone, or whether it was offline itself while the
partner trained on. At the end of a run, such a partner may hold the final model. So unlike the
membership, this list survives any silence, and a restart.
"""

from collections.abc import Iterable, Mapping

from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.names import shown_name
from p2pdiloco.protocol.state import CoreState

PARTNERS_MAX = 16
"""The most partners kept, preferring the recently heard. Any one can bring the swarm's model."""


class Partners:
    def __init__(self, node: CoreState) -> None:
        self._node = node
        self._known: dict[PeerId, str] = {}
        """The name that each partner has given itself."""
        self.invite_names: Mapping[PeerId, str] = {}
        """At the bootstrap peer: the name that the owner gave to each member's invite."""

    def beat(self) -> None:
        """Updates the partners from the membership.

        A member that has left stays a partner if it ended with another model than ours.
        """
        node = self._node
        known = self._known
        for member in reversed(node.membership.last_heard(PARTNERS_MAX)):
            known.pop(member.peer, None)
            beat = member.heartbeat
            if beat is None or not beat.has_learner:
                continue
            if not member.left or (beat.is_drained and beat.heads != node.heads):
                known[member.peer] = beat.name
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
            if not node.orders.revocation_of(peer, node.invite_of(peer))
        ]

    def names(self, peers: Iterable[PeerId]) -> list[str]:
        known = self._known
        return sorted({self.invite_names.get(p) or shown_name(p, known[p]) for p in peers})

    def save(self) -> list[list[str]]:
        return [[peer, name] for peer, name in sorted(self._known.items())]

    def resume(self, saved: Iterable[tuple[str, str]]) -> None:
        self._known = {PeerId(str(peer)): str(name) for peer, name in saved}
