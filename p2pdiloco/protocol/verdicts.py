"""Keeps the list of the members that are taken to be faulty."""

from p2pdiloco.display import short_id
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.membership import VOICES_MAX
from p2pdiloco.protocol.state import CoreState
from p2pdiloco.protocol.suspicion import Accusation, accusations

ABSTAINING_S = 60.0
"""A member that is silent counts as a voter for this long. Otherwise a few faulty ones would be a
third of the swarm in every outage, and for every node that has just started."""


def update(node: CoreState) -> None:
    """Counts the suspicions of the members that were heard last. A proof needs no votes."""
    proven = {peer: each for peer, each in node.faulty.items() if each.proof}
    heard = node.membership.recent_heartbeats(node.now)
    views = [h.suspicions for m, h in heard if h.ready and m.peer not in proven]
    if not node.config.is_observer:
        views.append(node.evidence.suspicions)
    named = accusations(views, max(len(views), _num_voters(node))) | proven
    for peer in [peer for peer in node.faulty if peer not in named]:
        if node.is_alive(peer) and not node.is_ending:
            del node.faulty[peer]
            node.note(f"{short_id(peer)} is no longer taken to be faulty")
        elif peer != node.me and peer not in node.membership.members:
            del node.faulty[peer]
    for peer, accusation in named.items():
        name(node, peer, accusation)
    node.membership.ignored = frozenset(node.faulty)


def _num_voters(node: CoreState) -> int:
    members = node.membership.members.values()
    if len(members) > VOICES_MAX:  # the views are a sample
        return VOICES_MAX
    recent = [m for m in members if node.now < max(m.since, m.last_news) + ABSTAINING_S]
    observers = sum(bool(m.heartbeat and m.heartbeat.is_observer) for m in recent)
    return len(recent) - observers + (not node.config.is_observer)


def name(node: CoreState, peer: PeerId, accusation: Accusation) -> None:
    before = node.faulty.get(peer)
    if before is None or before.proof != accusation.proof:
        who = "this node" if peer == node.me else short_id(peer)
        node.note(f"{who} is taken to be faulty and is left out: {accusation.reason}")
    node.faulty[peer] = accusation
