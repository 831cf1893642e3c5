"""Keeps the list of the members that are taken to be faulty."""

from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.state import CoreState
from p2pdiloco.protocol.suspicion import Accusation, accusations


def update(node: CoreState) -> None:
    """Counts the suspicions of the members that were heard last. A proof needs no votes."""
    proven = {peer: each for peer, each in node.named.items() if each.proof}
    voices = node.membership.voices(node.now)
    views = [h.suspicions for m, h in voices if h.ready and m.peer not in proven]
    if not node.config.is_observer:
        views.append(node.evidence.suspicions)
    named = accusations(views) | proven
    for peer in [peer for peer in node.named if peer not in named]:
        if node.is_alive(peer) and not node.is_ending:
            del node.named[peer]
            node.note(f"{peer[-8:]} is no longer taken to be faulty")
        elif peer != node.me and peer not in node.membership.members:
            del node.named[peer]
    for peer, accusation in named.items():
        name(node, peer, accusation)
    node.membership.ignored = frozenset(node.named)


def name(node: CoreState, peer: PeerId, accusation: Accusation) -> None:
    before = node.named.get(peer)
    if before is None or before.proof != accusation.proof:
        who = "this node" if peer == node.me else peer[-8:]
        node.note(f"{who} is taken to be faulty and is left out: {accusation.reason}")
    node.named[peer] = accusation
