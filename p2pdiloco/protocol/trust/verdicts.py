"""Maintains `node.faulty`, the members that are flagged as faulty.

A member is flagged if enough voters suspect it (see `suspicion.py`), or if there is proof that it
has signed a false merge. Once several invites are known, each invite has one vote, and all of its
keys are flagged together.
"""

from collections.abc import Iterable, Mapping, Sequence

from p2pdiloco.display import short_id
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.membership import SAMPLE_MAX
from p2pdiloco.protocol.signed.lineage import Record
from p2pdiloco.protocol.state import CoreState
from p2pdiloco.protocol.suspicion import Accusation, Suspicion, accusations

ABSTAINING_S = 60.0
"""A silent member still counts as a voter for this long.

Otherwise a few faulty members would be a third of the voters during every outage, and for every
node that has just started.
"""


def update(node: CoreState) -> None:
    """Counts the suspicions in recent heartbeats, and flags or clears members accordingly.

    A member against which there is proof stays flagged without any votes.
    """
    proven = {peer: each for peer, each in node.faulty.items() if peer in node.proofs}
    heard = node.membership.recent_heartbeats(node.now)
    suspicions_by_key = [
        (member.peer, heartbeat.suspicions)
        for member, heartbeat in heard
        if heartbeat.ready and not proof_against(node, member.peer)
    ]
    if node.has_learner:
        suspicions_by_key.append((node.me, node.evidence.suspicions))
    views = _suspicions_by_voter(node, suspicions_by_key)
    flagged = accusations(views, max(len(views), _num_voters(node))) | proven
    if flagged and node.keyring.has_several_invites:
        keys = [node.me, *node.keyring.credentials]
        flagged = _accusations_by_invite(node, flagged, keys) | proven
    _clear_flags(node, [peer for peer in node.faulty if peer not in flagged])
    for peer, accusation in flagged.items():
        flag(node, peer, accusation)
    node.membership.ignored = frozenset(node.faulty)


def flag_by_invite(node: CoreState, peers: Iterable[PeerId]) -> None:
    """Flags those of `peers` whose invite is flagged, without waiting for the next `update`."""
    if node.faulty and node.keyring.has_several_invites:
        for peer, accusation in _accusations_by_invite(node, node.faulty, peers).items():
            if peer not in node.proofs:
                flag(node, peer, accusation)
        node.membership.ignored = frozenset(node.faulty)


def proof_against(node: CoreState, peer: PeerId) -> Record | None:
    """Returns a false record signed by this key, or by another key of the same invite."""
    if peer in node.proofs or not node.keyring.has_several_invites:
        return node.proofs.get(peer)
    invite = node.keyring.invite_of(peer)
    proofs = (r for key, r in node.proofs.items() if node.keyring.invite_of(key) == invite)
    return next(proofs, None)


def _clear_flags(node: CoreState, no_longer_accused: Sequence[PeerId]) -> None:
    """Clears each live member, unless the run is ending.

    An absent member stays flagged until the membership has forgotten it.
    """
    for peer in no_longer_accused:
        is_forgotten = peer != node.me and peer not in node.membership.members
        if node.is_alive(peer) and not node.is_ending:
            del node.faulty[peer]
            node.note(f"{short_id(peer)} is no longer flagged as faulty")
        elif is_forgotten:
            del node.faulty[peer]


def _voter_of(node: CoreState, peer: PeerId) -> PeerId:
    """Returns the voter that a key belongs to: its invite, or itself until several are known."""
    return PeerId(node.keyring.invite_of(peer)) if node.keyring.has_several_invites else peer


def _suspicions_by_voter(
    node: CoreState, suspicions_by_key: Sequence[tuple[PeerId, Sequence[Suspicion]]]
) -> list[Sequence[Suspicion]]:
    """Returns each voter's suspicions. An invite suspects whomever any of its keys suspects."""
    if not node.keyring.has_several_invites:
        return [suspicions for _, suspicions in suspicions_by_key]
    views: dict[PeerId, list[Suspicion]] = {}
    for peer, suspicions in suspicions_by_key:
        voter = _voter_of(node, peer)
        suspected = (Suspicion(_voter_of(node, each.peer), each.fault) for each in suspicions)
        views.setdefault(voter, []).extend(each for each in suspected if each.peer != voter)
    return list(views.values())


def _accusations_by_invite(
    node: CoreState, flagged: Mapping[PeerId, Accusation], peers: Iterable[PeerId]
) -> dict[PeerId, Accusation]:
    """Returns the accusation against each of `peers` whose invite has a flagged key.

    If there are several accusations against an invite, one with a proof is preferred.
    """
    ranked = sorted(flagged.items(), key=lambda item: bool(item[1].proof))
    invites = {node.keyring.invite_of(peer): accusation for peer, accusation in ranked}
    accused = (peer for peer in peers if node.keyring.invite_of(peer) in invites)
    return {peer: invites[node.keyring.invite_of(peer)] for peer in accused}


def _num_voters(node: CoreState) -> int:
    """Returns the number of voters, including those that fell silent only recently."""
    members = node.membership.members
    counted = {_voter_of(node, p) for p in members} if node.keyring.has_several_invites else members
    if len(counted) > SAMPLE_MAX:
        return SAMPLE_MAX  # In such a large swarm, we hear only a sample of the votes.
    voters = [
        m.peer
        for m in members.values()
        if node.now < max(m.since, m.last_news) + ABSTAINING_S
        and (m.heartbeat is None or m.heartbeat.has_learner)
    ]
    if node.has_learner:
        voters.append(node.me)
    return len({_voter_of(node, peer) for peer in voters})


def flag(node: CoreState, peer: PeerId, accusation: Accusation) -> None:
    """Flags a member as faulty, and logs that if it is news."""
    before = node.faulty.get(peer)
    if before is None or before.proof != accusation.proof:
        who = "this node" if peer == node.me else short_id(peer)
        node.note(f"{who} is flagged as faulty and is left out: {accusation.reason}")
    node.faulty[peer] = accusation
