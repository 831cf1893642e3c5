"""Remembers the unwitnessed work that this node has kept without a check of its loss.

That happens if the node cannot evaluate, and if an observer follows a run's only member. An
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
    """Forgets the work that a rollback has undone."""
    kept = node.trial.kept_unchecked
    if not (kept and node.has_whole_model):
        return
    for invite, work in list(kept.items()):
        if work.epoch != node.epoch and num_merges(node) <= work.num_merges_before:
            del kept[invite]
