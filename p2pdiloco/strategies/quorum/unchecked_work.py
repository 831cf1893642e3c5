"""Remembers the unwitnessed work that this node has kept without a check of its loss.

That happens if the node cannot evaluate, and if the bootstrap peer follows a run's only member. An
export of such work compares the model with the base instead, or says that nothing has checked it.
The work of the owner's own node is not remembered.
"""

from p2pdiloco.protocol.names import name_and_id
from p2pdiloco.protocol.signed.lineage import Record
from p2pdiloco.protocol.state import CoreState
from p2pdiloco.protocol.unchecked_work import UncheckedWork


def num_merges(node: CoreState) -> int:
    return sum(register.version for register in node.registers)


def add(node: CoreState, head: Record, num_merges_before: int) -> None:
    """Remembers the unwitnessed work that ends with this merge."""
    if any(maker.is_owners for maker in head.credentials[:1]):
        return
    member = node.membership.members.get(head.synchronizer)
    name = name_and_id(head.synchronizer, member.name if member else "")
    work = UncheckedWork(head.synchronizer, name, num_merges_before, node.epoch)
    node.trial.kept_unchecked.setdefault(head.invite, work)


def review(node: CoreState) -> None:
    """Forgets the work that a rollback has undone, or that the owner's node has checked."""
    kept = node.trial.kept_unchecked
    if not (kept and node.has_whole_model):
        return
    is_checked = _has_owners_node_checked(node)
    for invite, work in list(kept.items()):
        is_in_model = num_merges(node) > work.num_merges_before
        is_undone = not is_in_model and work.epoch != node.epoch
        if is_undone or (is_in_model and is_checked and not work.is_sealed):
            del kept[invite]
        elif node.end.sealed_by:
            kept[invite] = work._replace(is_sealed=True)


def _has_owners_node_checked(node: CoreState) -> bool:
    """Returns whether we are the bootstrap peer, and the node on our machine has kept our model.

    That node remembers for itself what it could not check.
    """
    if not node.config.is_owner or node.end.sealed_by or node.trial.fragments:
        return False
    for member, heartbeat in node.membership.recent_heartbeats(node.now):
        credential = node.credential_of(member.peer)
        if credential and credential.is_owners:
            return heartbeat.heads == node.heads
    return False
